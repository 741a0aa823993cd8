//! Which servers a client trusts, and which certificate it shows them. OpenSSL reads the files and checks certificates,
//! as it does for Redis.
//!
//! As in Redis and its clients, every certificate of an explicitly named authority is trusted, whatever name it has.
//! Anyone can get a certificate from the machine's default authorities, so with those the name must match.

use openssl::error::ErrorStack;
use openssl::pkey::PKey;
use openssl::ssl::{Ssl, SslContext, SslContextBuilder, SslMethod, SslMode, SslOptions, SslVerifyMode};
use openssl::x509::X509VerifyResult;
use std::fmt::Display;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

/// The files with certificates and the key. An empty path means none.
#[derive(Clone, Debug, Default)]
pub struct Trust<'f> {
    pub authorities: &'f str,
    /// Its certificates count under the names that `openssl rehash` gives them.
    pub authorities_dir: &'f str,
    pub certificate: &'f str,
    pub key: &'f str,
    /// The server's certificate is not verified.
    pub anybody: bool,
}

/// What all connections of a client share.
#[derive(Debug)]
pub struct ClientRules {
    context: SslContext,
    checks_name: bool,
}

impl Trust<'_> {
    /// Reads the files.
    pub fn rules(&self) -> Result<Arc<ClientRules>, String> {
        self.rules_with(b"", |_| Ok(()))
    }

    /// As `rules`. `password`: that of the key. `adjust`: makes further choices.
    pub fn rules_with(
        &self,
        password: &[u8],
        adjust: impl FnOnce(&mut SslContextBuilder) -> Result<(), String>,
    ) -> Result<Arc<ClientRules>, String> {
        let mut context = context()?;
        let is_named = !self.authorities.is_empty() || !self.authorities_dir.is_empty();
        let checks_name = !is_named && !self.anybody;
        authorities(&mut context, self.authorities, self.authorities_dir)?;
        if checks_name {
            let of_machine = context.set_default_verify_paths();
            of_machine.map_err(|errors| wrong("the authorities of this machine", &reason(&errors)))?;
        }
        context.set_verify(if self.anybody { SslVerifyMode::NONE } else { SslVerifyMode::PEER });
        if !self.certificate.is_empty() {
            certificates(&mut context, self.certificate)?;
            key(&mut context, self.key, password)?;
        }
        adjust(&mut context)?;
        Ok(Arc::new(ClientRules { context: context.build(), checks_name }))
    }
}

impl ClientRules {
    /// The state of a new connection to the server with this name or address.
    pub(crate) fn connection(&self, name: &str) -> io::Result<Ssl> {
        if name.is_empty() || name.contains('\0') {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "this is no name of a server"));
        }
        let mut ssl = Ssl::new(&self.context)?;
        let address = name.parse::<IpAddr>().ok();
        // SNI cannot carry an IP address.
        if address.is_none() {
            ssl.set_hostname(name)?;
        }
        match address {
            _ if !self.checks_name => {}
            Some(address) => ssl.param_mut().set_ip(address)?,
            None => ssl.param_mut().set_host(name)?,
        }
        ssl.set_connect_state();
        Ok(ssl)
    }
}

/// The base for clients and servers: TLS 1.2 and 1.3, with no trusted authority yet.
pub fn context() -> Result<SslContextBuilder, String> {
    let mut context = SslContext::builder(SslMethod::tls()).map_err(|errors| reason(&errors))?;
    let old = SslOptions::NO_SSLV3 | SslOptions::NO_TLSV1 | SslOptions::NO_TLSV1_1;
    context.set_options(old | SslOptions::NO_COMPRESSION | SslOptions::NO_RENEGOTIATION);
    // Idle connections keep no buffers.
    context.set_mode(SslMode::RELEASE_BUFFERS | SslMode::ACCEPT_MOVING_WRITE_BUFFER);
    Ok(context)
}

/// Trusts the authorities in a file and in a directory; either may be empty. They also complete the chain of the own
/// certificate, if its file has none.
pub fn authorities(context: &mut SslContextBuilder, file: &str, dir: &str) -> Result<(), String> {
    if !file.is_empty() {
        readable(file)?;
        context.set_ca_file(file).map_err(|errors| wrong(file, &reason(&errors)))?;
    }
    if dir.contains('\0') {
        return Err(wrong(dir, &"this is no name of a directory"));
    }
    if !dir.is_empty() {
        let added = context.load_verify_locations(None, Some(Path::new(dir)));
        added.map_err(|errors| wrong(dir, &reason(&errors)))?;
    }
    Ok(())
}

