//! An S3-compatible store in memory with one bucket, which fails as a test tells it to. It checks no signatures, and
//! as an STS it gives everybody a role. It demands a checksum with each upload, as a bucket with Object Lock does.

use openssl::base64::encode_block;
use openssl::hash::{MessageDigest, hash};
use openssl::ssl::{SslAcceptor, SslFiletype, SslMethod};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

/// Objects in a page of a list: few, so that there are several.
const PAGE: usize = 7;
const STEP_BYTES: usize = 16 << 10;

/// What becomes of a request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    Served,
    /// It is not done, and answered with this status and this code of S3.
    Error(u16, &'static str),
    /// The connection is closed when half of its body has come.
    Reset,
    /// Its body is not read, and there is no answer.
    Hangs,
    /// It is done, but the connection is closed without an answer.
    AnswerLost,
    /// The connection is closed after half of the answer's body.
    AnswerCut,
    /// Nothing follows half of the answer's body.
    AnswerHangs,
    /// Its body, and that of the answer, take so long.
    Trickles(Duration),
    /// It is done only after this time.
    Late(Duration),
}

pub struct Request {
    pub method: String,
    pub bucket: String,
    pub key: String,
    pub query: BTreeMap<String, String>,
    /// With names in lower case. One that a rule removes is ignored.
    pub headers: BTreeMap<String, String>,
}

impl Request {
    pub fn has(&self, parameter: &str) -> bool {
        self.query.contains_key(parameter)
    }

    pub fn is(&self, method: &str, within_key: &str) -> bool {
        self.method == method && self.key.contains(within_key)
    }
}

type Rule = Box<dyn FnMut(&mut Request) -> Fault + Send>;

#[derive(Default)]
pub struct Content {
    pub objects: BTreeMap<String, (Arc<Vec<u8>>, SystemTime)>,
    /// Unfinished uploads by id: the key, and the parts.
    pub uploads: BTreeMap<String, (String, BTreeMap<u32, Vec<u8>>)>,
    ids: u64,
}

pub struct Store {
    pub port: u16,
    content: Mutex<Content>,
    rule: Mutex<Rule>,
    /// Bytes a second, of all bodies in both directions together; 0: any number.
    pub rate: AtomicU64,
    busy_until: Mutex<Instant>,
    /// Bytes of bodies.
    pub received: AtomicU64,
    pub sent: AtomicU64,
}

/// The status, further lines of the head, and the body.
type Answer = (u16, String, Vec<u8>);

