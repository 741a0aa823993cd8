//! PKPATTERNMATCHDEL on the shards of one core: deletes every key of one type that matches a pattern.
//!
//! It works in rounds. The pool finds some names, and an internal command deletes each one, waiting for latches and
//! stalled writes as a client's command would. No latch is held between two deletions.

use super::context::Context;
use super::jobs::JobResult;
use super::local::{LocalIndex, LocalShards};
use super::messages::{Call, ClientId, CoreResponse, PatternDeleteRequest, Requester};
use super::scan::key_search::{self, Matching, ScanSource, SearchPosition};
use super::tasks::{Finished, Tasks};
use crate::routing::topology::Pause;
use bytes::Bytes;
use haypile_base::resp::args::{Args, Span};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::ShardId;
use haypile_commands::command::pika::DELETE_OF_KIND;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::StoreError;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One PKPATTERNMATCHDEL.
struct PatternDelete {
    from: Requester,
    request: Arc<PatternDeleteRequest>,
    /// The shard that is searched; None: all have been.
    at: Option<LocalIndex>,
    after: Option<SearchPosition>,
    /// Names to delete next, all of the shard `names_of`.
    names: Vec<Bytes>,
    names_of: ShardId,
    /// Jobs and commands that are not answered yet: one search, or some deletions.
    under_way: usize,
    deleted: u64,
    /// By shard of this core: the LSN that the answer must wait for.
    lsns: Vec<Lsn>,
    failed: Option<String>,
}

/// The pattern deletes that are under way, by their numbers.
#[derive(Default)]
pub struct PatternDeletes {
    running: BTreeMap<u64, PatternDelete>,
    next: u64,
}

impl PatternDeletes {
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub fn begin(&mut self, from: Requester, request: Arc<PatternDeleteRequest>, local: &LocalShards) {
        let delete = PatternDelete {
            from,
            request,
            at: local.indexes().next(),
            after: None,
            names: Vec::new(),
            names_of: ShardId(0),
            under_way: 0,
            deleted: 0,
            lsns: vec![Lsn::ZERO; local.count()],
            failed: None,
        };
        self.next += 1;
        self.running.insert(self.next, delete);
    }

    /// Starts the next round of every pattern delete that is not waiting.
    pub fn advance(&mut self, tasks: &mut Tasks, local: &mut LocalShards, context: &mut Context) {
        if context.paused_writes {
            return;
        }
        for (number, delete) in self.running.iter_mut().filter(|(_, delete)| delete.under_way == 0) {
            delete.delete_found(*number, tasks, local, context);
            delete.search_on(*number, local, context);
        }
    }

    /// Takes the reply to a deletion that had to wait. Its sequence number is the number of its pattern delete.
    pub fn deleted(&mut self, finished: Finished, local: &LocalShards) {
        let Finished { answer, shard, lsn } = finished;
        self.get_mut(answer.seq).deleted(local.at(shard), answer.reply, lsn);
    }

    /// A search has ended: its names are deleted in the next round.
    pub fn found(&mut self, number: u64, result: Result<Matching, StoreError>, local: &LocalShards) {
        self.get_mut(number).found(result, local);
    }

    /// Fails the pattern deletes that wait for the log of a failed shard, which is acknowledgeable only up to `upto`.
    pub fn lose(&mut self, at: LocalIndex, upto: Lsn, why: &str) {
        for delete in self.running.values_mut().filter(|delete| delete.lsns[at.0] > upto) {
            (delete.lsns[at.0], delete.failed) = (Lsn::ZERO, Some(why.into()));
        }
    }

    /// Responds for the pattern deletes that are done, as soon as their deletions are acknowledgeable.
    pub fn end(&mut self, local: &LocalShards, context: &mut Context) {
        if self.is_empty() {
            return;
        }
        let monotonic_ms = context.clock.monotonic_ms();
        let acknowledgeable: Vec<_> =
            local.shards().map(|shard| shard.acknowledgeable(monotonic_ms)).collect();
        for (_, delete) in self.running.extract_if(.., |_, delete| delete.is_over(&acknowledgeable)) {
            let response = match delete.failed {
                None => CoreResponse::Count(delete.deleted),
                Some(why) => CoreResponse::Failed(format!("{why} ({} keys are deleted)", delete.deleted)),
            };
            context.respond(delete.from, response);
        }
    }

