//! Applies a Pika's writes to a single node. Each transaction also stores the binlog positions that it reaches, so no
//! write is repeated or lost, whichever process is killed.

use super::receiver::{NO_OPS, Receiver, Refused, ended, moment_ms};
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::pika::link::BinlogWrite;
use crate::tools::migrate::source::pika::position::BinlogPositions;
use crate::tools::migrate::target::expiry;
use crate::tools::migrate::target::node::is_in_cluster;
use dial::access::Server;
use dial::client::{Client, Failure, Reply, encode};
use dial::refusal::Refusal;
use std::collections::BTreeSet;
use std::time::Duration;

/// The key in database 0 that holds the binlog positions.
const KEY: &str = "haypile:pika";
/// The key that names the refused write at which the import has stopped.
const REFUSED_KEY: &str = "haypile:pika:refused";
/// How long a transaction may take.
const ANSWER_WAIT: Duration = Duration::from_secs(60);
const IN_CLUSTER: &str = "this node is in a cluster: `haypile cluster import --pika` brings a Pika into one";

pub struct NodeReceiver {
    connection: Client,
    positions: Option<BinlogPositions>,
}

impl NodeReceiver {
    pub fn connect(to: &Server) -> Result<NodeReceiver, String> {
        let failed = |why: Failure| format!("{to}: {why}");
        let mut connection = to.client(ANSWER_WAIT).map_err(failed)?;
        if is_in_cluster(&mut connection).map_err(failed)? {
            return Err(IN_CLUSTER.into());
        }
        let mut commands = Vec::new();
        watch(&mut commands);
        let replies = connection.ask_all(&commands, WATCH_COMMANDS);
        let positions = watched(&replies.map_err(|error| error.to_string())?)?;
        Ok(NodeReceiver { connection, positions })
    }

    /// Applies these writes in one transaction.
    fn run(&mut self, items: &[BinlogWrite], refused: &mut Vec<Refused>) -> Result<(), String> {
        let mut positions = self.positions.clone().unwrap_or_default();
        positions.0.extend(items.iter().map(|item| (item.db, item.after)));
        let mut left_out = BTreeSet::new();
        loop {
            let wanted = items
                .iter()
                .enumerate()
                .filter(|(at, item)| !left_out.contains(at) && !NO_OPS.contains(&item.name.as_str()));
            let block = Transaction::new(wanted, &positions);
            let count = block.sent.len() + 2 + WATCH_COMMANDS;
            let replies = self.connection.ask_all(&block.bytes, count);
            let replies = replies.map_err(|error| error.to_string())?;
            let (queued, rest) = replies[1..].split_at(block.sent.len());
            let said = |at: usize, why: &str| Refused::new(&items[at], why);
            match &rest[0] {
                Reply::Array(done) => {
                    let errors = block.sent.iter().zip(done).filter_map(|(at, reply)| match reply {
                        Reply::Error(why) => Some(said((*at)?, why)),
                        _ => None,
                    });
                    refused.extend(errors);
                    watched(&rest[1..])?;
                    self.positions = Some(positions);
                    return Ok(());
                }
                Reply::Nil => return Err(format!("another client has changed the key {KEY}")),
                Reply::Error(why) if Refusal::of(why) != Refusal::Aborted => return Err(why.clone()),
                _ => {}
            }
            // One command that the node cannot queue aborts the transaction, which is then repeated without it. Any
            // other error, such as a node that accepts no writes, ends this attempt.
            let before = left_out.len();
            for (at, reply) in block.sent.iter().zip(queued) {
                let Reply::Error(why) = reply else { continue };
                match at.filter(|_| is_unsupported(why)) {
                    Some(at) => {
                        left_out.insert(at);
                        refused.push(said(at, why));
                    }
                    None => return Err(why.clone()),
                }
            }
            if left_out.len() == before {
                return Err("it has given up a transaction".into());
            }
            if watched(&rest[1..])? != self.positions {
                return Err(format!("another client has changed the key {KEY}"));
            }
        }
    }
}

impl Receiver for NodeReceiver {
    fn positions(&self) -> Option<&BinlogPositions> {
        self.positions.as_ref()
    }

