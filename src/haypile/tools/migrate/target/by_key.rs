//! Sends commands on single keys into a cluster, through any of its nodes, and reports for which keys they may not have
//! had the same effect as at their source.

use crate::parallel::at_once;
use dial::access::Server;
use dial::client::Reply;
use dial::connection::Connection;
use dial::refusal::Refusal;
use haypile_base::resp::encode;
use haypile_replication::from_redis::rdb::readable;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

const CONNECTIONS: usize = 4;
/// Fewer steps are sent over a single connection.
const SPREAD_FROM: usize = 200;
/// At most this much is sent before replies are read. A node may stop reading while its replies are not taken, so it
/// must fit into the sockets' buffers.
pub const SENT_BYTES: usize = 64 << 10;
/// How long a reply may take: longer than a command waits for a new primary.
const ANSWER_WAIT: Duration = Duration::from_secs(30);
/// A key whose TTL exceeds the duration of the round trip by this much still existed when its command ran.
const MARGIN_MS: i64 = 20;
/// The same for a hash field, whose TTL is requested in a step of its own.
const FIELD_MARGIN_MS: i64 = 1_000;

/// A key of a database.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DbKey {
    pub db: u32,
    pub key: Vec<u8>,
}

impl fmt::Display for DbKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", readable(&self.key))?;
        if self.db > 0 { write!(f, " of database {}", self.db) } else { Ok(()) }
    }
}

/// The precondition under which a command has the same effect as at the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// The effect does not depend on what the key holds.
    Nothing,
    /// The key must hold the value that the source had. It may have expired in the cluster since the command ran there.
    Value,
    /// The key must not exist.
    Absence,
    /// The step is an HPTTL, whose fields must exist for the next step. They may have expired in the cluster too.
    Fields,
}

/// A command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub name: DbKey,
    pub needs: Needs,
    pub command: Vec<u8>,
}

impl Step {
    /// `words[1]` is the key.
    pub fn new(db: u32, needs: Needs, words: &[&[u8]]) -> Step {
        let mut command = Vec::new();
        encode::command(words.iter().copied(), &mut command);
        Step { name: DbKey { db, key: words[1].to_vec() }, needs, command }
    }
}

/// Why a step does not count as applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepFailure {
    /// The key's value in the cluster is unknown now, for this reason.
    Doubt(String),
    /// The key exists already.
    Taken,
}

/// Whether this error says that the cluster will never accept the value.
pub fn is_final(why: &str) -> bool {
    [Refusal::BadValue, Refusal::NoDatabase, Refusal::TooLong].iter().any(|refusal| refusal.is_in(why))
}

pub struct KeyRouter(Vec<Connection>);

impl KeyRouter {
    pub fn new(nodes: &Arc<[Server]>) -> KeyRouter {
        KeyRouter((0..CONNECTIONS).map(|first| Connection::new(nodes.clone(), first, ANSWER_WAIT)).collect())
    }

    /// Runs all steps, those on one key in their order. Returns the keys of the steps that have failed.
    pub fn run(&mut self, steps: &[Step]) -> Vec<(DbKey, StepFailure)> {
        let count = if steps.len() < SPREAD_FROM { 1 } else { self.0.len() };
        let mut work = vec![BTreeMap::<u32, Vec<&Step>>::new(); count];
        for step in steps {
            work[xxh3_64(&step.name.key) as usize % count].entry(step.name.db).or_default().push(step);
        }
        let busy = self.0.iter_mut().zip(&work).filter(|(_, work)| !work.is_empty());
        let failures = at_once(busy, |(connection, work)| {
            work.iter().flat_map(|(db, steps)| run_steps(connection, *db, steps)).collect::<Vec<_>>()
        });
        failures.into_iter().flatten().collect()
    }

    /// Runs a command that is safe to repeat.
    pub fn ask(&mut self, db: u32, words: &[&[u8]]) -> Result<Reply, String> {
        self.0[0].ask(db, words)?.into_result()
    }

    /// Like `ask`, for commands that are encoded already. Together they must fit into the sockets' buffers.
    pub fn ask_all(&mut self, db: u32, commands: &[u8], replies: usize) -> Result<Vec<Reply>, String> {
        Ok(self.0[0].ask_all(db, commands, replies)?)
    }

