//! The HTTP client for an S3-compatible store. A request may take any time as long as bytes keep moving.
//! Every error becomes a `Failure`, including an error in the body of a 200 response.
//!
//! This client never sends a request twice: `retry` does that.

use super::failure::{Failure, Kind, root_cause};
use super::trust;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{TryFutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::RANGE;
use hyper::{Method, StatusCode};
use md5::{Digest, Md5};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService, ReqwestConnector,
};
use object_store::path::Path as Name;
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::{Body, ClientBuilder, NoProxy, Proxy, Response};
use std::convert::Infallible;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// For how long nothing may be sent or received, unless AWS_READ_TIMEOUT says otherwise.
const SILENCE: Duration = Duration::from_secs(30);
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// The connection gets a body in such steps.
const CHUNK_BYTES: usize = 64 << 10;
/// What the connection has taken may still wait in buffers, ours or a proxy's, and nothing shows how it moves there. So
/// silence may last once more for every so many bytes.
const BUFFERED_BYTES: f64 = (4 << 20) as f64;
const SLOWNESS_MAX: u32 = 16;
/// A longer answer to the GET of an object is the object, and no error.
const ERROR_BYTES_MAX: u64 = 64 << 10;
/// The longest response that is read into memory.
const ANSWER_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Debug)]
pub struct Http {
    client: reqwest::Client,
    pub for_credentials: CredentialsHttp,
    silence: Duration,
    /// Multiplies the time for buffers. It doubles when an upload falls silent, so that the slowest link gets one through.
    slowness: Arc<AtomicU32>,
}

/// For services that hand out credentials. They are no stores, but a store's own STS has the store's certificate.
#[derive(Clone, Debug)]
pub struct CredentialsHttp(reqwest::Client);

impl HttpConnector for CredentialsHttp {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The library allows plain HTTP for the services of the machine and the container, and has timeouts for them.
        match is_yes(options.get_config_value(&ClientConfigKey::AllowHttp)) {
            true => ReqwestConnector::default().connect(options),
            false => Ok(HttpClient::new(self.0.clone())),
        }
    }
}

/// Whether an option of `object_store` has this value for yes.
pub fn is_yes(value: Option<String>) -> bool {
    value.is_some_and(|value| ["1", "true", "on", "yes", "y"].contains(&&*value.to_ascii_lowercase()))
}

impl Http {
    /// `option`: what the environment says.
    pub fn new(option: impl Fn(ClientConfigKey) -> Option<String>) -> Result<Http, Box<dyn Error>> {
        let time = |key: ClientConfigKey, default| match option(key) {
            None => Ok(default),
            Some(text) => humantime::parse_duration(&text)
                .map_err(|error| format!("AWS_{}: {error}", key.as_ref().to_uppercase())),
        };
        let connect_wait = time(ClientConfigKey::ConnectTimeout, CONNECT_WAIT)?;
        let silence = time(ClientConfigKey::ReadTimeout, SILENCE)?.min(Duration::from_secs(86_400));
        let rules = trust::rules(option(ClientConfigKey::ProxyCaCertificate))?;
        let builder = || -> Result<ClientBuilder, Box<dyn Error>> {
            let mut client = reqwest::Client::builder()
                .user_agent(option(ClientConfigKey::UserAgent).unwrap_or_else(|| "haypile".into()))
                .connect_timeout(connect_wait)
                // The kernel would take a store that reads slowly for a dead one.
                .tcp_user_timeout(None)
                .http1_only();
            if let Some(url) = option(ClientConfigKey::ProxyUrl) {
                let excluded =
                    option(ClientConfigKey::ProxyExcludes).and_then(|text| NoProxy::from_string(&text));
                client = client.proxy(Proxy::all(url)?.no_proxy(excluded));
            }
            Ok(match is_yes(option(ClientConfigKey::AllowInvalidCertificates)) {
                true => client.danger_accept_invalid_certs(true),
                false => client.tls_backend_preconfigured(rules.clone()),
            })
        };
        Ok(Http {
            client: builder()?.https_only(!is_yes(option(ClientConfigKey::AllowHttp))).build()?,
            for_credentials: CredentialsHttp(builder()?.https_only(true).timeout(silence).build()?),
            silence,
            slowness: Arc::new(AtomicU32::new(1)),
        })
    }

    /// The body of the answer to a GET.
    pub async fn get(&self, url: reqwest::Url) -> Result<Bytes, Failure> {
        self.read_body(self.send(reqwest::Request::new(Method::GET, url), Bytes::new()).await?, false).await
    }