    fn begin(&mut self, positions: BinlogPositions) -> Result<(), Ended> {
        self.positions = Some(positions);
        self.apply(&[], &mut Vec::new())
    }

    fn apply(&mut self, items: &[BinlogWrite], refused: &mut Vec<Refused>) -> Result<(), Ended> {
        self.run(items, refused).map_err(ended)
    }

    fn stopped_at(&mut self) -> Result<Option<String>, String> {
        let said = self.connection.ask(&["GET", REFUSED_KEY]).map_err(|error| error.to_string())?;
        Ok(Some(said.text()).filter(|text| !text.is_empty()))
    }

    fn set_stopped_at(&mut self, refusal: Option<&str>) -> Result<(), String> {
        let words = refusal.map_or(vec!["DEL", REFUSED_KEY], |refusal| vec!["SET", REFUSED_KEY, refusal]);
        self.connection.ask(&words).map(drop).map_err(|error| error.to_string())
    }

    fn expire_until(&mut self, ms: u64) -> Result<(), String> {
        let done = self.connection.ask(&expiry::until(ms));
        done.map(drop).map_err(|error| error.to_string())
    }

    fn forget(&mut self) -> Result<(), String> {
        self.connection.ask(&["DEL", KEY]).map(drop).map_err(|error| error.to_string())
    }
}

/// An encoded transaction, followed by the WATCH for the next one.
struct Transaction {
    bytes: Vec<u8>,
    /// For each command of the transaction, the index of its write. None for the import's own commands.
    sent: Vec<Option<usize>>,
}

impl Transaction {
    fn new<'i>(
        items: impl Iterator<Item = (usize, &'i BinlogWrite)>,
        positions: &BinlogPositions,
    ) -> Transaction {
        let (mut bytes, mut sent, mut selected, mut at_s) = (Vec::new(), Vec::new(), 0, None);
        encode(&["MULTI"], &mut bytes);
        let mut select = |db: u32, bytes: &mut Vec<u8>, sent: &mut Vec<Option<usize>>| {
            if selected != db {
                encode(&["SELECT", &db.to_string()], bytes);
                sent.push(None);
                selected = db;
            }
        };
        for (at, item) in items {
            select(item.db, &mut bytes, &mut sent);
            if at_s.replace(item.written_s) != Some(item.written_s) {
                encode(&["HAYPILE-AT", &moment_ms(item.written_s).to_string()], &mut bytes);
                sent.push(None);
            }
            bytes.extend_from_slice(&item.command);
            sent.push(Some(at));
        }
        // The positions come last, because one of the writes may empty the database.
        select(0, &mut bytes, &mut sent);
        encode(&["SET", KEY, &positions.to_string()], &mut bytes);
        sent.push(None);
        encode(&["EXEC"], &mut bytes);
        watch(&mut bytes);
        Transaction { bytes, sent }
    }
}

/// Whether the error says that the node could never queue the command. After other errors, a later attempt may succeed.
fn is_unsupported(why: &str) -> bool {
    matches!(
        Refusal::of(why),
        Refusal::UnknownCommand | Refusal::UnknownSubcommand | Refusal::Arity | Refusal::NotInTransaction
    )
}

const WATCH_COMMANDS: usize = 3;

/// Makes the next transaction fail if another client changes the key first.
fn watch(out: &mut Vec<u8>) {
    encode(&["SELECT", "0"], out);
    encode(&["WATCH", KEY], out);
    encode(&["GET", KEY], out);
}

fn watched(replies: &[Reply]) -> Result<Option<BinlogPositions>, String> {
    match replies {
        [Reply::Text(_), Reply::Text(_), Reply::Nil] => Ok(None),
        [Reply::Text(_), Reply::Text(_), Reply::Text(text)] => {
            let positions = str::from_utf8(text).ok().and_then(BinlogPositions::parse);
            positions
                .map(Some)
                .ok_or_else(|| format!("the key {KEY} has a value that is not of this program"))
        }
        _ => Err(replies.iter().find_map(Reply::error).unwrap_or("it answers something else").to_owned()),
    }
}
