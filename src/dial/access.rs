//! The server that a command line names, and how to log in to it. The options have the names of redis-cli's.

use crate::client::{Client, Failure, Reply, ask_for_status};
use crate::stream::{Stream, connect};
use crate::trust::{ClientRules, Trust, has_authorities};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// See `connect_within`.
const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// The port of a URL that names none.
const URL_PORT: u16 = 6379;

/// The server that a command line names.
#[derive(clap::Args, Clone, Debug)]
pub struct Named {
    /// The server's host.
    #[arg(short = 'h', long, default_value = "127.0.0.1")]
    host: String,
    /// The server's port.
    #[arg(short, long, default_value_t = 9221)]
    port: u16,
    /// The server as a URL: redis://USER:PASSWORD@HOST:PORT, or the same with rediss:// for TLS.
    #[arg(short = 'u', long, value_name = "URL", conflicts_with_all = ["host", "port"])]
    uri: Option<String>,
    #[command(flatten)]
    access: Access,
}

/// Options for logging in.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Access {
    /// Password of the server. Other users can see arguments, so prefer the environment variable.
    #[arg(short = 'a', long, env = "HAYPILE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Name of the user, if it is not the default one.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    pub encryption: Encryption,
}

/// How connections are encrypted.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Encryption {
    /// Encrypt the connection with TLS.
    #[arg(long)]
    pub tls: bool,
    /// PEM file with the CA certificates that verify the server's certificate. The default is the CAs that this machine
    /// trusts; the server's certificate must then match the server's name.
    #[arg(long, value_name = "FILE")]
    cacert: Option<String>,
    /// A directory of CA certificates, prepared with `openssl rehash`.
    #[arg(long, value_name = "DIR")]
    cacertdir: Option<String>,
    /// PEM file with the client certificate to present to the server.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<String>,
    /// PEM file with the private key for --cert.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<String>,
    /// The password of --key. Other users can see arguments, so prefer the environment variable.
    #[arg(long, value_name = "PASSWORD", env = "HAYPILE_KEY_PASSWORD", hide_env_values = true)]
    key_pass: Option<String>,
    /// Do not verify the server's certificate.
    #[arg(long)]
    insecure: bool,
    /// The server name to send in the handshake, instead of the host.
    #[arg(long, value_name = "NAME")]
    sni: Option<String>,
}

/// A server, and how to connect to it.
#[derive(Clone, Debug)]
pub struct Server {
    pub host: String,
    pub port: u16,
    user: Option<String>,
    password: Option<String>,
    tls: Option<(Arc<ClientRules>, Option<String>)>,
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl Named {
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The options for TLS are another server's too, so they are no mistake if this one is reached without it.
    pub fn share_encryption(&mut self) {
        if !self.access.encryption.tls && !self.uri.as_ref().is_some_and(|uri| uri.starts_with("rediss://")) {
            self.access.encryption = Encryption::default();
        }
    }

    pub fn server(&self) -> Result<Server, String> {
        match &self.uri {
            Some(uri) => self.access.server(uri),
            None => self.access.at(&self.host, self.port, self.access.encryption.tls),
        }
    }
}

impl Encryption {
    /// A user who names certificates must not silently get an unencrypted connection.
    fn refuse_idle(&self) -> Result<(), String> {
        let Encryption { cacert, cacertdir, cert, insecure, sni, .. } = self;
        let said = [
            ("--cacert", cacert.is_some()),
            ("--cacertdir", cacertdir.is_some()),
            ("--cert", cert.is_some()),
            ("--insecure", *insecure),
            ("--sni", sni.is_some()),
        ];
        let idle = said.iter().find(|(_, is_said)| *is_said);
        idle.map_or(Ok(()), |(name, _)| Err(format!("{name} means nothing without --tls")))
    }