impl Store {
    pub fn start() -> Arc<Store> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("there are free ports");
        let store = Arc::new(Store {
            port: listener.local_addr().expect("it is bound").port(),
            content: Mutex::default(),
            rule: Mutex::new(Box::new(|_| Fault::Served)),
            rate: AtomicU64::new(0),
            busy_until: Mutex::new(Instant::now()),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
        });
        let serving = store.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let (client, store) = (client.expect("a client connects"), serving.clone());
                // The client may close the connection at any time.
                thread::spawn(move || drop(store.serve(client)));
            }
        });
        store
    }

    /// Also takes encrypted connections. Returns their port.
    pub fn encrypt(self: &Arc<Store>, certificate: &str, key: &str) -> u16 {
        let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls()).expect("OpenSSL works");
        tls.set_certificate_chain_file(certificate).expect("it is a certificate");
        tls.set_private_key_file(key, SslFiletype::PEM).expect("it is its key");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("there are free ports");
        let (port, tls, store) =
            (listener.local_addr().expect("it is bound").port(), tls.build(), self.clone());
        thread::spawn(move || {
            for client in listener.incoming() {
                let (client, tls, store) = (client.expect("a client connects"), tls.clone(), store.clone());
                // The client may refuse the certificate.
                thread::spawn(move || drop(tls.accept(client).map(|client| store.serve(client))));
            }
        });
        port
    }

    /// Decides from now on what becomes of each request.
    pub fn rule(&self, rule: impl FnMut(&mut Request) -> Fault + Send + 'static) {
        *self.rule.lock().expect("no rule panics") = Box::new(rule);
    }

    pub fn mend(&self) {
        self.rule(|_| Fault::Served);
    }

    pub fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().expect("the store does not panic")
    }

    pub fn keys(&self, within: &str) -> Vec<String> {
        self.content().objects.keys().filter(|key| key.contains(within)).cloned().collect()
    }

    pub fn put(&self, key: &str, bytes: &[u8], written: SystemTime) {
        self.content().objects.insert(key.to_owned(), (Arc::new(bytes.to_vec()), written));
    }

    /// With these, a program asks nothing but this store, even if it lacks the credentials.
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let address = format!("http://127.0.0.1:{}", self.port);
        let fixed = [
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ENDPOINT_URL_S3", &address),
            ("AWS_METADATA_ENDPOINT", &address),
            ("NO_PROXY", "127.0.0.1"),
        ];
        fixed.map(|(name, value)| (name, value.to_owned())).to_vec()
    }

    fn serve(&self, client: impl Read + Write) -> io::Result<()> {
        let mut client = BufReader::new(client);
        let mut request = read_head(&mut client)?;
        let fault = (self.rule.lock().expect("no rule panics"))(&mut request);
        let length = request.headers.get("content-length").map_or(0, |text| text.parse().expect("a number"));
        if fault == Fault::Hangs {
            return hang();
        }
        let mut body = vec![0; if fault == Fault::Reset { length / 2 } else { length }];
        for step in body.chunks_mut(STEP_BYTES) {
            self.pace(fault, step.len(), length);
            client.read_exact(step)?;
            self.received.fetch_add(step.len() as u64, Relaxed);
        }
        if let Fault::Late(wait) = fault {
            thread::sleep(wait);
        }
        let (status, lines, body) = match fault {
            Fault::Reset => return Ok(()),
            Fault::Error(status, code) => error(status, code),
            _ => self.content().answer(&request, body),
        };
        if fault == Fault::AnswerLost {
            return Ok(());
        }
        let (mut client, length) = (client.into_inner(), body.len());
        let head =
            format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n{lines}\r\n");
        client.write_all(head.as_bytes())?;
        let is_half = matches!(fault, Fault::AnswerCut | Fault::AnswerHangs);
        let sent = if request.method == "HEAD" { 0 } else { length / (1 + usize::from(is_half)) };
        for step in body[..sent].chunks(STEP_BYTES) {
            self.pace(fault, step.len(), length);
            client.write_all(step)?;
            self.sent.fetch_add(step.len() as u64, Relaxed);
        }
        if fault == Fault::AnswerHangs { hang() } else { Ok(()) }
    }

    /// Waits until so many bytes of a body may pass.
    fn pace(&self, fault: Fault, bytes: usize, of: usize) {
        if let Fault::Trickles(time) = fault {
            thread::sleep(time.mul_f64(bytes as f64 / of as f64));
        }
        let rate = self.rate.load(Relaxed);
        if rate > 0 {
            let mut busy_until = self.busy_until.lock().expect("the store does not panic");
            let until = Instant::now().max(*busy_until) + Duration::from_secs_f64(bytes as f64 / rate as f64);
            *busy_until = until;
            drop(busy_until);
            thread::sleep(until.saturating_duration_since(Instant::now()));
        }
    }
}

fn hang() -> io::Result<()> {
    thread::sleep(Duration::from_secs(600));
    Ok(())
}

fn read_head(client: &mut impl BufRead) -> io::Result<Request> {
    let mut lines = client.lines();
    let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let words: Vec<&str> = first.split(' ').collect();
    let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
    let (bucket, key) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let query = pairs.map(|(name, value)| (name.to_owned(), value.replace("%2F", "/"))).collect();
    let mut headers = BTreeMap::new();
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(": ") else { break };
        headers.insert(name.to_lowercase(), value.to_owned());
    }
    Ok(Request { method: words[0].into(), bucket: bucket.into(), key: key.into(), query, headers })
}

fn xml(status: u16, name: &str, inside: &str) -> Answer {
    (status, String::new(), format!("<?xml version=\"1.0\"?>\n<{name}>{inside}</{name}>").into_bytes())
}

/// As in S3, no two are equal.
fn error(status: u16, code: &str) -> Answer {
    let id = rand::random::<u64>();
    xml(
        status,
        "Error",
        &format!("<Code>{code}</Code><Message>Not\r\nnow.</Message><RequestId>{id}</RequestId>"),
    )
}

fn md5(body: &[u8]) -> String {
    encode_block(&hash(MessageDigest::md5(), body).expect("OpenSSL works"))
}

fn e_tag(written: SystemTime) -> String {
    format!("ETag: \"{}\"\r\n", humantime::format_rfc3339_nanos(written))
}