/// Checks that OpenSSL can find an authority in a directory: it looks only for names like `5ed36f99.0`.
pub fn has_authorities(dir: &str) -> Result<(), String> {
    let is_hashed = |name: &str| {
        let hash = name.strip_suffix(".0");
        hash.is_some_and(|hash| hash.len() == 8 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
    };
    for entry in fs::read_dir(dir).map_err(|error| wrong(dir, &error))? {
        if is_hashed(&entry.map_err(|error| wrong(dir, &error))?.file_name().to_string_lossy()) {
            return Ok(());
        }
    }
    Err(wrong(dir, &"certificates there count only under the names that `openssl rehash` gives them"))
}

/// Shows others the first certificate in a PEM file, and those behind it as its chain.
pub fn certificates(context: &mut SslContextBuilder, file: &str) -> Result<(), String> {
    readable(file)?;
    context.set_certificate_chain_file(file).map_err(|errors| match &reason(&errors)[..] {
        "no start line" => wrong(file, &"it has no certificate in PEM format"),
        why => wrong(file, &why),
    })
}

/// Takes the key of that certificate from a PEM file. `password`: empty if there is none.
pub fn key(context: &mut SslContextBuilder, file: &str, password: &[u8]) -> Result<(), String> {
    if file.is_empty() {
        return Err("a certificate needs its key".to_owned());
    }
    if password.contains(&0) {
        return Err(wrong(file, &"a password cannot contain a zero byte"));
    }
    let text = fs::read(file).map_err(|error| wrong(file, &error))?;
    // Also with an empty password: without any, OpenSSL would ask at the terminal.
    let key = PKey::private_key_from_pem_passphrase(&text, password).map_err(|_| {
        let why = match String::from_utf8_lossy(&text).contains("ENCRYPTED") {
            true if password.is_empty() => "the key is encrypted, and no password is given",
            true => "the key cannot be decrypted with this password",
            false => "it has no key in PEM format",
        };
        wrong(file, &why)
    })?;
    let taken = context.set_private_key(&key).and_then(|()| context.check_private_key());
    taken.map_err(|errors| wrong(file, &format!("it is not the certificate's key ({})", reason(&errors))))
}

/// The system says better than OpenSSL why a file cannot be opened. It also refuses names with a zero byte, on which the
/// crate would panic.
fn readable(file: &str) -> Result<(), String> {
    fs::File::open(file).map(drop).map_err(|error| wrong(file, &error))
}

fn wrong(file: &str, error: &dyn Display) -> String {
    format!("{file}: {error}")
}

/// The first cause that OpenSSL names, without its place in the source.
pub fn reason(errors: &ErrorStack) -> String {
    errors.errors().iter().find_map(|error| error.reason()).unwrap_or("OpenSSL names no reason").to_owned()
}

/// Why an encrypted connection has failed, in words for an operator. `verified`: what OpenSSL thinks of the other side's
/// certificate.
pub fn explained(errors: &ErrorStack, verified: X509VerifyResult) -> String {
    // X509_V_ERR_*: the issuer is not found, or the chain ends in a root that is not trusted.
    const UNKNOWN_ISSUER: [i32; 5] = [2, 18, 19, 20, 21];
    const EXPIRED: i32 = 10;
    let reason = reason(errors);
    // Versions of OpenSSL differ in what stands before the name of an alert.
    let why = match reason.rsplit_once("alert ").map_or(&reason[..], |(_, alert)| alert) {
        "wrong version number" | "packet length too long" | "http request" | "https proxy request" => {
            "the other side does not speak TLS here"
        }
        "certificate verify failed" => match verified.as_raw() {
            code if UNKNOWN_ISSUER.contains(&code) => {
                "no authority that is trusted here has signed the other side's certificate"
            }
            EXPIRED => "the other side's certificate has expired",
            _ => return format!("the other side's certificate is refused: {}", verified.error_string()),
        },
        "peer did not return a certificate" => "the other side shows no certificate",
        "certificate required" => "the other side wants a certificate",
        "unknown ca" => "no authority that the other side trusts has signed the certificate shown to it",
        "certificate expired" => "the certificate shown to the other side has expired",
        _ => return format!("TLS: {reason}"),
    };
    why.to_owned()
}

/// Whether these bytes are a TLS alert, which a peer sends that expected TLS.
pub fn is_alert(bytes: &[u8]) -> bool {
    bytes.starts_with(b"\x15\x03")
}

/// The error message for that case.
pub const WANTS_TLS: &str = "the other side speaks TLS here, and this one did not";