    /// Reads the files.
    pub fn rules(&self) -> Result<Arc<ClientRules>, String> {
        let Encryption { cacert, cacertdir, cert, key, key_pass, insecure, .. } = self;
        if let (None, Some(dir), false) = (cacert, cacertdir, insecure) {
            has_authorities(dir)?;
        }
        let file = |of: &'_ Option<String>| of.clone().unwrap_or_default();
        let trust = Trust {
            authorities: &file(cacert),
            authorities_dir: &file(cacertdir),
            certificate: &file(cert),
            key: &file(key),
            anybody: *insecure,
        };
        trust.rules_with(key_pass.as_deref().unwrap_or_default().as_bytes(), |_| Ok(()))
    }
}

impl Access {
    /// A login that no command line has given. An empty user is the default one.
    pub fn of(user: String, password: String) -> Access {
        Access { user: Some(user), password: Some(password), encryption: Encryption::default() }
    }

    /// For servers other than the one that the command line names. If their URL asks for TLS, it uses the same
    /// certificates.
    pub fn elsewhere(&self, address: &str, password: Option<String>) -> Result<Server, String> {
        let encryption = match address.starts_with("rediss://") {
            true => self.encryption.clone(),
            false => Encryption::default(),
        };
        Access { password, user: None, encryption }.server(address)
    }

    /// The user's name and the password; empty: none.
    pub fn login(&self) -> (String, String) {
        (self.user.clone().unwrap_or_default(), self.password.clone().unwrap_or_default())
    }

    /// `address`: HOST:PORT, or a URL.
    pub fn server(&self, address: &str) -> Result<Server, String> {
        let Some((scheme, rest)) = address.split_once("://") else {
            let wrong = || format!("{address} is not of the form HOST:PORT");
            let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
            let port = port.parse().ok().filter(|port| *port > 0 && !host.is_empty()).ok_or_else(wrong)?;
            return self.at(host, port, self.encryption.tls);
        };
        let is_encrypted = match scheme {
            "redis" => self.encryption.tls,
            "rediss" => true,
            _ => return Err(format!("{scheme}:// is neither redis:// nor rediss://")),
        };
        let wrong = || format!("not of the form {scheme}://USER:PASSWORD@HOST:PORT");
        let (rest, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !["", "0"].contains(&path) {
            return Err(format!("{scheme}://.../{path}: no database can be chosen here"));
        }
        let (login, place) =
            rest.rsplit_once('@').map_or((None, rest), |(login, place)| (Some(login), place));
        // An IPv6 address stands in brackets, with colons of its own.
        let (host, port) = match place.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((host, port)) => (host, port.parse().map_err(|_| wrong())?),
            None => (place, URL_PORT),
        };
        let mut server = self.at(host, port, is_encrypted)?;
        if let Some(login) = login {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            let [user, password] = [user, password].map(decoded);
            server.user = Some(user.ok_or_else(wrong)?).filter(|user| !user.is_empty()).or(server.user);
            server.password =
                Some(password.ok_or_else(wrong)?).filter(|it| !it.is_empty()).or(server.password);
        }
        Ok(server)
    }

    fn at(&self, host: &str, port: u16, is_encrypted: bool) -> Result<Server, String> {
        if !is_encrypted {
            self.encryption.refuse_idle()?;
        }
        Ok(self.by(host, port, is_encrypted.then(|| self.encryption.rules()).transpose()?))
    }

