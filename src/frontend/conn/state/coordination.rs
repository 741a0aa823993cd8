//! What a core coordinates now: multi-shard transactions, large commands and requests to other cores.

use super::holding::WriteGuard;
use crate::conn::client::connection::Connections;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::post::Post;
use crate::conn::tasks::Mailbox;
use crate::request::multi_shard::MultiShardTransaction;
use haypile_base::resp::encode::Protocol;
use haypile_base::slot::CoreId;
use haypile_base::{invariant, limits};
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse, Message, MultiShardId};
use haypile_engine::scheduler::window::Window;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;

/// How many commands that may read any key of a table (SORT with patterns) run at once on each core.
const TABLE_READS_MAX: usize = 2;

/// A request to other cores whose responses are outstanding.
struct OpenRequest {
    responses: Vec<(CoreId, CoreResponse)>,
    expected: usize,
    asker: Mailbox<Vec<CoreResponse>>,
    /// The request is about the set of all keys, as for SCAN and DBSIZE.
    about_keys: bool,
}

/// A multi-shard transaction that is under way.
pub(crate) struct RunningMultiShard {
    pub ticket: ReplyTicket,
    pub transaction: MultiShardTransaction,
    pub is_large: bool,
    pub _write: Option<WriteGuard>,
}

/// A large command whose keys are being located on the pool.
pub(crate) struct Planning {
    pub ticket: ReplyTicket,
    pub protocol: Protocol,
    pub _write: WriteGuard,
}

/// Everything that this core coordinates now, by number.
#[derive(Default)]
pub struct Coordination {
    pub(in crate::conn) transactions: FxHashMap<u64, RunningMultiShard>,
    planning: FxHashMap<u64, Planning>,
    /// Number of large commands in `transactions` and `planning`.
    large_commands: usize,
    /// Connections whose large command waits until another one has ended.
    large_commands_waiting: Vec<u64>,
    /// Number of running transactions that may read any key of their table, and those that wait to be
    /// started.
    table_reads: usize,
    table_reads_waiting: VecDeque<u64>,
    /// Limits how many other transactions fetch values at once, by the length of their replies.
    pub(in crate::conn) window: Window<u64>,
    requests: FxHashMap<u64, OpenRequest>,
    next: u64,
}

impl Coordination {
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty() && self.planning.is_empty() && self.requests.is_empty()
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Whether multi-shard transactions that may write are under way.
    pub fn writes(&self) -> bool {
        self.transactions.values().any(|of| of.transaction.writes()) || !self.planning.is_empty()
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

    pub(crate) fn begin_planning(&mut self, planning: Planning) -> u64 {
        let number = self.number();
        self.planning.insert(number, planning);
        self.large_commands += 1;
        number
    }

    pub(crate) fn end_planning(&mut self, number: u64) -> Planning {
        self.planning.remove(&number).expect("each plan was asked for once")
    }

    /// Retries all connections that wait with a large command, since some may be gone.
    pub(crate) fn end_large_command(&mut self, connections: &mut Connections) {
        self.large_commands -= 1;
        self.large_commands_waiting.drain(..).for_each(|conn| connections.retry(conn));
    }

    pub(crate) fn start(&self, number: u64, map: &SlotMap, post: &mut Post) {
        self.transactions[&number]
            .transaction
            .start(|shard, step| post.send(map.owner(shard), Message::Step(step)));
    }

    /// As `start`, for a command that may read any key of a table. Few run at a time: each must find a thread at once,
    /// or writes would wait for it.
    pub(crate) fn start_table_read(&mut self, number: u64, map: &SlotMap, post: &mut Post) {
        if self.table_reads >= TABLE_READS_MAX {
            return self.table_reads_waiting.push_back(number);
        }
        self.table_reads += 1;
        self.start(number, map, post);
    }

    pub(crate) fn end_table_read(&mut self, map: &SlotMap, post: &mut Post) {
        match self.table_reads_waiting.pop_front() {
            Some(next) => self.start(next, map, post),
            None => self.table_reads -= 1,
        }
    }

    /// Returns the number of a request, and the mailbox that gets all its responses, in the order of the cores.
    pub(crate) fn open_request(
        &mut self,
        request: &CoreRequest,
        expected: usize,
    ) -> (u64, Mailbox<Vec<CoreResponse>>) {
        let (number, asker, about_keys) = (self.number(), Mailbox::default(), request.looks_at_keys());
        let open = OpenRequest { responses: Vec::new(), expected, asker: asker.clone(), about_keys };
        self.requests.insert(number, open);
        (number, asker)
    }

    /// Returns whether this response was the last.
    pub(crate) fn take_response(&mut self, number: u64, core: CoreId, response: CoreResponse) -> bool {
        let open = self.requests.get_mut(&number).expect("each core responds once");
        let at =
            open.responses.binary_search_by_key(&core, |(of, _)| *of).expect_err("each core responds once");
        open.responses.insert(at, (core, response));
        if open.responses.len() < open.expected {
            return false;
        }
        open.asker.send(open.responses.drain(..).map(|(_, response)| response).collect());
        self.requests.remove(&number);
        true
    }

    pub(crate) fn check(&self) {
        let large = self.transactions.values().filter(|of| of.is_large).count() + self.planning.len();
        invariant!(large == self.large_commands, "{large} large commands are counted as such");
        invariant!(
            large > 0 || self.large_commands_waiting.is_empty(),
            "a large command waits only for another"
        );
        let reads = self.transactions.values().filter(|of| of.transaction.reads_table()).count();
        invariant!(
            self.table_reads == reads.min(TABLE_READS_MAX),
            "of {reads} table reads, as many run as may"
        );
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

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(crate) fn multi_shard_id(&mut self, core: CoreId, ticket: ReplyTicket) -> MultiShardId {
        MultiShardId { core, number: self.number(), conn: ticket.conn() }
    }
}
