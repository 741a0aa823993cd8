//! Two sites whose nodes talk only over TLS, and with a password.
//!
//! The fault looked for: a connection between the sites that is made without either.

use super::options;
use haypile_tests::certificates::{Certificates, encrypted};
use haypile_tests::harness::{Client, Server, Value, haypile_binary};
use haypile_tests::nodes::eventually;
use std::process::Command;

struct Site<'c> {
    node: Server,
    url: String,
    password: &'c str,
    certificates: &'c Certificates,
}

impl<'c> Site<'c> {
    fn start(certificates: &'c Certificates, password: &'c str) -> Site<'c> {
        let mut node = Server::prepare(options(1));
        let (address, [ca, cert, key]) =
            (encrypted(&node), ["ca.crt", "server.crt", "server.key"].map(|name| certificates.path(name)));
        let url = format!("haypile://{address}/shop");
        node.options = options(1)
            .with(&["--tls-port", &address.port().to_string(), "--tls-ca-cert-file", &ca])
            .with(&[
                "--tls-cert-file",
                &cert,
                "--tls-key-file",
                &key,
                "--tls-replication",
                "yes",
                "--tls-cluster",
                "yes",
            ])
            .with(&[
                "--requirepass",
                password,
                "--masterauth",
                password,
                "--cluster-copies",
                "1",
                "--cluster",
                &url,
            ]);
        node.restart();
        let site = Site { node, url, password, certificates };
        eventually("every slot has a primary", || site.tool(&["status"]).is_ok());
        site
    }

    fn tool(&self, arguments: &[&str]) -> Result<(), String> {
        let [ca, cert, key] = ["ca.crt", "client.crt", "client.key"].map(|name| self.certificates.path(name));
        let mut command = Command::new(haypile_binary());
        command
            .arg("cluster")
            .args(arguments)
            .args([&self.url, "--tls", "--cacert", &ca, "--cert", &cert, "--key", &key]);
        let output = command.env("HAYPILE_PASSWORD", self.password).output().unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into()) }
    }

    fn client(&self) -> Client {
        let mut client = self.node.client();
        assert_eq!(client.ask(&format!("AUTH {}", self.password)), Value::ok());
        client
    }

    fn is_followed_by(&self, standby: &Site<'_>, value: &str) {
        eventually("it takes a write", || self.client().ask(&format!("SET key {value}")) == Value::ok());
        eventually("the standby has it", || standby.client().ask("GET key") == Value::bulk(value));
    }
}

#[test]
fn a_standby_follows_and_takes_over_with_tls_and_a_password() {
    let certificates = Certificates::generate();
    let [west, east, stranger] =
        ["secret", "secret", "other"].map(|password| Site::start(&certificates, password));
    let refusal = stranger.tool(&["follow", &west.url]).unwrap_err();
    assert!(refusal.contains("must take the standby's login"), "{refusal}");
    east.tool(&["follow", &west.url]).unwrap();
    west.is_followed_by(&east, "first");
    east.tool(&["switchover"]).unwrap();
    east.is_followed_by(&west, "second");
}