    /// A server that is known to want encrypted connections or not. `rules` is given if it does.
    pub fn by(&self, host: &str, port: u16, rules: Option<Arc<ClientRules>>) -> Server {
        let filled = |of: &Option<String>| of.clone().filter(|text| !text.is_empty());
        Server {
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            user: filled(&self.user),
            password: filled(&self.password),
            tls: rules.map(|rules| (rules, filled(&self.encryption.sni))),
        }
    }
}

/// Decodes a URL's percent escapes.
fn decoded(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

impl Server {
    /// A server on this machine, that wants this password.
    pub fn here(port: u16, password: String) -> Server {
        Server { host: "127.0.0.1".into(), port, user: None, password: Some(password), tls: None }
    }

    /// Another server with the same login.
    pub fn beside(&self, host: &str, port: u16) -> Server {
        Server { host: host.to_owned(), port, ..self.clone() }
    }

    /// Connects and logs in. Replies may then take as long as they like.
    pub fn connect(&self) -> Result<Stream, Failure> {
        self.connect_within(CONNECT_WAIT)
    }

    /// `wait`: for connecting, for the handshake, and for the answer to a password.
    pub fn connect_within(&self, wait: Duration) -> Result<Stream, Failure> {
        let tcp = connect(&self.host, self.port, wait)?;
        let stream = match &self.tls {
            Some((rules, name)) => {
                Stream::encrypted(tcp, rules.clone(), name.as_ref().unwrap_or(&self.host), wait)?
            }
            None => Stream::plain(tcp),
        };
        let login = match (&self.user, &self.password) {
            (None, None) => return Ok(stream),
            (None, Some(password)) => vec!["AUTH", password],
            // A user may have no password. Without this, the connection would be the default user's.
            (Some(user), password) => vec!["AUTH", user, password.as_deref().unwrap_or_default()],
        };
        stream.tcp().set_read_timeout(Some(wait))?;
        ask_for_status(&stream, &login)?;
        stream.tcp().set_read_timeout(None)?;
        Ok(stream)
    }

    /// Connects, and returns a client with this timeout for each reply.
    pub fn client(&self, patience: Duration) -> Result<Client, Failure> {
        let client = Client::new(self.connect_within(patience.min(CONNECT_WAIT))?);
        client.set_patience(Some(patience))?;
        Ok(client)
    }

    /// Sends one command, on a connection of its own.
    #[doc(hidden)]
    pub fn ask_once(&self, patience: Duration, words: &[impl AsRef<[u8]>]) -> Result<Reply, Failure> {
        self.client(patience)?.ask(words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_an_address_or_a_url() {
        let access = Access { password: Some("given".into()), ..Access::default() };
        let of = |text: &str| access.server(text);
        let server = of("10.0.0.5:9221").expect("an address");
        assert_eq!((server.to_string(), server.password.as_deref()), ("10.0.0.5:9221".into(), Some("given")));
        let server = of("redis://ann:s%40crct@[::1]:7/0").expect("a URL");
        assert_eq!((&*server.host, server.port, server.user.as_deref()), ("::1", 7, Some("ann")));
        assert_eq!((server.password.as_deref(), server.tls.is_none()), (Some("s@crct"), true));
        assert_eq!(server.to_string(), "[::1]:7");
        assert_eq!(of("[::1]:7").expect("an address").host, "::1");
        assert_eq!(of("redis://h").expect("a URL").port, URL_PORT);
        for wrong in ["h", ":1", "h:0", "http://h:1", "redis://h:x", "redis://h:1/3", "redis://u:%4@h"] {
            assert!(of(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_server_elsewhere_has_a_login_of_its_own() {
        let encryption = Encryption { tls: true, insecure: true, ..Encryption::default() };
        let access = Access { password: Some("ours".into()), user: Some("ann".into()), encryption };
        let server = access.elsewhere("h:1", Some("theirs".into())).expect("an address");
        assert_eq!((server.user, server.password.as_deref()), (None, Some("theirs")));
        assert!(server.tls.is_none());
        assert!(access.elsewhere("rediss://h", None).expect("a URL").tls.is_some());
    }

    #[test]
    fn certificates_mean_nothing_without_encryption() {
        let with = |encryption| Access { encryption, ..Access::default() };
        let access = with(Encryption { cacert: Some("ca.crt".into()), ..Encryption::default() });
        assert!(access.server("h:1").is_err_and(|why| why.contains("--cacert means nothing")));
        assert!(
            access.server("rediss://h").is_err_and(|why| why.starts_with("ca.crt: ")),
            "there is no such file"
        );
        let trusting = with(Encryption { tls: true, insecure: true, ..Encryption::default() });
        assert!(trusting.server("h:1").expect("no file is needed").tls.is_some());
    }
}