    /// How many connections were lost.
    pub fn losses(&self) -> u64 {
        self.0.iter().map(Connection::losses).sum()
    }
}

/// Runs the steps of one connection and database, in as many round trips as `SENT_BYTES` demands.
fn run_steps(connection: &mut Connection, db: u32, steps: &[&Step]) -> Vec<(DbKey, StepFailure)> {
    let (mut failures, mut from) = (Vec::new(), 0);
    while from < steps.len() {
        let (mut upto, mut bytes) = (from, 0);
        while upto < steps.len() && (upto == from || bytes + steps[upto].command.len() <= SENT_BYTES) {
            bytes += steps[upto].command.len();
            upto += 1;
        }
        match round_trip(connection, db, &steps[from..upto]) {
            Ok(more) => failures.extend(more),
            Err(why) => {
                // The remaining steps must not run without the earlier ones.
                let rest =
                    steps[from..].iter().map(|step| (step.name.clone(), StepFailure::Doubt(why.clone())));
                failures.extend(rest);
                return failures;
            }
        }
        from = upto;
    }
    failures
}

fn round_trip(
    connection: &mut Connection,
    db: u32,
    steps: &[&Step],
) -> Result<Vec<(DbKey, StepFailure)>, String> {
    let (mut bytes, mut count) = (Vec::new(), 0);
    for step in steps {
        if step.needs == Needs::Value {
            encode::command([&b"PTTL"[..], &step.name.key].into_iter(), &mut bytes);
            count += 1;
        }
        bytes.extend_from_slice(&step.command);
        count += 1;
    }
    // The time that connecting takes says nothing about when keys expire.
    connection.select(db)?;
    let began = Instant::now();
    let mut replies = connection.ask_all(db, &bytes, count)?.into_iter();
    let took_ms = began.elapsed().as_millis() as i64;
    let outlives =
        |ttl: &Reply, margin_ms| matches!(ttl, Reply::Int(ttl) if *ttl == -1 || *ttl > took_ms + margin_ms);
    let mut next = || replies.next().unwrap_or(Reply::Nil);
    let failures = steps.iter().filter_map(|step| {
        let key_lives = step.needs != Needs::Value || outlives(&next(), MARGIN_MS);
        let reply = next();
        let fields_live =
            step.needs != Needs::Fields || reply.items().iter().all(|ttl| outlives(ttl, FIELD_MARGIN_MS));
        Some((step.name.clone(), failure_of(step.needs, key_lives && fields_live, reply)?))
    });
    Ok(failures.collect())
}

/// Judges the reply to a step. `lives`: nothing that the step needs can have expired before it ran.
fn failure_of(needs: Needs, lives: bool, reply: Reply) -> Option<StepFailure> {
    match reply {
        Reply::Error(why) if Refusal::of(&why) == Refusal::KeyExists => Some(StepFailure::Taken),
        Reply::Error(why) => Some(StepFailure::Doubt(why)),
        Reply::Nil | Reply::Int(1..) if needs == Needs::Absence => Some(StepFailure::Taken),
        _ if !lives => Some(StepFailure::Doubt(String::new())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_reply_says_depends_on_what_the_command_needs() {
        let doubt = |why: &str| Some(StepFailure::Doubt(why.into()));
        let ok = || Reply::Text(b"OK".into());
        for (needs, lives, reply, failure) in [
            (Needs::Nothing, true, ok(), None),
            (Needs::Nothing, true, Reply::Nil, None),
            (Needs::Value, true, Reply::Int(5), None),
            (Needs::Value, false, Reply::Int(5), doubt("")),
            (Needs::Value, true, Reply::Error("CROSSSLOT".into()), doubt("CROSSSLOT")),
            (Needs::Absence, true, ok(), None),
            (Needs::Absence, true, Reply::Int(0), None),
            (Needs::Absence, true, Reply::Int(1), Some(StepFailure::Taken)),
            (Needs::Absence, true, Reply::Nil, Some(StepFailure::Taken)),
            (Needs::Absence, true, Reply::Error("BUSYKEY Target".into()), Some(StepFailure::Taken)),
        ] {
            assert_eq!(failure_of(needs, lives, reply.clone()), failure, "{needs:?} {lives} {reply:?}");
        }
    }
}
