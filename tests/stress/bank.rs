//! Money moves between accounts on different nodes. Each read must see the same sum, whatever fails, and the history
//! must be strictly serializable.
//!
//! An account is a list of entries: the new balance, the amount and the number of the transfer. So the lists say in the
//! end which transfers have happened, and in which order.

use crate::history::History;
use crate::route::{Command, Connection, Route, SLOTS, call};
use haypile_tests::args;
use haypile_tests::harness::Value;
use rand::seq::index::sample;
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// One in each slot.
const ACCOUNTS: usize = SLOTS as usize;
const OPENING_BALANCE: i64 = 1_000;

/// Its keys are only for the choice of nodes.
const TRANSFER: &str = "for at, amount in ipairs({-ARGV[3], ARGV[3] + 0}) do \
    local balance = redis.call('lindex', ARGV[at], -1):match('%S+') \
    redis.call('rpush', ARGV[at], string.format('%d %d %s', balance + amount, amount, ARGV[4])) end return 1";

#[derive(Clone, Debug)]
enum Kind {
    /// With its number. `None`: it is unknown whether it has happened.
    Transfer(u64, Option<bool>),
    /// The last entry of each account.
    Read(Vec<String>),
}

#[derive(Clone, Debug)]
struct Operation {
    sent: Instant,
    ended: Instant,
    kind: Kind,
}

#[derive(Default)]
pub struct Bank {
    transfers: AtomicU64,
    /// Those that were acknowledged.
    pub done: AtomicU64,
    operations: Mutex<Vec<Operation>>,
}

fn name(account: usize) -> String {
    let mut names = (0..).map(|number| format!("account{number}"));
    names.find(|name| crc32fast::hash(name.as_bytes()) as usize % ACCOUNTS == account).unwrap()
}

fn field(entry: &str, at: usize) -> i64 {
    entry.split(' ').nth(at).and_then(|word| word.parse().ok()).unwrap_or_else(|| panic!("no entry\n{entry}"))
}

/// For `Clients::fill`, which may repeat them.
pub fn opening() -> impl Iterator<Item = Command> {
    let entry = format!("{OPENING_BALANCE} 0 0");
    (0..ACCOUNTS).flat_map(move |at| [args!["RPUSH", name(at), entry], args!["LTRIM", name(at), "0", "0"]])
}

fn last_entries(accounts: impl Iterator<Item = usize>) -> impl Iterator<Item = Command> {
    accounts.map(|account| args!["LINDEX", name(account), "-1"])
}

fn read_all() -> Vec<Command> {
    [args!["MULTI"]].into_iter().chain(last_entries(0..ACCOUNTS)).chain([args!["EXEC"]]).collect()
}

fn summing_right(last_entries: &[Value], what: &str) -> io::Result<Vec<String>> {
    let entries: Vec<String> = last_entries.iter().map(Value::said).collect();
    let is_right = !last_entries.iter().any(Value::is_nil)
        && entries.iter().map(|entry| field(entry, 0)).sum::<i64>() == OPENING_BALANCE * ACCOUNTS as i64;
    match is_right {
        true => Ok(entries),
        false => Err(io::Error::new(ErrorKind::InvalidData, format!("{what} sums wrong\n{entries:?}"))),
    }
}

/// A standby may be behind, refuse, or have no keys before its first copy. But it shows no part of a transfer.
pub fn read_at_standby(connection: &mut Connection) -> io::Result<()> {
    let replies = connection.call_replica(&read_all());
    let entries = replies.last().map_or(&[][..], Value::items);
    let is_empty = connection.route.may_lack_first_copy && entries.iter().all(Value::is_nil);
    if is_empty || entries.is_empty() || connection.judge(entries).is_err() {
        return Ok(());
    }
    summing_right(entries, "a read at a standby").map(drop)
}

pub fn check_sum(route: &Route) -> Result<(), String> {
    let replies = call(route, 0, &read_all())?;
    let entries = replies[ACCOUNTS + 1].items();
    match entries.iter().map(Value::error_text).find(|error| !error.is_empty()) {
        Some(error) => Err(error),
        None => summing_right(entries, "a read").map(drop).map_err(|error| error.to_string()),
    }
}

