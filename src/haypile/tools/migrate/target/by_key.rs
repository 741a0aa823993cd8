//! Connections into the cluster, through any of its nodes: what was asked of single keys, and what became of it.

use crate::tools::migrate::cluster_import::shared::DbKey;
use dial::access::Server;
use dial::client::{Client, Failure, Reply};
use haypile_base::resp::encode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

const LANES: usize = 4;
/// Fewer steps are sent over a single connection.
const SPREAD_FROM: usize = 200;
/// At most this much is sent before replies are read. A node may stop reading while its replies are not taken, so it
/// must fit into the sockets' buffers.
const SENT_BYTES: usize = 64 << 10;
/// Longer than commands wait for a new primary.
const PATIENCE: Duration = Duration::from_secs(30);
/// A key whose TTL exceeds the duration of the round trip by this much still existed when its command ran.
const MARGIN_MS: i64 = 20;
/// The same for a hash field, whose TTL is requested in a step of its own.
const FIELD_MARGIN_MS: i64 = 1_000;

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

pub struct KeyRouter(Vec<Lane>);

impl KeyRouter {
    pub fn new(nodes: &Arc<[Server]>) -> KeyRouter {
        let lane = |at| Lane { nodes: nodes.clone(), at: at % nodes.len().max(1), open: None, losses: 0 };
        KeyRouter((0..LANES).map(lane).collect())
    }

    /// Runs all steps, those on one key in their order. Returns the keys of the steps that have failed.
    pub fn run(&mut self, steps: &[Step]) -> Vec<(DbKey, StepFailure)> {
        let count = if steps.len() < SPREAD_FROM { 1 } else { self.0.len() };
        let mut parts = vec![BTreeMap::<u32, Vec<&Step>>::new(); count];
        for step in steps {
            let part = &mut parts[xxh3_64(&step.name.key) as usize % count];
            part.entry(step.name.db).or_default().push(step);
        }
        let run = |lane: &mut Lane, part: BTreeMap<u32, Vec<&Step>>| {
            part.iter().flat_map(|(db, steps)| lane.run(*db, steps)).collect::<Vec<_>>()
        };
        let pairs = self.0.iter_mut().zip(parts);
        if count == 1 {
            return pairs.flat_map(|(lane, part)| run(lane, part)).collect();
        }
        thread::scope(|scope| {
            let threads: Vec<_> = pairs.map(|(lane, part)| scope.spawn(move || run(lane, part))).collect();
            let ended = threads.into_iter().map(|thread| thread.join().expect("a lane does not panic"));
            ended.flatten().collect()
        })
    }

    /// Runs a command that changes nothing, or is idempotent.
    pub fn ask(&mut self, db: u32, words: &[&[u8]]) -> Result<Reply, String> {
        let mut command = Vec::new();
        encode::command(words.iter().copied(), &mut command);
        match self.ask_all(db, &command, 1)?.pop() {
            Some(Reply::Error(why)) => Err(why),
            reply => Ok(reply.unwrap_or(Reply::Nil)),
        }
    }

    /// Like `ask`, for commands that are encoded already. Together they must fit into the sockets' buffers.
    pub fn ask_all(&mut self, db: u32, commands: &[u8], replies: usize) -> Result<Vec<Reply>, String> {
        let lane = &mut self.0[0];
        let said = lane.client(db)?.ask_all(commands, replies);
        said.map_err(|error| lane.lost(error.to_string()))
    }

    /// How many connections were lost.
    pub fn losses(&self) -> u64 {
        self.0.iter().map(|lane| lane.losses).sum()
    }
}

struct Lane {
    nodes: Arc<[Server]>,
    /// The node that is asked now, or next.
    at: usize,
    /// With the database that is selected.
    open: Option<(Client, u32)>,
    losses: u64,
}

