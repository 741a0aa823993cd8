//! All copies must agree with the primary: replicas, backups, the archive, a Redis on either side, and a change capture.

use crate::machines::{archive_of, machine_of, order, tool};
use haypile_tests::args;
use haypile_tests::generator::short;
use haypile_tests::harness::{Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{contents, eventually};
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};
use tempfile::NamedTempFile;

/// By table and key: the value, and when it expires.
pub type Data = BTreeMap<(usize, Vec<u8>), (Vec<u8>, i64)>;

/// Without the keys that may expire between two looks.
pub fn lasting(server: &Server) -> Data {
    let mut all = contents(server);
    all.retain(|(_, key), _| !key.starts_with(b"brief"));
    all
}

pub fn difference(have: &Data, want: &Data) -> Option<String> {
    let key = want.keys().chain(have.keys()).find(|key| have.get(key) != want.get(key))?;
    let [have, want] = [have, want].map(|of| of.get(key).map(|(value, ends)| (short(value), *ends)));
    Some(format!("at {} of table {}: {have:?}, not {want:?}", key.1.escape_ascii(), key.0))
}

pub fn assert_same(what: &str, have: &Data, want: &Data) {
    if let Some(difference) = difference(have, want) {
        panic!("{what} differs\n{difference}");
    }
}

/// The command that reads all of a key of this type.
pub fn read_all(kind: &str, key: &[u8]) -> Vec<Vec<u8>> {
    match kind {
        "hash" => args!["HGETALL", key],
        "list" => args!["LRANGE", key, "0", "-1"],
        "set" => args!["SMEMBERS", key],
        "zset" => args!["ZRANGE", key, "0", "-1", "WITHSCORES"],
        "stream" => args!["XRANGE", key, "-", "+"],
        _ => args!["GET", key],
    }
}

/// As `lasting`, in a form that is the same for Redis and haypile.
fn as_clients_see_it(server: &Server) -> Data {
    let (mut client, mut all) = (server.client(), Data::new());
    for table in 0..16 {
        client.ask(&format!("SELECT {table}"));
        for key in client
            .ask("KEYS *")
            .items()
            .iter()
            .filter_map(Value::bytes)
            .filter(|key| !key.starts_with(b"brief"))
        {
            let kind = client.must(&args!["TYPE", key]).said();
            let value = client.must(&read_all(&kind, key));
            let score = |text: &Value| text.said().parse::<f64>().unwrap() + 0.0;
            let mut entries: Vec<String> = match kind.as_str() {
                "hash" => value.items().chunks(2).map(|pair| format!("{pair:?}")).collect(),
                "zset" => {
                    value.items().chunks(2).map(|pair| format!("{:?} {}", pair[0], score(&pair[1]))).collect()
                }
                "set" => value.items().iter().map(|member| format!("{member:?}")).collect(),
                _ => Vec::new(),
            };
            entries.sort();
            let text = match value.bytes() {
                // PFCOUNT keeps its result there.
                Some(bytes) if bytes.starts_with(b"HYLL") && bytes.len() > 16 => {
                    [&bytes[..8], &bytes[16..]].concat()
                }
                Some(bytes) => bytes.to_vec(),
                None if entries.is_empty() => format!("{value:?}").into(),
                None => entries.concat().into(),
            };
            all.insert(
                (table, key.into()),
                (text, client.must(&args!["PEXPIRETIME", key]).int().unwrap_or(0)),
            );
        }
    }
    all
}

/// For a copy of which one of the two is a Redis. Nobody may write meanwhile.
pub fn await_same(what: &str, copy: &Server, source: &Server) {
    let want = as_clients_see_it(source);
    let mut differs = None;
    for tries in 0..12 {
        sleep(Duration::from_millis(20 << tries));
        differs = difference(&as_clients_see_it(copy), &want);
        if differs.is_none() {
            return;
        }
    }
    panic!("{what} differs\n{}", differs.unwrap());
}

