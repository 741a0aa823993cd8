//! Reads and rewrites configuration files written for Redis (`key value`) and Pika (`key : value`).
//!
//! Lines that have a meaning here are applied. The rest are collected, with a warning where ignoring them
//! silently would be dangerous. The meanings of the keys come from redis.conf of Redis 7.0 to 8.8,
//! valkey.conf of Valkey 9, and pika.conf of Pika 3.4 to 4.0.

use super::file::{self, Format, Ignored, LineError};
use super::param::{PARAMS, Param};
use super::value::Kind;
use super::{Config, inert, redis_values};
use crate::util::secret::Hashed;
use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A line with a key: the key in lower case, and its values joined by blanks. Comments, and values that have no
/// meaning here, may be in any encoding.
struct Line {
    number: usize,
    key: String,
    value: Vec<u8>,
    /// The file and line number, if the line is from an included file. `number` is then that of the `include`
    /// line.
    origin: String,
}

impl Line {
    fn wrong(&self, why: String) -> LineError {
        LineError { line: self.number, why: format!("{}{}: {why}", self.origin, self.key) }
    }

    /// The value as it is assigned.
    fn text(&self, format: Format) -> Result<String, String> {
        let text = str::from_utf8(&self.value).map_err(|_| "the value is not UTF-8 text".to_owned())?;
        Ok(if format == Format::Pika { as_pika_reads(&self.key, text.trim()) } else { text.to_owned() })
    }
}

/// Converts a value as Pika would read it: `M` is 2^20, a number ends where its digits do, and spaces in a
/// password are ignored. Spaces are kept in other values, where they separate words or are part of a file
/// name.
fn as_pika_reads(key: &str, text: &str) -> String {
    let param = Param::by_wire_name(key).map(|(param, _)| param);
    let is_size = param.map_or(key == RESPONSE_SIZE, |param| matches!(param.kind, Kind::Bytes { .. }));
    let is_number = is_size || param.is_some_and(|param| matches!(param.kind, Kind::Integer { .. }));
    let text = if is_number { text.split('#').next().unwrap_or_default().trim() } else { text };
    if is_size && text.ends_with(['k', 'K', 'm', 'M', 'g', 'G']) {
        return format!("{text}b");
    }
    if param.is_some_and(Param::is_secret) { text.replace(' ', "") } else { text.to_owned() }
}

fn parse_line(line: &[u8], number: usize, format: Format) -> Result<Option<Line>, LineError> {
    let line = file::without_mark(line).trim_ascii();
    if line.is_empty() || line.starts_with(b"#") {
        return Ok(None);
    }
    let wrong = |why: &str| LineError { line: number, why: why.to_owned() };
    let (key, value) = if format == Format::Pika {
        let colon = line.iter().position(|byte| *byte == b':');
        let (key, value) = line.split_at(colon.ok_or_else(|| wrong("expected `key : value`"))?);
        (key.to_vec(), value[1..].trim_ascii().to_vec())
    } else {
        let words = words(line).ok_or_else(|| wrong("unbalanced quotes"))?;
        let [key, values @ ..] = words.as_slice() else { return Ok(None) };
        check_count(&String::from_utf8_lossy(key), values).map_err(|why| wrong(&why))?;
        // Behind a user's name, a word in quotes may be a password with blanks, or no text at all.
        let is_password =
            |at, word: &[u8]| at > 0 && key.eq_ignore_ascii_case(USER.as_bytes()) && word.starts_with(b">");
        let values = values.iter().enumerate().map(|(at, word)| match is_password(at, word) {
            true => format!("#{}", Hashed::of(&word[1..])).into_bytes(),
            false => word.clone(),
        });
        (key.clone(), values.collect::<Vec<_>>().join(&b' '))
    };
    let key = String::from_utf8_lossy(&key).trim().to_ascii_lowercase();
    Ok(Some(Line { number, key: redis_values::redis_name(&key).to_owned(), value, origin: String::new() }))
}

/// The keys of the parameters whose value may be several words without quotes.
const LISTS: [&str; 10] = [
    "admin_hosts",
    "bind",
    "client_limits",
    "client_output_buffer_limit",
    "cluster_backup_skip_tables",
    "data_dirs",
    "pin_cpus",
    "tls_protocols",
    "userblacklist",
    REPLICAOF,
];

