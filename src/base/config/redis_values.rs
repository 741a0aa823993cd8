//! Values in Redis and Valkey files that need more than parsing: file names, host names, and values that have
//! only a near equivalent here.

use super::param::Param;
use super::value::Kind;
use crate::keyevent::Classes;
use crate::resp::glob;
use crate::util::files::if_there;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Keys of the parameters that name a file which is read.
pub const FILES: [&str; 7] = [
    "aclfile",
    "tls_ca_cert_dir",
    "tls_ca_cert_file",
    "tls_cert_file",
    "tls_client_cert_file",
    "tls_client_key_file",
    "tls_key_file",
];

/// Redis's name of a parameter that Valkey calls otherwise.
pub fn redis_name(key: &str) -> &str {
    match key {
        "primaryauth" => "masterauth",
        "primaryuser" => "masteruser",
        "commandlog-execution-slower-than" => "slowlog-log-slower-than",
        "commandlog-slow-execution-max-len" => "slowlog-max-len",
        other => other,
    }
}

/// Where a file is. Redis works in its `dir`, so a relative name that leads nowhere from here is looked for there.
pub fn located(name: &Path, dir: &Path) -> PathBuf {
    let there = dir.join(name);
    if !name.exists() && there.exists() { there } else { name.to_owned() }
}

/// The files of an `include` line, in order. The last part of the name may have wildcards, which need match nothing.
pub fn included(name: &Path, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let has_wildcards = |path: &[u8]| path.iter().any(|byte| b"*?[".contains(byte));
    if !has_wildcards(name.as_os_str().as_bytes()) {
        return Ok(vec![located(name, dir)]);
    }
    let parent = Path::new(".").join(name.parent().unwrap_or(name));
    if has_wildcards(parent.as_os_str().as_bytes()) {
        return Err(io::Error::other("only the last part of the name may have wildcards"));
    }
    let entries = if_there(fs::read_dir(located(&parent, dir)))?.into_iter().flatten();
    let entries = entries.collect::<io::Result<Vec<_>>>()?;
    let pattern = name.file_name().unwrap_or_default().as_bytes();
    // As in a shell, a wildcard does not stand for the dot of a hidden file.
    let fits = |file: &[u8]| glob::matches(pattern, file, false) && (file[0] != b'.' || pattern[0] == b'.');
    let found = entries.iter().filter(|entry| fits(entry.file_name().as_bytes()));
    let mut found: Vec<_> = found.map(fs::DirEntry::path).collect();
    found.sort();
    Ok(found)
}

/// Converts a value to the form that the parameter takes here, with a warning if part of its meaning is lost.
pub fn adapted(param: &Param, text: &str) -> (String, Option<&'static str>) {
    let is = |word: &str| text.eq_ignore_ascii_case(word);
    match (param.key, param.kind) {
        ("bind", _) => (text.split_whitespace().map(address).collect::<Vec<_>>().join(" "), None),
        ("log_format", _) if is("legacy") => ("text".to_owned(), None),
        ("log_format", _) if is("logfmt") => ("text".to_owned(), Some("the log is text or JSON")),
        ("tcp_backlog", _) if is("0") => ("1".to_owned(), None),
        ("acllog_max_len" | "slowlog_max_len", Kind::Integer { max, .. })
            if text.parse().is_ok_and(|length: i64| length > max) =>
        {
            (max.to_string(), Some("fewer entries are kept: see CONFIG GET"))
        }
        ("notify_keyspace_events", _) if Classes::parse(text).is_none() => {
            // Classes of Redis 8: overwritten keys, changed types, arrays, and the fields of a value.
            let known = text.replace(['o', 'c', 'a', 'S', 'T', 'I', 'V'], "");
            (known, Some("the events of o, c, a, S, T, I and V are not published; the others are"))
        }
        _ => (text.to_owned(), None),
    }
}

/// A word of `bind`, with the IPv4 address in place of a name that `/etc/hosts` has. Other words stay as they are. DNS is not
/// asked: CONFIG REWRITE reads the file too, and must not wait for it.
fn address(word: &str) -> String {
    let host = word.trim_start_matches('-');
    if host.contains(['*', ':']) || host.parse::<IpAddr>().is_ok() {
        return word.to_owned();
    }
    let hosts = fs::read_to_string("/etc/hosts").unwrap_or_default() + "\n127.0.0.1 localhost";
    let found = hosts.lines().find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address: Ipv4Addr = words.next()?.parse().ok()?;
        words.any(|name| name.eq_ignore_ascii_case(host)).then_some(address)
    });
    found.map_or_else(|| word.to_owned(), |address| word.replace(host, &address.to_string()))
}