fn restored(from: &dyn AsRef<OsStr>, more: &[&dyn AsRef<OsStr>], like: &Server) -> Data {
    let dir = tempfile::tempdir().unwrap();
    tool(&[&[&"restore" as &dyn AsRef<OsStr>, from, &dir.path()], more].concat());
    let mut options = Options::shards(like.options.shards);
    options.extra =
        like.options.extra.iter().filter(|flag| flag.starts_with("--default-slot-num")).cloned().collect();
    lasting(&Server::start_on(dir.path(), options))
}

pub fn check_backup(primary: &Server) {
    // The archive makes backups too.
    eventually("no backup is under way", || primary.client().info("rdb_bgsave_in_progress") == 0);
    let backup = tool(&[&"backup", &"-p", &primary.port().to_string()]);
    assert_same("a restored backup", &restored(&backup.trim_end(), &[], primary), &lasting(primary));
}

fn seconds_at(node: &Server) -> u64 {
    node.client().ask("TIME").items()[0].said().parse().unwrap()
}

/// A moment to which the archive must be able to restore, with the data then.
pub struct Moment(u64, Data);

impl Moment {
    /// Nobody may write meanwhile.
    pub fn now(primary: &Server) -> Moment {
        await_archive(primary);
        let second = seconds_at(primary) + 1;
        eventually("the clock goes on", || seconds_at(primary) > second);
        Moment(second, lasting(primary))
    }

    pub fn is_archived(&self, primary: &Server) -> bool {
        primary.client().info("archive_until") >= self.0
    }
}

/// Until the archive can restore the present.
fn await_archive(primary: &Server) {
    let now = seconds_at(primary);
    // After the clock was set back, it reaches into the future until it has a new base.
    let reaches_now = || (now + 1..=seconds_at(primary)).contains(&primary.client().info("archive_until"));
    // It reaches to its last base also while it waits for another, and a stop does not wait for that.
    let markers =
        ["base-wanted", "base-wanted.begun"].map(|name| primary.data_dir().join("archive").join(name));
    let has_caught_up = || reaches_now() && !markers.iter().any(|marker| marker.exists());
    if !(0..300).any(|_| {
        has_caught_up() || {
            sleep(Duration::from_millis(500));
            false
        }
    }) {
        let said = primary.client().ask("INFO persistence").said();
        panic!(
            "the archive does not catch up\n{:?}",
            said.lines().find(|line| line.starts_with("archive_last_error"))
        );
    }
}

/// Stops the primary. Its archive must catch up, and also get what is written just before the stop, whatever
/// the node is doing then.
pub fn check_archive(primary: &mut Server, moment: Option<Moment>) {
    let archive = archive_of(primary);
    await_archive(primary);
    primary.client().ask("SET last write");
    let want = lasting(primary);
    if rand::random_bool(0.7) {
        order(&format!("await {} 1500", machine_of(primary)));
    }
    primary.terminate();
    assert_same("the end of the archive", &restored(&archive, &[], primary), &want);
    if let Some(Moment(second, want)) = moment {
        let time = humantime::format_rfc3339(UNIX_EPOCH + Duration::from_secs(second)).to_string();
        assert_same("a moment of the archive", &restored(&archive, &[&"--at", &time], primary), &want);
    }
}

/// `haypile binlog --follow`.
pub struct Capture {
    child: Child,
    lines: NamedTempFile,
    /// How many copies had begun at the last `check_values`.
    copies: usize,
}

fn key_of(line: &Json) -> (usize, u64, Vec<u8>) {
    let from_hex = |hex: &str| {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    };
    let key = line["key"]
        .as_str()
        .map_or_else(|| line["key_hex"].as_str().map(from_hex).unwrap_or_default(), Vec::from);
    (line["table"].as_u64().unwrap_or(0) as usize, line["slot"].as_u64().unwrap_or(0), key)
}

impl Capture {
    /// `flags` choose what it prints.
    pub fn start(primary: &Server, flags: &str) -> Capture {
        let (lines, mut command) = (NamedTempFile::new().unwrap(), Command::new(haypile_binary()));
        command
            .args(["binlog", "--follow", &primary.address().to_string(), "--snapshot"])
            .args(flags.split(' '));
        let log = File::options().append(true).open(primary.log_path()).unwrap();
        Capture {
            child: command.stdout(lines.reopen().unwrap()).stderr(log).spawn().unwrap(),
            lines,
            copies: 0,
        }
    }