/// As in Redis, `#` begins a comment only at the start of a line. So `requirepass tea # ours` must not set a password.
fn check_count(key: &str, values: &[Vec<u8>]) -> Result<(), String> {
    let key = key.to_ascii_lowercase();
    let param = Param::by_wire_name(redis_values::redis_name(&key)).map(|(param, _)| param.key);
    let has_comment = values.iter().skip(1).any(|word| word.starts_with(b"#"));
    let is_wrong = match param {
        // A user's rules may have hashes of passwords, which begin with `#`.
        Some(USERS) => false,
        Some(list) if LISTS.contains(&list) => has_comment,
        Some(_) => values.len() != 1,
        None => key == INCLUDE && values.len() != 1,
    };
    let hint = if has_comment {
        "a comment needs a line of its own"
    } else {
        "it takes one, in quotes if it has blanks"
    };
    if is_wrong { Err(format!("{key}: wrong number of arguments: {hint}")) } else { Ok(()) }
}

const INCLUDE: &str = "include";
/// The most files that may be included in total. This stops a file that includes itself.
const INCLUDED_MAX: usize = 200;

/// The lines of a text, with those of included files in place of the lines that name them. `dir`: the value of the last
/// such line. `files`: how many have been included.
fn lines(text: &[u8], format: Format, dir: &mut PathBuf, files: &mut usize) -> Result<Vec<Line>, LineError> {
    let mut all = Vec::new();
    for (at, line) in text.split(|byte| *byte == b'\n').enumerate() {
        let Some(line) = parse_line(line, at + 1, format)? else { continue };
        if line.key == "dir" {
            *dir = line.text(format).map_err(|why| line.wrong(why))?.into();
        }
        if line.key != INCLUDE {
            all.push(line);
            continue;
        }
        let name = line.text(format).map_err(|why| line.wrong(why))?;
        let paths = redis_values::included(Path::new(&name), dir);
        for path in paths.map_err(|error| line.wrong(format!("{name}: {error}")))? {
            *files += 1;
            if *files > INCLUDED_MAX {
                return Err(line.wrong(format!("more than {INCLUDED_MAX} files: does one include itself?")));
            }
            let text = fs::read(&path).map_err(|error| line.wrong(format!("{}: {error}", path.display())))?;
            let place = |number| format!("{}, line {number}: ", path.display());
            let inner =
                lines(&file::with_line_feeds(&text), format, dir, files).map_err(|wrong| {
                    match *files > INCLUDED_MAX {
                        true => LineError { line: line.number, ..wrong },
                        false => line.wrong(place(wrong.line) + &wrong.why),
                    }
                })?;
            let placed = |of: Line| Line { number: line.number, origin: place(of.number) + &of.origin, ..of };
            all.extend(inner.into_iter().map(placed));
        }
    }
    Ok(all)
}

/// Splits a line as Redis does: blanks between words, `"..."` with backslash escapes, `'...'` with `\'` only.
/// None if a quote is not closed, or is closed inside a word.
fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let mut word = Vec::new();
        let mut bytes = rest.iter().copied().enumerate().peekable();
        let mut quote = None;
        let mut end = rest.len();
        while let Some((at, byte)) = bytes.next() {
            match (quote, byte) {
                (None, b' ' | b'\t') => {
                    end = at;
                    break;
                }
                (None, b'"' | b'\'') => quote = Some(byte),
                (Some(open), _) if byte == open => {
                    if bytes.peek().is_some_and(|(_, next)| !next.is_ascii_whitespace()) {
                        return None;
                    }
                    quote = None;
                    end = at + 1;
                    break;
                }
                (Some(b'"'), b'\\') => word.push(escaped(&mut bytes)?),
                (Some(b'\''), b'\\') if bytes.peek().is_some_and(|(_, next)| *next == b'\'') => {
                    bytes.next();
                    word.push(b'\'');
                }
                _ => word.push(byte),
            }
        }
        if quote.is_some() {
            return None;
        }
        words.push(word);
        rest = rest[end..].trim_ascii_start();
    }
    Some(words)
}