impl Bank {
    /// One read or transfer.
    pub fn work(&self, connection: &mut Connection) -> io::Result<()> {
        let pair = sample(&mut rand::rng(), ACCOUNTS, 2).into_vec();
        let is_wide = rand::random_bool(0.3);
        let named: Vec<String> = if is_wide {
            (0..ACCOUNTS).map(name).collect()
        } else {
            pair.iter().copied().map(name).collect()
        };
        let (amount, number) = (rand::random_range(1..100), 1 + self.transfers.fetch_add(1, Relaxed));
        let (sent, mut commands) = (Instant::now(), Vec::new());
        match rand::random_range(0..3) {
            0 => return self.read(connection),
            1 => {
                let declared = &named[..if is_wide { ACCOUNTS } else { rand::random_range(0..=2) }];
                let mut script = args!["EVAL", TRANSFER, declared.len().to_string()];
                script.extend(declared.iter().map(|key| key.as_bytes().to_vec()));
                script.extend(args![name(pair[0]), name(pair[1]), amount.to_string(), number.to_string()]);
                commands.push(script);
            }
            _ => {
                let watch = args!["WATCH"].into_iter().chain(named.iter().map(|key| key.as_bytes().to_vec()));
                let reads =
                    [args!["UNWATCH"], watch.collect()].into_iter().chain(last_entries(pair.iter().copied()));
                let (replies, ended) = connection.call(&reads.collect::<Vec<_>>());
                if let Err(error) = ended.and_then(|()| connection.judge(&replies)) {
                    // Later transactions of this connection must not depend on the watched keys.
                    return connection.call(&[args!["UNWATCH"]]).1.and(Err(error));
                }
                commands.push(args!["MULTI"]);
                for ((account, last), amount) in pair.iter().zip(&replies[2..]).zip([-amount, amount]) {
                    let entry = format!("{} {amount} {number}", field(&last.said(), 0) + amount);
                    commands.push(args!["RPUSH", name(*account), entry]);
                }
                commands.push(args!["EXEC"]);
            }
        }
        let (replies, ended) = connection.call(&commands);
        let has_happened = match replies.get(commands.len() - 1) {
            Some(reply) if reply.error_text().contains(" may ") => None,
            reply => reply.map(|reply| reply.error_text().is_empty() && *reply != Value::NilArray),
        };
        self.done.fetch_add(u64::from(has_happened == Some(true)), Relaxed);
        self.record(sent, Kind::Transfer(number, has_happened));
        ended.and_then(|()| connection.judge(&replies))
    }

    fn read(&self, connection: &mut Connection) -> io::Result<()> {
        let sent = Instant::now();
        let (replies, ended) = connection.call(&read_all());
        ended.and_then(|()| connection.judge(&replies))?;
        connection.judge(replies[ACCOUNTS + 1].items())?;
        self.record(sent, Kind::Read(summing_right(replies[ACCOUNTS + 1].items(), "a read")?));
        Ok(())
    }

    fn record(&self, sent: Instant, kind: Kind) {
        self.operations.lock().unwrap().push(Operation { sent, ended: Instant::now(), kind });
    }

    pub fn check(&self, connection: &mut Connection, history: &History) {
        let accounts = accounts(connection);
        let safety = connection.route.safety;
        eprintln!("transfers: {}", accounts.iter().map(|entries| entries.len() - 1).sum::<usize>() / 2);
        let may_be_lost = |of: &Operation| history.may_lose(of.sent, of.ended, safety);
        check(&self.operations.lock().unwrap(), &accounts, may_be_lost)
            .unwrap_or_else(|text| panic!("{text}"));
    }
}

pub fn accounts(connection: &mut Connection) -> Vec<Vec<String>> {
    connection.read_lists((0..ACCOUNTS).map(name))
}

/// Checks that each transfer is in both of its accounts, and builds on the one before.
pub fn are_whole(accounts: &[Vec<String>]) -> Result<(), String> {
    let transfer = |entry: &String| Kind::Transfer(field(entry, 2) as u64, None);
    let (now, entries) = (Instant::now(), accounts.iter().flat_map(|entries| entries.iter().skip(1)));
    let kinds = entries.clone().filter(|entry| field(entry, 1) < 0).map(transfer);
    let operations: Vec<_> = kinds.map(|kind| Operation { sent: now, ended: now, kind }).collect();
    match entries.count() == 2 * operations.len() {
        true => check(&operations, accounts, |_| false),
        false => {
            Err(format!("a transfer is torn: {:?}", accounts.iter().map(|of| of.last()).collect::<Vec<_>>()))
        }
    }
}

/// An account and the index of an entry.
type Place = (usize, usize);