    /// The keys that exist according to the lines so far, with their slots and expiry times.
    fn keys(&self) -> BTreeMap<(usize, u64, Vec<u8>), i64> {
        let mut keys = BTreeMap::new();
        let text = std::fs::read_to_string(self.lines.path()).unwrap();
        for line in text.lines().filter_map(|line| serde_json::from_str::<Json>(line).ok()) {
            for change in line["operations"].as_array().map_or(std::slice::from_ref(&line), Vec::as_slice) {
                let (key, ranges) = (key_of(change), change["slots"].as_array().cloned().unwrap_or_default());
                let has = |slot: u64| {
                    ranges.iter().any(|range| (range[0].as_u64()..=range[1].as_u64()).contains(&Some(slot)))
                };
                match change["op"].as_str().or(change["copy"].as_str()).unwrap() {
                    "put" | "row" => drop(keys.insert(key, change["expire_ms"].as_i64().unwrap_or(-1))),
                    "delete" => drop(keys.remove(&key)),
                    "begin" => keys.retain(|(table, slot, _), _| (*table, *slot) != (key.0, key.1)),
                    "flush" => keys.retain(|(table, slot, _), _| *table != key.0 || !has(*slot)),
                    "swap_tables" => {
                        let [a, b] = ["a", "b"].map(|table| change[table].as_u64().unwrap() as usize);
                        let swapped = |table, slot| {
                            if has(slot) && [a, b].contains(&table) { a + b - table } else { table }
                        };
                        keys = keys
                            .into_iter()
                            .map(|((table, slot, key), ends)| ((swapped(table, slot), slot, key), ends))
                            .collect();
                    }
                    _ => {}
                }
            }
        }
        keys
    }

    /// Nobody may write meanwhile.
    pub fn check(&self, primary: &Server) {
        let want: BTreeSet<_> = lasting(primary).into_iter().map(|(key, (_, ends))| (key, ends)).collect();
        let (mut differs, now) = (None, seconds_at(primary) as i64 * 1000 + 1000);
        for tries in 0..11 {
            sleep(Duration::from_millis(40 << tries));
            let have = self
                .keys()
                .into_iter()
                .filter(|((_, _, key), ends)| !key.starts_with(b"brief") && !(0..now).contains(ends));
            let have: BTreeSet<_> = have.map(|((table, _, key), ends)| ((table, key), ends)).collect();
            differs = have.symmetric_difference(&want).next().map(|((table, key), _)| (*table, short(key)));
            if differs.is_none() {
                return;
            }
        }
        panic!("the change capture differs\nat {differs:?}");
    }

    /// The log has every value that a string or an element has had. These begin with `<`, and have equal lengths.
    pub fn check_values(&mut self, mut missing: Vec<String>) {
        let hex = |value: &str| value.bytes().map(|byte| format!("{byte:02x}")).collect::<String>();
        let Some(len) = missing.first().map(String::len) else { return };
        for tries in 0..11 {
            let text = std::fs::read_to_string(self.lines.path()).unwrap();
            // It has fallen behind the log, and says so.
            let copies = text.matches(r#""copy":"begin""#).count();
            if copies > std::mem::replace(&mut self.copies, copies) {
                return;
            }
            let words = |start: &str, len: usize| {
                text.match_indices(start).filter_map(|(at, _)| text.get(at..at + len)).collect()
            };
            let [plain, in_hex]: [BTreeSet<&str>; 2] = [words("<", len), words("3c", 2 * len)];
            missing.retain(|value| !plain.contains(value.as_str()) && !in_hex.contains(hex(value).as_str()));
            if missing.is_empty() {
                return;
            }
            sleep(Duration::from_millis(40 << tries));
        }
        panic!("the change capture lacks a value\n{}", missing[0]);
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let _may_have_ended = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Stops all nodes, and has `haypile check` read their directories.
pub fn stop_and_check<'n>(nodes: impl Iterator<Item = &'n mut Server>) {
    for node in nodes {
        if node.alive() {
            node.terminate();
        }
        tool(&[&"check", &node.data_dir()]);
    }
}