    async fn answer(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        let (head, body) = request.into_parts();
        let url = reqwest::Url::parse(&head.uri.to_string());
        let url = url.map_err(|error| Failure::new(Kind::Refused, format!("AWS_ENDPOINT: {error}")))?;
        let body = body.collect().await.map_err(|error| Failure::new(Kind::Refused, error.to_string()))?;
        let is_object = head.method == Method::GET && url.query().is_none();
        let is_list = head.method == Method::GET && !is_object;
        let is_range = head.headers.contains_key(RANGE);
        let mut request = reqwest::Request::new(head.method, url);
        *request.headers_mut() = head.headers;
        let body = body.to_bytes();
        if request.method() == Method::PUT {
            // A bucket with Object Lock refuses uploads without a checksum, and this is the one that every store knows.
            let digest = BASE64_STANDARD.encode(Md5::digest(&body));
            request.headers_mut().insert("content-md5", digest.parse().expect("Base64 is plain text"));
        }
        let response = self.send(request, body).await?;
        let (status, headers) = (response.status(), response.headers().clone());
        let is_long = response.content_length().is_some_and(|bytes| bytes > ERROR_BYTES_MAX);
        let body = if is_object && status.is_success() && is_long {
            self.streamed(response)
        } else {
            let body = self.read_body(response, is_object).await?;
            if is_list { checked_list(&String::from_utf8_lossy(&body))?.into() } else { body.into() }
        };
        if is_range && status != StatusCode::PARTIAL_CONTENT {
            return Err(Failure::new(Kind::Unsupported, "the store does not send a range of an object"));
        }
        let mut answer = HttpResponse::new(body);
        (*answer.status_mut(), *answer.headers_mut()) = (status, headers);
        Ok(answer)
    }

    /// Sends a request, and waits for the head of the answer.
    async fn send(&self, mut request: reqwest::Request, body: Bytes) -> Result<Response, Failure> {
        let origin = request.url().origin().ascii_serialization();
        let (taken, is_upload) = (Arc::new(AtomicUsize::new(0)), body.len() > CHUNK_BYTES);
        if is_upload {
            request.headers_mut().insert(hyper::header::CONTENT_LENGTH, body.len().into());
        }
        *request.body_mut() = Some(if is_upload { counted(body, taken.clone()) } else { body.into() });
        let mut answered = pin!(self.client.execute(request));
        let (mut seen, mut moved) = (0, Instant::now());
        loop {
            if let Ok(response) = timeout(self.silence / 8, &mut answered).await {
                if is_upload && response.is_ok() && moved.elapsed() < self.silence {
                    self.slowness.store(1, Relaxed);
                }
                return response.map_err(|error| unanswered(&origin, &error));
            }
            if taken.load(Relaxed) != seen {
                (seen, moved) = (taken.load(Relaxed), Instant::now());
            }
            let slowness = self.slowness.load(Relaxed);
            if moved.elapsed()
                > self.silence.mul_f64(1.0 + f64::from(slowness) * seen as f64 / BUFFERED_BYTES)
            {
                if is_upload {
                    self.slowness.store((2 * slowness).min(SLOWNESS_MAX), Relaxed);
                }
                return Err(silent());
            }
        }
    }

    /// Reads the body of a response, and fails if it reports an error. `is_object`: the body may be any
    /// bytes.
    async fn read_body(&self, mut response: Response, is_object: bool) -> Result<Bytes, Failure> {
        let (status, mut body) = (response.status(), Vec::new());
        while let Some(chunk) = chunk(&mut response, self.silence).await? {
            body.extend_from_slice(&chunk);
            if body.len() > ANSWER_BYTES_MAX {
                return Err(Failure::new(Kind::Refused, "the store's answer is too long"));
            }
        }
        let text = String::from_utf8_lossy(&body);
        // An object may have such text among its bytes.
        let may_be_error = !(is_object && status.is_success()) || is_only_error(&text);
        match elements(&text, "Error").next().filter(|_| may_be_error) {
            None if status.is_success() => Ok(Bytes::copy_from_slice(&body)),
            error => {
                let field = |name| text_of(error.unwrap_or_default(), name);
                Err(Failure::answered(status, &field("Code"), &field("Message")))
            }
        }
    }