fn check(
    operations: &[Operation],
    accounts: &[Vec<String>],
    may_be_lost: impl Fn(&Operation) -> bool,
) -> Result<(), String> {
    let (mut written, mut places) = (HashMap::<u64, Vec<Place>>::new(), HashMap::new());
    for (account, entries) in accounts.iter().enumerate() {
        for (at, entry) in entries.iter().enumerate() {
            if at > 0 && field(&entries[at - 1], 0) + field(entry, 1) != field(entry, 0) {
                return Err(format!("an update is lost\n{:?} in account {account}", &entries[at - 1..=at]));
            }
            written.entry(field(entry, 2) as u64).or_default().push((account, at));
            places.insert((account, entry), (account, at));
        }
    }
    let mut kept = Vec::new();
    for operation in operations {
        let fault = |what: &str| Err(format!("{what}\n{operation:?}"));
        let found = match &operation.kind {
            Kind::Read(entries) => {
                entries.iter().enumerate().map(|seen| places.get(&seen).copied()).collect()
            }
            Kind::Transfer(number, has_happened) => match (written.get(number), has_happened) {
                (Some(places), _) if places.len() != 2 => return fault("a transfer is torn or doubled"),
                (Some(_), Some(false)) => return fault("a refused transfer has happened"),
                (None, Some(false) | None) => continue,
                (places, _) => places.cloned(),
            },
        };
        match found {
            Some(places) => kept.push((operation, places)),
            None if may_be_lost(operation) => {}
            None => return fault("a transfer that a client has seen is lost"),
        }
    }
    serialize(kept, accounts.len())
}

/// Runs the operations one after the other, in an order that agrees with what each has seen, and with real time. What can
/// run never keeps another one from running later, so any choice will do.
fn serialize(mut pending: Vec<(&Operation, Vec<Place>)>, accounts: usize) -> Result<(), String> {
    pending.sort_by_key(|(operation, _)| operation.sent);
    let is_read = |operation: &Operation| matches!(operation.kind, Kind::Read(_));
    let (mut last, mut readers) = (vec![0; accounts], HashMap::<Place, usize>::new());
    for place in pending.iter().filter(|(of, _)| is_read(of)).flat_map(|(_, places)| places) {
        *readers.entry(*place).or_default() += 1;
    }
    while !pending.is_empty() {
        let answered = pending.iter().filter(|(of, _)| !matches!(of.kind, Kind::Transfer(_, None)));
        let first_end = answered.map(|(of, _)| of.ended).min();
        let can_run = |(operation, places): &(&Operation, Vec<Place>)| {
            let fits = |(account, at): &Place| match is_read(operation) {
                true => last[*account] == *at,
                false => {
                    last[*account] + 1 == *at
                        && readers.get(&(*account, at - 1)).is_none_or(|left| *left == 0)
                }
            };
            first_end.is_none_or(|end| operation.sent <= end) && places.iter().all(fits)
        };
        let Some(next) = pending.iter().position(can_run) else {
            let next = &pending[..pending.len().min(6)];
            return Err(format!(
                "the history is not strictly serializable\nafter the entries {last:?}: {next:?}"
            ));
        };
        let (operation, places) = pending.remove(next);
        for place in places {
            last[place.0] = place.1;
            readers.entry(place).and_modify(|left| *left -= usize::from(is_read(operation)));
        }
    }
    Ok(())
}

#[test]
fn each_kind_of_fault_is_seen() {
    let began = Instant::now();
    let at = |second: u64, kind: Kind| {
        let sent = began + std::time::Duration::from_secs(second);
        Operation { sent, ended: sent + std::time::Duration::from_millis(1), kind }
    };
    let entries = |text: &str| text.split(',').map(str::to_owned).collect::<Vec<_>>();
    let (whole, read) = (["9 0 0,8 -1 1", "9 0 0,10 1 1"], |text| Kind::Read(entries(text)));
    for (accounts, has_happened, second, seen, fault) in [
        (whole, Some(true), 2, "8 -1 1,10 1 1", ""),
        (whole, Some(true), 1, "9 0 0,9 0 0", ""),
        (whole, None, 2, "9 0 0,9 0 0", ""),
        (whole, Some(true), 2, "9 0 0,9 0 0", "the history is not strictly serializable"),
        (whole, Some(true), 0, "8 -1 1,10 1 1", "the history is not strictly serializable"),
        (whole, Some(true), 1, "8 -1 1,9 0 0", "the history is not strictly serializable"),
        (whole, Some(false), 0, "9 0 0,9 0 0", "a refused transfer has happened"),
        (["9 0 0,8 -1 1", "9 0 0"], None, 0, "9 0 0,9 0 0", "a transfer is torn or doubled"),
        (["9 0 0,7 -1 1", "9 0 0,10 1 1"], None, 0, "9 0 0,9 0 0", "an update is lost"),
        (["9 0 0", "9 0 0"], Some(true), 0, "9 0 0,9 0 0", "a transfer that a client has seen is lost"),
    ] {
        let operations = [at(1, Kind::Transfer(1, has_happened)), at(second, read(seen))];
        let said = check(&operations, &accounts.map(entries), |_| false).err().unwrap_or_default();
        assert_eq!(said.lines().next().unwrap_or_default(), fault, "{operations:?}");
    }
}
