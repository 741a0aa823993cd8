//! Certificates for tests of encrypted connections, made by openssl, and servers that have them.

use crate::harness::{Options, Server};
use std::fs;
use std::net::SocketAddr;
use std::process::{Command, Output};
use tempfile::TempDir;

const OPENSSL: &str = "[req]\ndistinguished_name = name\n[name]\n[ca]\nbasicConstraints = critical, CA:TRUE\n\
    [leaf]\nbasicConstraints = CA:FALSE\nsubjectAltName = IP:127.0.0.1\n";

/// `key NAME [ALGORITHM OPTION...]` makes a key. `root NAME` makes a self-signed certificate for it, and `sign NAME BY
/// [EXTENSION [OPTION...]]` one that another has signed; without extensions, OpenSSL 3.0 gives it version 1.
const SHELL: &str = r#"
key() { n=$1; shift; [ $# != 0 ] || set -- EC -pkeyopt ec_paramgen_curve:P-256; openssl genpkey -out $n.key -algorithm "$@"; }
root() { openssl req -x509 -key $1.key -subj /CN=$1 -out $1.crt; }
sign() {
    echo "$3" > $1.ext
    openssl req -new -key $1.key -subj /CN=$1 |
        openssl x509 -req -CA $2.crt -CAkey $2.key -set_serial 7 -out $1.crt ${3:+-extfile $1.ext} "${@:4}"
}
CA=basicConstraints=critical,CA:TRUE
"#;

/// An authority, a server and a client that it has signed, and a stranger who has signed himself.
pub struct Certificates(TempDir);

impl Certificates {
    pub fn generate() -> Certificates {
        let certificates = Certificates(tempfile::tempdir().expect("a directory"));
        fs::write(certificates.path("openssl.cnf"), OPENSSL).expect("the directory is ours");
        certificates.make("ca", "ca", "ca", 2);
        certificates.make("server", "leaf", "ca", 2);
        certificates.make("client", "leaf", "ca", 2);
        certificates.make("stranger", "leaf", "stranger", 2);
        certificates
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().expect("it is text").to_owned()
    }

    /// Makes a key and a certificate that `by` has signed.
    pub fn make(&self, name: &str, kind: &str, by: &str, days: i32) {
        let file = |name: &str, kind: &str| self.path(&format!("{name}.{kind}"));
        let (key, asked, config) = (file(name, "key"), file(name, "csr"), self.path("openssl.cnf"));
        let subject = format!("/CN={name}");
        openssl(&["ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", &key]);
        openssl(&["req", "-new", "-config", &config, "-key", &key, "-subj", &subject, "-out", &asked]);
        let signing = match by == name {
            true => vec!["-signkey".to_owned(), key],
            false => vec!["-CA".to_owned(), file(by, "crt"), "-CAkey".to_owned(), file(by, "key")],
        };
        let (days, made) = (days.to_string(), file(name, "crt"));
        let mut words =
            vec!["x509", "-req", "-in", &asked, "-days", &days, "-set_serial", "7", "-out", &made];
        words.extend(["-extfile", &config, "-extensions", kind]);
        words.extend(signing.iter().map(String::as_str));
        openssl(&words);
    }

    /// Runs lines of a shell in the directory, after those of `SHELL`.
    pub fn run(&self, lines: &str) {
        let mut shell = Command::new("bash");
        shell.current_dir(self.0.path()).args(["-ec", &format!("{SHELL}\n{lines}")]);
        let output = shell.output().expect("bash is installed");
        assert!(output.status.success(), "{lines}: {}", said(&output));
    }

    pub fn server(&self, cores: u16, more: &[&str]) -> Server {
        self.start(Options::shards(cores).with(more))
    }

    /// A server that takes encrypted connections, too. A Redis has the same options.
    pub fn start(&self, options: Options) -> Server {
        let mut server = Server::prepare(options);
        let usual = [
            ("--tls-port", encrypted(&server).port().to_string()),
            ("--tls-cert-file", self.path("server.crt")),
            ("--tls-key-file", self.path("server.key")),
            ("--tls-ca-cert-file", self.path("ca.crt")),
        ];
        for (name, value) in usual {
            if !server.options.extra.iter().any(|given| given == name) {
                server.options.extra.extend([name.to_owned(), value]);
            }
        }
        server.restart();
        server
    }

    /// What redis-cli says to the encrypted port. `client`: whose certificate it shows.
    pub fn redis_cli(&self, server: &Server, client: Option<&str>, command: &[&str]) -> String {
        let mut cli = Command::new("redis-cli");
        cli.args(["-h", "127.0.0.1", "-p", &encrypted(server).port().to_string()]);
        cli.args(["--tls", "--cacert", &self.path("ca.crt")]);
        if let Some(client) = client {
            cli.args(["--cert", &self.path(&format!("{client}.crt"))]);
            cli.args(["--key", &self.path(&format!("{client}.key"))]);
        }
        said(&cli.args(command).output().expect("redis-cli is installed"))
    }
}

fn openssl(words: &[&str]) {
    let output = Command::new("openssl").args(words).output().expect("openssl is installed");
    assert!(output.status.success(), "{words:?}: {}", said(&output));
}

pub fn said(output: &Output) -> String {
    let both = [output.stdout.as_slice(), &output.stderr].concat();
    String::from_utf8_lossy(&both).trim_end().to_owned()
}

pub fn encrypted(server: &Server) -> SocketAddr {
    SocketAddr::new(server.address().ip(), server.port() + 10)
}
