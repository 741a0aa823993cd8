//! Typed requests to cores. The table at the end pairs each `CoreRequest` with its `CoreResponse`, so a caller gets
//! the content of the responses and cannot expect the wrong variant. `conn/run/core_requests.rs` responds.

use super::{Answer, Ctx};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::metrics::CoreStats;
use haypile_base::metrics::commands::CommandStats;
use haypile_base::metrics::latency::Events;
use haypile_base::metrics::ranking::Rankings;
use haypile_base::metrics::slow::{CommandLog, SlowEntry};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, Slot, TableId};
use haypile_commands::program::block::Mark;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{
    ClientFilter, ClientId, CoreRequest, CoreResponse, LogEnd, PatternDeleteRequest, RangeRequest, Ranged,
    ReplicationRequest, ScanRequest, TableKeys, TableRates,
};
use haypile_storage::store::row::Kind;
use std::sync::{Arc, Weak};

/// A request to which each core responds with a `T`.
pub(crate) struct Request<T> {
    request: CoreRequest,
    content: fn(CoreResponse) -> Option<T>,
}

impl<T: 'static> Request<T> {
    /// The message for the cores, and the function that reads their responses. The first failure becomes the error.
    pub fn into_parts(self) -> (CoreRequest, impl Fn(Vec<CoreResponse>) -> Result<Vec<T>, ClientError>) {
        let Request { request, content } = self;
        let read = move |response| match response {
            CoreResponse::Failed(why) => {
                Err(ClientError::new(format!("ERR {}", why.replace(['\r', '\n'], " "))))
            }
            CoreResponse::TooMany => Err(ClientError::TOO_MANY_KEYS),
            response => Ok(content(response).expect("a core responds with the variant of its request")),
        };
        (request, move |responses: Vec<CoreResponse>| responses.into_iter().map(read).collect())
    }

    /// Asks all cores, and makes the reply of their responses, which are ordered by core.
    pub fn on_cores(self, reply: impl FnOnce(&mut Ctx<'_>, Vec<T>) -> Reply + 'static) -> Answer {
        let (request, read) = self.into_parts();
        let fold = move |ctx: &mut Ctx<'_>, responses| {
            read(responses).map_or_else(Reply::Error, |all| reply(ctx, all))
        };
        Answer::AskAll(request, Box::new(fold))
    }

    /// As `on_cores`, for a command that may need further requests.
    pub fn then(
        self,
        next: impl FnOnce(&mut Ctx<'_>, Vec<T>) -> Result<Answer, ClientError> + 'static,
    ) -> Answer {
        let (request, read) = self.into_parts();
        Answer::AskThen(request, Box::new(move |ctx, responses| next(ctx, read(responses)?)))
    }

    /// As `on_cores`, for one core or the replication thread.
    pub fn on_core(self, core: CoreId, reply: impl FnOnce(&mut Ctx<'_>, T) -> Reply + 'static) -> Answer {
        let (request, read) = self.into_parts();
        let fold = move |ctx: &mut Ctx<'_>, responses: Vec<CoreResponse>| {
            assert_eq!(responses.len(), 1, "one core was asked");
            read(responses).map_or_else(Reply::Error, |mut one| reply(ctx, one.remove(0)))
        };
        Answer::AskOne(core, request, Box::new(fold))
    }
}

/// Each row is a function that returns a `Request`. Its body has the variant of `CoreRequest`, then the variant of
/// `CoreResponse` and its content.
macro_rules! requests {
    ($(fn $name:ident($($arg:ident: $of:ty),*) -> $type:ty { $request:expr, $response:pat => $content:expr })*) => {$(
        pub(crate) fn $name($($arg: $of),*) -> Request<$type> {
            let request = { use CoreRequest::*; $request };
            let content = |response| { use CoreResponse::*; if let $response = response { Some($content) } else { None } };
            Request { request, content }
        }
    )*};
}

/// For the requests whose response only confirms that the core has acted.
pub(crate) fn confirmed(request: CoreRequest) -> Request<()> {
    Request { request, content: |response| matches!(response, CoreResponse::Done).then_some(()) }
}

requests! {
    fn stats() -> CoreStats { Stats, Stats(stats) => *stats }
    fn command_stats() -> CommandStats { Report, Report(report) => report.commands }
    fn latency_events() -> Events { Events, Events(events) => *events }
    fn command_log(log: CommandLog, count: usize) -> Vec<SlowEntry> { CommandLog { log, count }, Slow(all) => all }
    fn table_rates() -> Vec<(TableId, TableRates)> { TableRates, TableRates(rates) => rates }
    fn log_ends() -> Vec<LogEnd> { LogEnds, LogEnds(ends) => ends }
    fn purge_logs(before: u64) -> u64 { PurgeLogs { before }, Count(staying) => staying }

    fn client_list(filter: ClientFilter) -> String { ClientList(filter.into()), Clients(lines) => lines }
    fn client_kill(filter: ClientFilter, by: u64) -> u64 { ClientKill { filter: filter.into(), by }, Killed(count) => count }
    fn client_unblock(client: u64, error: bool) -> u64 { ClientUnblock { client, error }, Killed(count) => count }
    fn find_redirect_target(id: u64) -> Option<ClientId> { FindToTell(id), Found(client) => client }

    fn keyspace() -> Vec<(TableId, TableKeys)> { Keyspace, Keyspace(tables) => tables }
    fn key_estimates() -> Vec<(TableId, TableKeys)> { KeyEstimates, Keyspace(tables) => tables }
    fn count_keys() -> Vec<((TableId, Kind), TableKeys)> { CountKeys, CountedKeys(counts) => counts }
    fn db_size(table: TableId, map: SlotMap) -> u64 { DbSize { table, map }, Count(count) => count }
    fn count_keys_in_slot(table: TableId, slot: Slot) -> u64 { CountKeysInSlot { table, slot }, Count(count) => count }
    fn slot_sizes(table: TableId, from: Slot, last: Slot) -> Vec<(Slot, u64)> {
        SlotSizes { table, from, last }, SlotSizes(sizes) => sizes
    }
    fn keys(table: TableId, map: SlotMap, pattern: Bytes, limit_bytes: usize, client: Weak<()>) -> Vec<Bytes> {
        Keys { table, map, pattern, limit_bytes, client }, Keys(names) => names
    }
    fn keys_in_slot(table: TableId, slot: Slot, count: usize) -> Vec<Bytes> {
        KeysInSlot { table, slot, count }, Keys(names) => names
    }
    fn random_key(table: TableId, map: SlotMap, seed: u64) -> (Option<Bytes>, u64) {
        RandomKey { table, map, seed }, RandomKey(name, weight) => (name, weight)
    }
    fn scan(page: ScanRequest) -> (Vec<Bytes>, Option<(Slot, u32)>) {
        Scan(page.into()), Scanned { keys, next } => (keys, next)
    }
    fn range(range: Arc<RangeRequest>) -> Vec<Ranged> { Range(range), Range(by_shard) => by_shard }
    fn delete_by_pattern(which: PatternDeleteRequest) -> u64 { Sweep(which.into()), Count(count) => count }
    fn watch_keys(client: u64, table: TableId, names: Arc<[Bytes]>) -> Vec<(usize, Mark)> {
        WatchKeys { client, table, names, moves: false }, KeysWatched(marks) => marks
    }

    fn replication(request: ReplicationRequest) -> Reply { Replication(request), Replication(reply) => reply }
    fn top(request: ReplicationRequest) -> Rankings { Replication(request), Rankings(rankings) => *rankings }
}
