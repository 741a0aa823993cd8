//! Sends one request to the JSON gateway of an etcd, and diagnoses what is wrong if the address has no such
//! gateway.
//!
//! The response of any other kind of server is never shown to the user.

use haypile_io::tls::socket::Socket;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const CONNECT_WAIT: Duration = Duration::from_secs(1);
/// How long a server may take to answer. On a busy disk a write may take more than a second.
const ANSWER_WAIT: Duration = Duration::from_secs(3);
const ANSWER_MAX_BYTES: usize = 64 << 20;

/// An empty ClientHello, which a server with TLS answers with an alert. The rest makes most others answer, too.
const TLS_PROBE: &[u8] = b"\x16\x03\x01\x00\x04\x01\x00\x00\x00 / HTTP/1.0\r\n\r\n";
const TLS_ALERT: u8 = 0x15;

const NO_GATEWAY: &str = "has no JSON gateway at this port. If it is started with --config-file, write \
                          `enable-grpc-gateway: true` there; and name its port for clients, not the one for peers";
const NAMED_CERTIFICATE: &str = "the JSON gateway of an etcd with users takes no client certificate that has a \
                                 common name (CN): use one without";

/// A server that the URL names.
pub struct Gateway {
    /// `HOST:PORT`.
    pub address: String,
    /// Over TLS, by the rules for connections to others.
    pub encrypted: bool,
}

pub enum Failure {
    /// No HTTP response has arrived.
    Lost(io::Error),
    /// The response does not come from an etcd gateway.
    Foreign(StatusCode),
    /// etcd has refused the request, for this reason.
    Refused(String),
}

impl Gateway {
    /// `what`: the path below `/v3`.
    pub async fn post(&self, what: &str, body: &Value, token: Option<&str>) -> Result<Value, Failure> {
        let answer = self.request(Method::POST, &format!("/v3/{what}"), body.to_string(), token).await;
        let (status, body) = answer.map_err(Failure::Lost)?;
        if body.starts_with(b"CommonName of client") {
            return Err(Failure::Refused(NAMED_CERTIFICATE.into()));
        }
        let answer: Value = serde_json::from_slice(&body).map_err(|_| Failure::Foreign(status))?;
        // Answers that are streams, as for leases, are wrapped.
        if status.is_success() && (answer["header"].is_object() || answer["result"]["header"].is_object()) {
            return Ok(answer);
        }
        let error = if answer["error"].is_object() { &answer["error"] } else { &answer };
        match error["message"].as_str() {
            Some(why) if error["code"].is_u64() || error["grpc_code"].is_u64() => {
                Err(Failure::Refused(why.into()))
            }
            _ => Err(Failure::Foreign(status)),
        }
    }

    /// Explains a failure to the user. It may send further requests to find the cause.
    pub async fn explain(&self, failure: Failure) -> String {
        let is_silent = |error: &io::Error| error.kind() == ErrorKind::TimedOut && !self.encrypted;
        let speaks_tls = match &failure {
            Failure::Refused(why) => return why.clone(),
            Failure::Lost(error) if is_silent(error) => None,
            Failure::Foreign(_) if self.encrypted => Some(true),
            _ => self.speaks_tls().await,
        };
        match (failure, self.encrypted, speaks_tls) {
            (_, false, Some(true)) => "it speaks TLS: write etcds:// in place of etcd://".into(),
            (_, true, Some(false)) => "it does not speak TLS: write etcd:// in place of etcds://".into(),
            (Failure::Lost(error), false, Some(false)) => {
                format!("this is not an etcd, or it is ending: there is no answer in HTTP ({error})")
            }
            // With TLS 1.3 a certificate is refused only after the handshake, and the reason may be lost.
            (Failure::Lost(error), true, Some(true)) if error.kind() == ErrorKind::Other => {
                format!(
                    "it ends the connection, as etcd does without a client certificate that it trusts ({error})"
                )
            }
            (Failure::Lost(error), ..) => error.to_string(),
            (Failure::Foreign(status), ..) => self.explain_answer(status).await,
            (Failure::Refused(why), ..) => why,
        }
    }

    async fn explain_answer(&self, status: StatusCode) -> String {
        let version = self.request(Method::GET, "/version", String::new(), None).await.ok();
        let version: Option<Value> = version.and_then(|(_, body)| serde_json::from_slice(&body).ok());
        let numbers = version.as_ref().and_then(|version| {
            let mut numbers =
                version["etcdserver"].as_str()?.split('.').map(|number| number.parse::<u32>().ok());
            Some((numbers.next()??, numbers.next()??))
        });
        match numbers {
            Some((major, minor)) if (major, minor) < (3, 4) => {
                format!("it is etcd {major}.{minor}, and 3.4 or newer is needed")
            }
            Some((major, minor)) if status == StatusCode::NOT_FOUND => {
                format!("this etcd {major}.{minor} {NO_GATEWAY}")
            }
            Some(_) => format!("this etcd, or a proxy before it, answers {status}"),
            None if status.is_server_error() => {
                format!("it answers {status}: a proxy without its etcd, or not an etcd")
            }
            None => format!("this is not an etcd: another HTTP server answers, with {status}"),
        }
    }

    /// None if the server does not respond to the probe.
    async fn speaks_tls(&self) -> Option<bool> {
        let first_byte = async {
            let mut stream = TcpStream::connect(&self.address).await?;
            stream.write_all(TLS_PROBE).await?;
            stream.read_u8().await
        };
        Some(timeout(CONNECT_WAIT, first_byte).await.ok()?.ok()? == TLS_ALERT)
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        body: String,
        token: Option<&str>,
    ) -> io::Result<(StatusCode, Bytes)> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.address);
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token);
        }
        let request = request.body(Full::new(Bytes::from(body))).map_err(io::Error::other)?;
        let (host, port) = self.address.rsplit_once(':').unwrap_or((&self.address, ""));
        let connecting = Socket::connect(host, port.parse().map_err(io::Error::other)?, self.encrypted);
        let answer = async { exchange(timeout(CONNECT_WAIT, connecting).await??, request).await };
        timeout(ANSWER_WAIT, answer).await?
    }
}

async fn exchange(socket: Socket, request: Request<Full<Bytes>>) -> io::Result<(StatusCode, Bytes)> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(failed)?;
    let answer = async {
        let response = sender.send_request(request).await.map_err(failed)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), ANSWER_MAX_BYTES).collect().await;
        Ok((status, body.map_err(io::Error::other)?.to_bytes()))
    };
    // A server may close the connection right after its response, which must still be read.
    let broken = async {
        match connection.await {
            Ok(()) => std::future::pending().await,
            Err(error) => Err(failed(error)),
        }
    };
    tokio::select! {
        biased;
        answer = answer => answer,
        broken = broken => broken,
    }
}

/// Converts the error and adds its cause, such as a certificate that the server does not accept.
fn failed(error: hyper::Error) -> io::Error {
    match std::error::Error::source(&error) {
        Some(cause) => io::Error::other(format!("{error}: {cause}")),
        None => io::Error::other(error),
    }
}