impl Lane {
    /// A connection on which this database is selected.
    fn client(&mut self, db: u32) -> Result<&mut Client, String> {
        if self.open.is_none() {
            let mut why = "the cluster has no nodes".to_owned();
            for _ in 0..self.nodes.len() {
                match self.nodes[self.at].client(PATIENCE) {
                    Ok(client) => {
                        self.open = Some((client, 0));
                        break;
                    }
                    Err(failure) => {
                        why = format!("{}: {failure}", self.nodes[self.at]);
                        self.at = (self.at + 1) % self.nodes.len();
                    }
                }
            }
            if self.open.is_none() {
                return Err(why);
            }
        }
        let (client, selected) = self.open.as_mut().expect("it was opened above");
        if *selected != db {
            match client.ask(&["SELECT", &db.to_string()]) {
                Ok(_) => *selected = db,
                Err(Failure::Refused(why)) => return Err(format!("SELECT {db}: {why}")),
                Err(Failure::Lost(error)) => return Err(self.lost(error.to_string())),
            }
        }
        Ok(&mut self.open.as_mut().expect("it is open").0)
    }

    fn lost(&mut self, why: String) -> String {
        let why = format!("{}: {why}", self.nodes[self.at]);
        self.open = None;
        self.at = (self.at + 1) % self.nodes.len();
        self.losses += 1;
        why
    }

    fn run(&mut self, db: u32, steps: &[&Step]) -> Vec<(DbKey, StepFailure)> {
        let (mut troubles, mut from) = (Vec::new(), 0);
        while from < steps.len() {
            let (mut upto, mut bytes) = (from, 0);
            while upto < steps.len() && (upto == from || bytes + steps[upto].command.len() <= SENT_BYTES) {
                bytes += steps[upto].command.len();
                upto += 1;
            }
            match self.exchange(db, &steps[from..upto]) {
                Ok(more) => troubles.extend(more),
                Err(why) => {
                    // The remaining steps must not run without the earlier ones.
                    let rest =
                        steps[from..].iter().map(|step| (step.name.clone(), StepFailure::Doubt(why.clone())));
                    troubles.extend(rest);
                    return troubles;
                }
            }
            from = upto;
        }
        troubles
    }

    fn exchange(&mut self, db: u32, steps: &[&Step]) -> Result<Vec<(DbKey, StepFailure)>, String> {
        let (mut bytes, mut count) = (Vec::new(), 0);
        for step in steps {
            if step.needs == Needs::Value {
                encode::command([&b"PTTL"[..], &step.name.key].into_iter(), &mut bytes);
                count += 1;
            }
            bytes.extend_from_slice(&step.command);
            count += 1;
        }
        let client = self.client(db)?;
        let began = Instant::now();
        let replies = client.ask_all(&bytes, count).map_err(|error| self.lost(error.to_string()))?;
        let took_ms = began.elapsed().as_millis() as i64;
        let mut replies = replies.into_iter();
        let mut next = || replies.next().unwrap_or(Reply::Nil);
        let troubles = steps.iter().filter_map(|step| {
            let lives = match step.needs {
                Needs::Value => matches!(next(), Reply::Int(ttl) if ttl == -1 || ttl > took_ms + MARGIN_MS),
                _ => true,
            };
            let reply = next();
            let lasts = |ttl: &Reply| matches!(ttl, Reply::Int(ttl) if *ttl == -1 || *ttl > took_ms + FIELD_MARGIN_MS);
            let lives = lives && (step.needs != Needs::Fields || reply.items().iter().all(lasts));
            let trouble = failure_of(step.needs, lives, reply)?;
            Some((step.name.clone(), trouble))
        });
        Ok(troubles.collect())
    }
}

fn failure_of(needs: Needs, lives: bool, reply: Reply) -> Option<StepFailure> {
    match reply {
        Reply::Error(why) if why.starts_with("BUSYKEY") => Some(StepFailure::Taken),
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
        for (needs, lives, reply, trouble) in [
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
            assert_eq!(failure_of(needs, lives, reply.clone()), trouble, "{needs:?} {lives} {reply:?}");
        }
    }
}