    fn get_mut(&mut self, number: u64) -> &mut PatternDelete {
        self.running.get_mut(&number).expect("a sweep ends when nothing of it is under way")
    }
}

impl PatternDelete {
    fn delete_found(
        &mut self,
        number: u64,
        tasks: &mut Tasks,
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        let (names, shard) = (std::mem::take(&mut self.names), self.names_of);
        let client = ClientId { core: context.setting.core, conn: ClientId::SWEEP };
        let (table, map) = (self.request.table, &context.map);
        let leaves = |name: &Bytes| {
            let slot = context.hash_of(table).slot_of(name);
            let is_paused = matches!(map.pause(), Some(Pause::ToNode(_))) && map.is_paused(table, slot);
            is_paused || !map.role(table, slot).is_primary()
        };
        // A move to another node does not wait for this command.
        if !map.serves_all() && names.iter().any(leaves) {
            self.failed = Some("slots are moving".into());
            return;
        }
        self.under_way += names.len();
        for name in names {
            let bytes = [self.request.kind.name().as_bytes(), &name[..]].concat();
            let span = |start: usize, end: usize| Span { start: start as u32, len: (end - start) as u32 };
            let kind_end = self.request.kind.name().len();
            let spans = [span(0, 0), span(kind_end, bytes.len()), span(0, kind_end)];
            let args = Args::new(&bytes, &spans);
            let call = Call { command: &DELETE_OF_KIND, table: self.request.table, shard, slot: None, args };
            if let Some((reply, lsn)) = tasks.run(client, number, &call, local, context) {
                self.deleted(local.at(shard), reply, lsn);
            }
        }
    }

    fn deleted(&mut self, at: LocalIndex, reply: Reply, lsn: Lsn) {
        self.under_way -= 1;
        self.lsns[at.0] = self.lsns[at.0].max(lsn);
        match reply {
            Reply::Int(deleted) => self.deleted += deleted.unsigned_abs(),
            Reply::Error(error) => {
                self.failed = Some(error.0.strip_prefix("ERR ").unwrap_or(&error.0).to_string());
            }
            other => unreachable!("a deletion answers a number: {other:?}"),
        }
    }

    fn search_on(&mut self, number: u64, local: &LocalShards, context: &mut Context) {
        let Some(at) = self.at else { return };
        if self.under_way > 0 || self.failed.is_some() {
            return;
        }
        self.under_way = 1;
        let (request, after) = (self.request.clone(), self.after.clone());
        let source = ScanSource::of_table(&local[at].shard.data, request.table, |_| true);
        let now_ms = context.clock.now_ms();
        context.scan_on_pool(move || {
            let result = key_search::search_matching(&source, after, &request, now_ms);
            JobResult::Matching { sweep: number, result }
        });
    }

    fn found(&mut self, result: Result<Matching, StoreError>, local: &LocalShards) {
        self.under_way = 0;
        let at = self.at.expect("a search is of a shard");
        match result {
            Ok(Matching { names, stopped }) => {
                (self.names, self.names_of) = (names, local[at].shard.id);
                if stopped.is_none() {
                    self.at = local.indexes().find(|other| *other > at);
                }
                self.after = stopped;
            }
            Err(error) => {
                tracing::error!(%error, "reading keys failed");
                self.failed = Some(error.to_string());
            }
        }
    }

    /// Whether it has finished or failed, and may be acknowledged. `acknowledgeable` is by shard of this core.
    fn is_over(&self, acknowledgeable: &[Lsn]) -> bool {
        let waits = self.lsns.iter().zip(acknowledgeable).any(|(lsn, upto)| lsn > upto);
        let searched = self.at.is_none() && self.names.is_empty();
        self.under_way == 0 && (self.failed.is_some() || searched) && !waits
    }
}
