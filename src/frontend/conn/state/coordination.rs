//! What a core coordinates now: multi-shard transactions, large commands and requests to other cores.

use crate::conn::client::pending::ReplyTicket;
use crate::request::multi_shard::MultiShardTransaction;
use crate::request::{Later, Then};
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::limits::distributed::NEW_TABLE_RETRY_MS;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, TableId};
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, MultiShardId};
use haypile_engine::scheduler::window::Window;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;

/// What to do when all responses to a request have arrived.
pub(crate) enum OnResponses {
    Then(ReplyTicket, Then),
    /// The reply was sent before; this only updates the node's state.
    Later(Later),
    /// The other nodes have been asked for the scripts that the next command of this connection names.
    ScriptsFound(u64),
    /// The replication thread has added this table to the cluster, or has failed to.
    TableAdded(TableId),
    /// The registry has been asked whether the database that this connection has selected has a table.
    TableSought(u64, TableId),
    /// The request follows the writes of a client that has disconnected, so these have reached their cores.
    WritesArrived,
}

/// A request to other cores whose responses are outstanding.
pub(crate) struct OpenRequest {
    pub responses: Vec<Option<CoreResponse>>,
    pub outstanding: usize,
    pub end: OnResponses,
    /// The request is about the set of all keys, as for SCAN and DBSIZE.
    pub about_keys: bool,
}

/// A request for the table of a database that clients of this core wait for.
pub(crate) enum TableRequest {
    Open,
    /// `at_ms` is by the monotonic clock.
    Failed {
        error: ClientError,
        at_ms: u64,
    },
}

/// The question whether a database has a table, for a command that only counts or lists its keys.
pub(crate) struct TableSearch {
    /// The number of the command's reply. The outcome holds for no later command.
    pub seq: u64,
    pub outcome: Option<Result<(), ClientError>>,
}

fn outcome_of(responses: Vec<CoreResponse>) -> Result<(), ClientError> {
    match responses.into_iter().next() {
        Some(CoreResponse::Replication(Reply::Error(error))) => Err(error),
        _ => Ok(()),
    }
}

/// A multi-shard transaction that is under way.
pub(crate) struct RunningMultiShard {
    pub ticket: ReplyTicket,
    pub transaction: MultiShardTransaction,
    pub is_large: bool,
}

/// A large command whose keys are being located on the pool.
pub(crate) struct Planning {
    pub ticket: ReplyTicket,
    pub protocol: Protocol,
}

/// Everything that this core coordinates now, by number.
#[derive(Default)]
pub struct Coordination {
    pub(in crate::conn) transactions: FxHashMap<u64, RunningMultiShard>,
    pub(in crate::conn) planning: FxHashMap<u64, Planning>,
    /// Number of large commands in `transactions` and `planning`.
    pub(in crate::conn) large_commands: usize,
    /// Connections whose large command waits until another one has ended.
    pub(in crate::conn) large_commands_waiting: Vec<u64>,
    /// Number of running transactions that may read any key of their table, and those that wait to be
    /// started.
    pub(in crate::conn) table_reads: usize,
    pub(in crate::conn) table_reads_waiting: VecDeque<u64>,
    /// The other transactions that fetch values.
    pub(in crate::conn) window: Window<u64>,
    pub(in crate::conn) requests: FxHashMap<u64, OpenRequest>,
    pub(in crate::conn) new_tables: FxHashMap<TableId, TableRequest>,
    /// By connection.
    pub(in crate::conn) table_searches: FxHashMap<u64, TableSearch>,
    /// Replies that are sent at a given time, by the monotonic clock.
    pub(in crate::conn) delayed: Vec<(u64, ReplyTicket, Reply)>,
    /// Requests that are sent to all cores at the next tick.
    pub(in crate::conn) delayed_requests: Vec<(CoreRequest, OnResponses)>,
    next: u64,
}

impl Coordination {
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty() && self.planning.is_empty() && self.requests.is_empty()
    }

    pub fn has_delayed(&self) -> bool {
        !self.delayed.is_empty() || !self.delayed_requests.is_empty()
    }

    /// Whether multi-shard transactions that may write are under way, or writes of a client that has
    /// disconnected.
    pub fn writes(&self) -> bool {
        self.transactions.values().any(|of| of.transaction.writes())
            || !self.planning.is_empty()
            || self.requests.values().any(|of| matches!(of.end, OnResponses::WritesArrived))
    }

    /// Whether one more large command may start. If not, its connection is resumed when another one has
    /// ended.
    pub fn admits_large_command(&mut self, conn: u64) -> bool {
        let admits = self.large_commands < limits::LARGE_COMMANDS_PER_CORE_MAX;
        if !admits && !self.large_commands_waiting.contains(&conn) {
            self.large_commands_waiting.push(conn);
        }
        admits
    }

    /// Takes the replication thread's response to a request for a table.
    pub(crate) fn table_added(&mut self, table: TableId, responses: Vec<CoreResponse>, at_ms: u64) {
        match outcome_of(responses) {
            Ok(()) => self.new_tables.remove(&table),
            Err(error) => self.new_tables.insert(table, TableRequest::Failed { error, at_ms }),
        };
    }

    pub(crate) fn table_sought(
        &mut self,
        (conn, table): (u64, TableId),
        responses: Vec<CoreResponse>,
        at_ms: u64,
    ) {
        let outcome = outcome_of(responses);
        if let Err(error) = outcome.clone()
            && !matches!(self.new_tables.get(&table), Some(TableRequest::Open))
        {
            self.new_tables.insert(table, TableRequest::Failed { error, at_ms });
        }
        self.table_searches.entry(conn).and_modify(|search| search.outcome = Some(outcome));
    }

    /// Fails if a request about this table has just failed. The rest of a pipeline must not wait for the same
    /// failure one by one.
    pub(crate) fn may_ask_for(&self, table: TableId, now_ms: u64) -> Result<(), ClientError> {
        match self.new_tables.get(&table) {
            Some(TableRequest::Failed { error, at_ms }) if now_ms < at_ms + NEW_TABLE_RETRY_MS => {
                Err(error.clone())
            }
            _ => Ok(()),
        }
    }

    /// The lowest number of anything that starts from now on.
    pub fn next_number(&self) -> u64 {
        self.next + 1
    }

    /// Whether a command on keys with a number below `number` is under way or, with `with_key_scans`, a
    /// request about all keys.
    pub fn has_older(&self, number: u64, with_key_scans: bool) -> bool {
        let requests = self.requests.iter().filter(|(_, request)| with_key_scans && request.about_keys);
        self.transactions
            .keys()
            .chain(self.planning.keys())
            .chain(requests.map(|(of, _)| of))
            .any(|of| *of < number)
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(crate) fn multi_shard_id(&mut self, core: CoreId, ticket: ReplyTicket) -> MultiShardId {
        MultiShardId { core, number: self.number(), conn: ticket.conn() }
    }
}