fn escaped(bytes: &mut impl Iterator<Item = (usize, u8)>) -> Option<u8> {
    Some(match bytes.next()?.1 {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        b'x' => {
            let (high, low) = (char::from(bytes.next()?.1), char::from(bytes.next()?.1));
            (high.to_digit(16)? * 16 + low.to_digit(16)?) as u8
        }
        other => other,
    })
}

/// What a Redis or Pika key means here, if it is not simply the name of a parameter.
enum Meaning {
    /// It has no effect, and ignoring it is harmless.
    Nothing,
    /// It is not supported. A warning is given unless the value is one of `unless`.
    Missing { unless: &'static [&'static str], why: &'static str },
    /// It is another form of one of this server's parameters.
    Takes(fn(&mut Config, &str) -> Result<(), String>),
}

const fn missing(why: &'static str) -> Meaning {
    Meaning::Missing { unless: &[""], why }
}

const COMMANDS_OPEN: &str = "not supported in this version: the commands stay open under their own names";
const EARLIER: &str = "as in Pika, the first line with this key counts";

#[rustfmt::skip]
static MEANINGS: &[(&str, Meaning)] = &[
    ("rename-command", missing(COMMANDS_OPEN)),
    (USER, Meaning::Takes(user)),
    ("replicaof", Meaning::Takes(replicaof)),
    ("slaveof", Meaning::Takes(replicaof)),
    // In Pika this limits the replicas of a slot. `consensus-level` says how many are waited for.
    ("replication-num", Meaning::Nothing),
    ("cluster-enabled", Meaning::Missing { unless: &["no"], why: "for cluster clients use `cluster-clients yes`" }),
    // Slots can always be moved.
    ("slotmigrate", Meaning::Nothing),
    // In a Redis file this is the size of a buffer in memory, not of a log on disk.
    ("repl-backlog-size", Meaning::Nothing),
    ("loadmodule", missing("modules are not supported: their commands will be unknown")),
    ("rocksdb-ttl-second", Meaning::Nothing),
    // In Pika this is the number of network threads (1 by default), not of the CPUs to use.
    ("thread-num", Meaning::Nothing),
    ("maxmemory", Meaning::Takes(maxmemory)),
    ("loglevel", Meaning::Takes(loglevel)),
    ("expire-logs-days", Meaning::Takes(expire_logs_days)),
    ("expire-logs-nums", Meaning::Takes(expire_logs_nums)),
    (RESPONSE_SIZE, Meaning::Takes(max_client_response_size)),
];

/// This key may appear on several lines.
const USER: &str = "user";

fn user(config: &mut Config, text: &str) -> Result<(), String> {
    config.users.add(text);
    Ok(())
}

const RESPONSE_SIZE: &str = "max-client-response-size";

fn assign(config: &mut Config, key: &str, text: &str) -> Result<(), String> {
    Param::by_key(key).expect("a key of ours").assign(config, text)
}

/// In Redis, 0 means no limit. Here it selects the default, a quarter of the memory.
fn maxmemory(config: &mut Config, text: &str) -> Result<(), String> {
    assign(config, "memory_budget", text)
}

fn loglevel(config: &mut Config, text: &str) -> Result<(), String> {
    let level = match text.to_ascii_lowercase().as_str() {
        "info" => "notice",
        "error" | "fatal" | "nothing" => "warning",
        _ => text,
    };
    assign(config, "loglevel", level)
}

fn expire_logs_days(config: &mut Config, text: &str) -> Result<(), String> {
    let days = Kind::Integer { min: 0, max: 40_000 }.number(text)?;
    assign(config, "binlog_retention_hours", &(days * 24).to_string())
}

/// A blank stands between host and port in Redis's files, a colon in Pika's.
fn replicaof(config: &mut Config, text: &str) -> Result<(), String> {
    let spaced = match text.rsplit_once(':') {
        _ if text.eq_ignore_ascii_case("no one") => String::new(),
        Some((host, port)) if !text.contains(' ') => format!("{host} {port}"),
        _ => text.to_owned(),
    };
    assign(config, "replicaof", &spaced)
}