impl Content {
    fn answer(&mut self, request: &Request, body: Vec<u8>) -> Answer {
        let (key, now) = (&request.key, SystemTime::now());
        match &*request.method {
            "POST" if request.bucket.is_empty() => {
                let role = "<AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>role</AccessKeyId>\
                    <SecretAccessKey>secret</SecretAccessKey><SessionToken>token</SessionToken>\
                    <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>";
                xml(200, "AssumeRoleWithWebIdentityResponse", role)
            }
            _ if request.bucket != "bucket" => error(404, "NoSuchBucket"),
            "PUT" if request.headers.get("content-md5") != Some(&md5(&body)) => error(400, "InvalidRequest"),
            _ if request.has("uploadId") => self.of_upload(request, body),
            "GET" if request.has("uploads") => {
                let all =
                    self.uploads.iter().filter(|(_, (key, _))| key.starts_with(&request.query["prefix"]));
                let all = all.map(|(id, (key, _))| {
                    format!("<Upload><Key>{key}</Key><UploadId>{id}</UploadId></Upload>")
                });
                xml(200, "ListMultipartUploadsResult", &all.collect::<String>())
            }
            "GET" if request.has("list-type") => self.list(request),
            "GET" | "HEAD" => self.get(request),
            "POST" if request.has("uploads") => {
                self.ids += 1;
                self.uploads.insert(self.ids.to_string(), (key.clone(), BTreeMap::new()));
                xml(200, "InitiateMultipartUploadResult", &format!("<UploadId>{}</UploadId>", self.ids))
            }
            "POST" => {
                let body = String::from_utf8(body).expect("it is XML");
                let keys = body.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next());
                let deleted = keys.map(|key| {
                    self.objects.remove(key);
                    format!("<Deleted><Key>{key}</Key></Deleted>")
                });
                xml(200, "DeleteResult", &deleted.collect::<String>())
            }
            "DELETE" => {
                self.objects.remove(key);
                (204, String::new(), Vec::new())
            }
            _ if request.headers.contains_key("if-none-match") && self.objects.contains_key(key) => {
                error(412, "PreconditionFailed")
            }
            _ => {
                self.objects.insert(key.clone(), (Arc::new(body), now));
                (200, e_tag(now), Vec::new())
            }
        }
    }

    fn get(&self, request: &Request) -> Answer {
        let Some((bytes, written)) = self.objects.get(&request.key) else { return error(404, "NoSuchKey") };
        let Some(range) = request.headers.get("range") else { return (200, e_tag(*written), bytes.to_vec()) };
        let (from, last) = range.trim_start_matches("bytes=").split_once('-').expect("it is a range");
        let (from, size): (usize, _) = (from.parse().expect("it has a beginning"), bytes.len());
        let last = last.parse().unwrap_or(usize::MAX).min(size - 1);
        let range = format!("Content-Range: bytes {from}-{last}/{size}\r\n");
        (206, e_tag(*written) + &range, bytes[from..=last].to_vec())
    }

    fn list(&self, request: &Request) -> Answer {
        let after = request.query.get("continuation-token");
        let all = self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(&request.query["prefix"]) && Some(*key) > after);
        let (all, mut page): (Vec<_>, _) = (all.collect(), String::new());
        for (key, (bytes, written)) in all.iter().take(PAGE) {
            let (size, time) = (bytes.len(), humantime::format_rfc3339_millis(*written));
            page += &format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size><LastModified>{time}</LastModified></Contents>"
            );
        }
        if all.len() > PAGE {
            page += &format!("<NextContinuationToken>{}</NextContinuationToken>", all[PAGE - 1].0);
        }
        xml(200, "ListBucketResult", &page)
    }

    fn of_upload(&mut self, request: &Request, body: Vec<u8>) -> Answer {
        let (id, now) = (&request.query["uploadId"], SystemTime::now());
        let Some((key, mut parts)) = self.uploads.remove(id) else { return error(404, "NoSuchUpload") };
        match &*request.method {
            "PUT" => {
                parts.insert(request.query["partNumber"].parse().expect("a number"), body);
                self.uploads.insert(id.clone(), (key, parts));
                (200, e_tag(now), Vec::new())
            }
            "POST" => {
                self.objects.insert(key, (Arc::new(parts.into_values().flatten().collect()), now));
                xml(200, "CompleteMultipartUploadResult", "<ETag>whole</ETag>")
            }
            _ => (204, String::new(), Vec::new()),
        }
    }
}
