//! The host names under which the admin port answers. The owner of a web site can point its name at this machine (DNS
//! rebinding), and a browser then lets the site's page read the responses. Only the `Host` header reveals that.
//!
//! Must not know what the pages show.

use haypile_base::config::Config;
use hyper::Request;
use hyper::header::{ACCEPT_LANGUAGE, HOST, HeaderMap, ORIGIN, REFERER, USER_AGENT};
use std::fs;
use std::net::IpAddr;

/// No name can be registered in these domains, and no name without a dot.
const PRIVATE: [&str; 5] = [".localhost", ".local", ".internal", ".home.arpa", ".svc"];

/// The names of this node, in lower case. One that begins with `*` stands for all that end like it.
#[derive(Default)]
pub struct Hosts(Vec<String>);

impl Hosts {
    pub fn of(config: &Config) -> Hosts {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let own = read("/proc/sys/kernel/hostname");
        let mut names = machine_names(own.trim(), &read("/etc/hosts"), &read("/etc/resolv.conf"));
        let named = [&config.admin_hosts, &config.cluster_announce_ip, &config.replica_announce_ip];
        names.extend(named.iter().flat_map(|text| text.split([' ', ','])).map(str::to_owned));
        Hosts(names.iter().map(|name| name_in(name)).filter(|name| !name.is_empty()).collect())
    }

    /// Why this request gets no answer. `is_local`: it has come to a loopback address.
    pub fn refusal<B>(&self, request: &Request<B>, is_local: bool) -> Option<String> {
        let name = name_in(&String::from_utf8_lossy(request.headers().get(HOST)?.as_bytes()));
        let is_allowed = self.has(&name)
            || match request.uri().path() {
                // These paths reveal next to nothing, and health probes use any name.
                "/healthz" | "/readyz" => true,
                "/metrics" => !is_browser(request.headers()),
                // Programs on other machines use names that this one does not know.
                _ => !is_local && !is_browser(request.headers()),
            };
        (!is_allowed).then(|| {
            format!("{name:?} is not known as a name of this node: use its IP address, or add the name to the parameter admin_hosts\n")
        })
    }

    fn has(&self, name: &str) -> bool {
        let is_it = |own: &String| own.strip_prefix('*').map_or(own == name, |end| name.ends_with(end));
        name.parse::<IpAddr>().is_ok()
            || !name.contains('.')
            || PRIVATE.iter().any(|end| name.ends_with(end))
            || self.0.iter().any(is_it)
    }
}

/// A page can change the values of the first two headers, but cannot have them left out.
fn is_browser(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        || [ACCEPT_LANGUAGE, ORIGIN, REFERER].iter().any(|name| headers.contains_key(name))
}

/// Without the port, the brackets of an IPv6 address, and a last dot.
fn name_in(host: &str) -> String {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    name.unwrap_or_default().trim_end_matches('.').to_ascii_lowercase()
}

/// The machine's name, those on its lines in /etc/hosts, and the name in each domain of /etc/resolv.conf.
fn machine_names(own: &str, hosts: &str, resolver: &str) -> Vec<String> {
    fn words(line: &str) -> Vec<&str> {
        line.split('#').next().unwrap_or_default().split_whitespace().collect()
    }
    let mut names = vec![own.to_owned()];
    for line in hosts.lines().map(words).filter(|line| line.contains(&own)) {
        names.extend(line.into_iter().skip(1).map(str::to_owned));
    }
    for line in resolver.lines().map(words) {
        if let ["search" | "domain", domains @ ..] = &line[..] {
            names.extend(domains.iter().map(|domain| format!("{own}.{domain}")));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_has_its_name_in_its_domains() {
        let hosts =
            "127.0.0.1 localhost\n10.0.0.1 db1.example.com db1 # old.example.com\n0.0.0.0 ads.example.net\n";
        let names = machine_names("db1", hosts, "nameserver 10.0.0.2\nsearch a.example b.example\n");
        assert_eq!(names, ["db1", "db1.example.com", "db1", "db1.a.example", "db1.b.example"]);
    }

    #[test]
    fn programs_on_other_machines_may_come_by_any_name() {
        let is_refused = |header: (&str, &str), is_local| {
            let request =
                Request::get("/api/now").header(HOST, "db.example.com:9321").header(header.0, header.1);
            Hosts::default().refusal(&request.body(()).expect("it is one"), is_local).is_some()
        };
        assert!(!is_refused(("user-agent", "curl/8"), false) && is_refused(("user-agent", "curl/8"), true));
        assert!(is_refused(("accept-language", ""), false));
    }
}