/// In Pika this is a number of files, and the line may come before or after that with their size. `apply`
/// converts it at the end.
fn expire_logs_nums(_: &mut Config, text: &str) -> Result<(), String> {
    Kind::Integer { min: 0, max: i64::from(u32::MAX) }.number(text).map(drop)
}

fn max_client_response_size(config: &mut Config, text: &str) -> Result<(), String> {
    assign(config, "client_output_buffer_limit", &format!("normal {text} 0 0"))
}

fn meaning(key: &str) -> Option<&'static Meaning> {
    static TLS: Meaning = Meaning::Missing {
        unless: &["", "0", "no", "off"],
        why: "not supported in this version: see `tls-port` and the parameters beside it",
    };
    if key.starts_with("tls-") && Param::by_wire_name(key).is_none() {
        return Some(&TLS);
    }
    MEANINGS.iter().find(|(name, _)| *name == key).map(|(_, meaning)| meaning)
}

/// Assigns the value of a line. Returns a warning if part of its meaning is lost.
fn take(config: &mut Config, param: &Param, text: &str, dir: &Path) -> Result<Option<&'static str>, String> {
    if redis_values::FILES.contains(&param.key) && !text.is_empty() {
        return param
            .assign(config, &redis_values::located(Path::new(text), dir).to_string_lossy())
            .map(|()| None);
    }
    let (text, lost) = redis_values::adapted(param, text);
    param.assign(config, &text).map(|()| lost)
}

pub(super) fn apply(text: &[u8], format: Format, config: &mut Config) -> Result<Vec<Ignored>, LineError> {
    let (mut ignored, mut seen) = (Vec::new(), HashSet::new());
    config.protected_mode = format == Format::Redis;
    let (mut log_files, mut binds) = (None, false);
    let (mut interface, mut userpass) = (None, None);
    let mut dir = PathBuf::new();
    for line in lines(text, format, &mut dir, &mut 0)? {
        let wrong = |why: String| line.wrong(why);
        let ignore = |danger| Ignored { line: line.number, key: line.key.clone(), danger };
        let meaning = (meaning(&line.key), Param::by_wire_name(&line.key));
        let applies = matches!(meaning, (Some(Meaning::Takes(_)), _) | (None, Some(_)));
        if format == Format::Pika && applies && line.key != USER && !seen.insert(line.key.clone()) {
            ignored.push(ignore(Some(EARLIER)));
            continue;
        }
        binds |= line.key == "bind";
        if line.key == "expire-logs-nums" {
            log_files = Some((line.number, line.text(format).map_err(wrong)?));
        }
        if line.key == "network-interface" && !line.value.is_empty() {
            interface = Some(line.number);
        }
        if line.key == "userpass" {
            userpass = Some(ignore(None));
        }
        match meaning {
            (Some(Meaning::Takes(take)), _) => {
                line.text(format).and_then(|text| take(config, &text)).map_err(wrong)?;
            }
            (Some(Meaning::Nothing), _) => ignored.push(ignore(None)),
            (None, None) => ignored.push(ignore(inert::contradicted(&line.key, &line.value))),
            (Some(Meaning::Missing { unless, why }), _) => {
                let harmless = unless.iter().any(|value| line.value.eq_ignore_ascii_case(value.as_bytes()));
                ignored.push(ignore((!harmless).then_some(*why)));
            }
            (None, Some((param, _))) => {
                let lost =
                    line.text(format).and_then(|text| take(config, param, &text, &dir)).map_err(wrong)?;
                ignored.extend(lost.map(|why| ignore(Some(why))));
            }
        }
    }
    let everywhere = match format {
        // Must not become reachable from networks that the file keeps out.
        Format::Pika => interface.is_none().then_some("*"),
        _ => Some("* -::*"),
    };
    if !binds && let Some(addresses) = everywhere {
        assign(config, "bind", addresses).expect("it is an address");
    }
    if !binds && let Some(line) = ignored.iter_mut().find(|line| Some(line.line) == interface) {
        line.danger = Some("not supported: only 127.0.0.1 listens; give the interface's address to `bind`");
    }
    let danger = match (config.requirepass.is_set(), config.userpass.is_set()) {
        (true, false) => Some("not supported: clients have to send the password of requirepass"),
        (false, true) => Some("without requirepass, every client may run every command"),
        _ => None,
    };
    ignored.extend(userpass.filter(|_| danger.is_some()).map(|line| Ignored { danger, ..line }));
    if let Some((line, files)) = log_files {
        let files: u64 = files.parse().expect("checked when the line was read");
        let bytes = files.saturating_mul(config.binlog_segment_bytes).min(i64::MAX as u64);
        assign(config, "binlog_retention_bytes", &bytes.to_string())
            .map_err(|why| LineError { line, why })?;
    }
    Ok(ignored)
}