    fn streamed(&self, response: Response) -> HttpResponseBody {
        let silence = self.silence;
        let frames = stream::try_unfold(response, move |mut response| async move {
            let chunk = chunk(&mut response, silence).await.map_err(http_error)?;
            Ok(chunk.map(|chunk| (Frame::data(chunk), response)))
        });
        HttpResponseBody::new(StreamBody::new(frames))
    }
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

impl HttpService for Http {
    fn call<'s: 'f, 'f>(&'s self, request: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>> {
        Box::pin(self.answer(request).map_err(http_error))
    }
}

/// A body that notes how much of it the connection has taken.
fn counted(body: Bytes, taken: Arc<AtomicUsize>) -> Body {
    let frames = (0..body.len()).step_by(CHUNK_BYTES).map(move |from| {
        let to = body.len().min(from + CHUNK_BYTES);
        taken.store(to, Relaxed);
        Ok::<_, Infallible>(Frame::data(body.slice(from..to)))
    });
    Body::wrap(StreamBody::new(stream::iter(frames)))
}

async fn chunk(response: &mut Response, silence: Duration) -> Result<Option<Bytes>, Failure> {
    let chunk = timeout(silence, response.chunk()).await.map_err(|_| silent())?;
    chunk.map_err(|error| {
        Failure::new(Kind::Transient, format!("the answer was cut off: {}", root_cause(&error)))
    })
}

fn is_only_error(body: &str) -> bool {
    let body = body.trim();
    (body.starts_with("<?xml") || body.starts_with("<Error")) && body.ends_with("</Error>")
}

/// What is inside each element of this name. None of those that S3 sends has another of its name inside.
pub fn elements<'x>(xml: &'x str, name: &str) -> impl Iterator<Item = &'x str> + use<'x> {
    let (opening, closing) = (format!("<{name}"), format!("</{name}>"));
    let inside = |rest: &'x str| Some(rest.split_once('>')?.1.split_once(&closing)?.0);
    let all = xml.match_indices(&opening).map(|(at, _)| &xml[at + opening.len()..]);
    all.filter(|rest| rest.starts_with(['>', ' '])).filter_map(inside).collect::<Vec<_>>().into_iter()
}

/// The text of the first element of this name. Empty if there is none.
pub fn text_of(xml: &str, name: &str) -> String {
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&amp;", "&"),
    ];
    let text = elements(xml, name).next().unwrap_or_default().to_owned();
    entities.iter().fold(text, |text, (entity, char)| text.replace(entity, char))
}

/// Anything that is XML would pass for an empty list, and a first page for all there is.
fn checked_list(body: &str) -> Result<String, Failure> {
    if !body.contains("ListBucket") {
        return Err(Failure::new(Kind::Transient, "the store's answer is no list of objects"));
    }
    match body.contains("<IsTruncated>true") && !body.contains("<NextContinuationToken>") {
        true => Err(Failure::new(Kind::Refused, "the store does not list objects with ListObjectsV2")),
        false => Ok(body.split_inclusive("</Contents>").map(without_odd_key).collect()),
    }
}

/// Cuts off the object at the end of a part of a list, if its key has `//`, `..` or a control character. The library
/// would refuse the whole list for it, and no archive has such a key.
fn without_odd_key(part: &str) -> &str {
    let Some((before, object)) = part.split_once("<Contents>") else { return part };
    let is_control = |entity: &str| {
        let number = entity.split(';').next().unwrap_or_default();
        let code = number.strip_prefix('x').map_or(number.parse(), |hex| u8::from_str_radix(hex, 16));
        code.is_ok_and(|code| code.is_ascii_control())
    };
    let key = text_of(object, "Key");
    let is_plain = Name::parse(&key).is_ok_and(|name| name.as_ref() == key);
    if is_plain && !key.split("&#").skip(1).any(is_control) { part } else { before }
}

fn unanswered(origin: &str, error: &reqwest::Error) -> Failure {
    let why = root_cause(error);
    if error.is_builder() {
        let hint = if origin.starts_with("http:") { " (without AWS_ALLOW_HTTP=true)" } else { "" };
        Failure::new(Kind::Refused, format!("{origin}: {why}{hint}"))
    } else if error.is_connect() {
        Failure::new(Kind::Unreachable, format!("cannot connect to {origin}: {why}"))
    } else {
        Failure::new(Kind::Transient, format!("the connection was cut: {why}"))
    }
}

fn silent() -> Failure {
    Failure::new(Kind::Silent, "the store has fallen silent")
}

fn http_error(failure: Failure) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, failure)
}