/// The text with the values that CONFIG SET has changed since; everything else stays as it was.
pub(super) fn rewrite(text: &[u8], format: Format, before: &Config, now: &Config) -> Result<Vec<u8>, String> {
    let changed = |param: &Param| param.is_rewritten(before, now);
    let mut written = HashSet::new();
    let mut out = Vec::with_capacity(text.len());
    for (at, line) in text.split_inclusive(|byte| *byte == b'\n').enumerate() {
        let parsed = parse_line(line, at + 1, format).expect("the text was read before");
        let param = parsed.and_then(|line| Param::by_wire_name(&line.key));
        match param.filter(|(param, _)| changed(param)) {
            None => out.extend_from_slice(line),
            // Redis would not start with an empty one.
            Some((param, _)) if [REPLICAOF, USERS].contains(&param.key) && param.show(now).is_empty() => {
                written.insert(param.key);
            }
            // One line for a parameter is enough, so the others go.
            Some((param, name)) if written.insert(param.key) => {
                out.extend_from_slice(line_for(param, name, format, now)?.as_bytes());
                out.push(b'\n');
            }
            Some(_) => {}
        }
    }
    let absent = PARAMS.iter().filter(|param| changed(param) && !written.contains(param.key));
    let line = |param| line_for(param, name_in(param, format), format, now);
    let absent: Vec<String> = absent.map(line).collect::<Result<_, _>>()?;
    file::append(&mut out, absent.into_iter());
    check_included(&out, format, now, changed)?;
    Ok(out)
}

/// Included files are not rewritten, so they must not undo at the next start what has been changed.
fn check_included(
    text: &[u8],
    format: Format,
    now: &Config,
    changed: impl Fn(&Param) -> bool,
) -> Result<(), String> {
    let all = lines(text, format, &mut PathBuf::new(), &mut 0).map_err(|wrong| wrong.why)?;
    let included = all.iter().filter(|line| !line.origin.is_empty());
    let mut next = Config::default();
    apply(text, format, &mut next).map_err(|wrong| wrong.why)?;
    for line in included {
        if Param::by_wire_name(&line.key)
            .is_some_and(|(param, _)| changed(param) && param.show(&next) != param.show(now))
        {
            return Err(line.wrong("an included file is not rewritten".to_owned()).why);
        }
    }
    Ok(())
}

/// Keys of the parameters that REPLICAOF and ACL SETUSER change.
const REPLICAOF: &str = "replicaof";
const USERS: &str = "users";

/// Pika knows `slave-priority` and not `replica-priority`.
fn name_in(param: &Param, format: Format) -> &'static str {
    let names = param.wire_names();
    let pikas = names.iter().find(|name| format == Format::Pika && name.starts_with("slave"));
    pikas.unwrap_or(&names[0])
}

fn line_for(param: &Param, name: &str, format: Format, config: &Config) -> Result<String, String> {
    let value = param.show(config);
    if param.key == USERS {
        // Patterns may contain quotes. Bare ones would be read as the ends of a text.
        let word = |word: &str| if word.contains(['"', '\'']) { quoted(word) } else { word.to_owned() };
        let user = |user: &str| match format {
            Format::Pika => format!(": {user}"),
            _ => user.split(' ').map(word).collect::<Vec<_>>().join(" "),
        };
        let lines = config.users.iter().map(|line| format!("{USER} {}", user(line)));
        return Ok(lines.collect::<Vec<_>>().join("\n"));
    }
    if format == Format::Pika {
        // Without quotes, such a value would be read back as another one, or as further lines.
        if value.trim() != value || value.contains(['\n', '\r']) || as_pika_reads(name, &value) != value {
            return Err(format!("{name}: Pika's format cannot hold this value"));
        }
        return Ok(match param.key {
            REPLICAOF => format!("slaveof : {}", value.replace(' ', ":")),
            _ => format!("{name} : {value}"),
        });
    }
    let plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\'' | b'\\' | b'#');
    // Several words, as Redis reads them too: the limits of all classes, a host and its port.
    let list = param.key == "client_output_buffer_limit"
        || param.key == REPLICAOF && value.split(' ').all(|word| word.bytes().all(plain));
    if list || (!value.is_empty() && value.bytes().all(plain)) {
        return Ok(format!("{name} {value}"));
    }
    Ok(format!("{name} {}", quoted(&value)))
}

/// A word that is read back as this text, whatever it contains.
fn quoted(text: &str) -> String {
    let mut quoted = String::from("\"");
    for char in text.chars() {
        match char {
            '"' | '\\' => quoted.extend(['\\', char]),
            control if control.is_ascii_control() => quoted.push_str(&format!("\\x{:02x}", control as u8)),
            other => quoted.push(other),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::apply_file;
    use crate::util::damage::damaged;
    use proptest::prelude::*;

    #[test]
    fn words_are_split_as_redis_does() {
        for (line, expect) in [
            ("bind 127.0.0.1  ::1", Some(vec!["bind", "127.0.0.1", "::1"])),
            (r#"requirepass "a \"b\" \x41\n""#, Some(vec!["requirepass", "a \"b\" A\n"])),
            (r"requirepass 'it\'s \n'", Some(vec!["requirepass", r"it's \n"])),
            (r#"save """#, Some(vec!["save", ""])),
            (r#"save "" "#, Some(vec!["save", ""])),
            (r#"a b"c d""#, Some(vec!["a", "bc d"])),
            (r#"a "b"#, None),
            (r#"a "b"c"#, None),
            ("a 'b", None),
        ] {
            let expect = expect
                .map(|words| words.into_iter().map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>());
            assert_eq!(words(line.as_bytes()), expect, "{line}");
        }
    }

    proptest! {
        #[test]
        fn quoted_values_are_read_back(password in "\\PC{0,20}|[ -~\\n\\t]{0,20}") {
            let mut config = Config { protected_mode: true, ..Config::default() };
            assign(&mut config, "requirepass", &password).unwrap();
            let line = line_for(Param::by_key("requirepass").unwrap(), "requirepass", Format::Redis, &config).unwrap();
            let mut again = Config::default();
            apply(format!("bind 127.0.0.1\n{line}").as_bytes(), Format::Redis, &mut again).unwrap();
            prop_assert_eq!(again, config);
        }

        #[test]
        fn no_text_panics(text in "(\\PC{0,30}\n){0,4}", bytes: Vec<u8>) {
            for format in [Format::Redis, Format::Pika, Format::Toml] {
                let _ = apply_file(text.as_bytes(), format, &mut Config::default());
                let _ = apply_file(&bytes, format, &mut Config::default());
            }
        }
    }

    #[test]
    fn no_damaged_file_does_harm() {
        let valid = [
            "port = 7000\nbind = \"127.0.0.1\"\ntimeout_s = 3 # why\nusers = [\"ann on >x ~* +@all\"]\n",
            "port 6380\nsave 900 1\nclient-output-buffer-limit pubsub 32mb 8mb 60\nuser ann on >x\nrequirepass \"a\\x41\"\n",
            "port : 9221\nthread-num : 4\ndb-path : ./db/\nexpire-logs-nums : 10\nmaxmemory : 10G\n",
        ];
        damaged(&valid.map(|text| text.as_bytes().to_vec()), |text| {
            for format in [Format::Redis, Format::Pika, Format::Toml] {
                let mut config = Config::default();
                if apply_file(text, format, &mut config).is_ok() && format != Format::Toml {
                    let _either = rewrite(text, format, &Config::default(), &config);
                }
            }
        });
    }
}
