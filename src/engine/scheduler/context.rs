//! What all components of a core share: the settings, the time of the turn, the slot map, and the jobs and messages
//! that leave the core when the turn is committed.
//!
//! The context knows neither the shards nor the components that use it.

use super::disk_bound::{DiskBound, DiskSettings};
use super::expiry_held::ExpiryHeld;
use super::incomplete::Incomplete;
use super::jobs::{Background, CorePools, JobResult, Jobs};
use super::keyspace_events::{self, Notice};
use super::messages::{Answer, CoreResponse, Message, Requester};
use super::published::Published;
use super::recorders::Recorders;
use crate::routing::topology::SlotMap;
use crate::shard::call::Call;
use crate::shard::latch::LatchTarget;
use crate::shard::snapshot::Readers;
use bytes::Bytes;
use haypile_base::clock::Clock;
use haypile_base::config::Config;
use haypile_base::keyevent::{Classes, Event};
use haypile_base::limits;
use haypile_base::metrics::latency::Events;
use haypile_base::metrics::{CoreStats, CoreTimes};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CoreId, ShardId, SlotHash, TableId};
use haypile_base::util::latest::LatestCopy;
use haypile_commands::command::flag;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::StoreError;
use haypile_storage::store::tx::{Located, Scope, Unprepared};
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

/// The settings of a core. CONFIG SET may change the last four fields; the others never change.
#[derive(Clone, Copy)]
pub struct CoreSettings {
    pub core: CoreId,
    pub hash: SlotHash,
    pub tables: u32,
    pub value_max_bytes: u64,
    /// Elements that one reply may have; 0: any number.
    pub reply_max_elements: u64,
    /// The most bytes of a reply that is built entirely in memory; 0: no limit.
    pub reply_max_bytes: u64,
    /// The number of replicas that must have a write before it is acknowledged to the client.
    pub consensus_level: u32,
    /// The keyspace events that are published.
    pub notify: Classes,
}

/// Keys that expire later than this limit are not deleted, although they are invisible: DEBUG SET-ACTIVE-EXPIRE.
#[derive(Clone, Copy)]
pub struct ExpireLimit {
    until_ms: u64,
    /// When the limit lapses, by the monotonic clock.
    ends_ms: u64,
}

impl ExpireLimit {
    pub const NONE: ExpireLimit = ExpireLimit { until_ms: u64::MAX, ends_ms: u64::MAX };

    /// A limit of 0 lasts, as in Redis. Any other time comes from an import tool that may be killed, so the tool has to
    /// renew it.
    pub fn new(until_ms: u64, clock: &Clock) -> ExpireLimit {
        let ends_ms = match until_ms {
            0 | u64::MAX => u64::MAX,
            _ => clock.monotonic_ms() + limits::EXPIRE_LIMIT_LASTS_MS,
        };
        ExpireLimit { until_ms, ends_ms }
    }

    /// Keys are deleted only when commands name them.
    pub fn is_lazy(&self) -> bool {
        self.until_ms == 0
    }

    /// Whether the limit comes from an import tool, which has to renew it.
    fn is_passing(&self) -> bool {
        self.ends_ms != u64::MAX
    }

    /// Keys that expire up to this time may be deleted.
    pub fn until_ms(&self, clock: &Clock) -> u64 {
        let until_ms = if clock.monotonic_ms() < self.ends_ms { self.until_ms } else { u64::MAX };
        until_ms.min(clock.now_ms())
    }
}

/// Called with whether the node is a replica, and whether the command may add data.
type OpenUnprepared = Box<dyn Fn(bool, bool) -> Arc<Unprepared> + Send>;

pub struct Context {
    pub setting: CoreSettings,
    pub clock: Clock,
    pub published: Arc<Published>,
    incomplete: LatestCopy<Incomplete>,
    pub map: SlotMap,
    /// CLIENT PAUSE is in force: keys are not expired either.
    pub paused_writes: bool,
    /// Writes are held for a failover: keys are not expired meanwhile.
    pub keeps_expired: bool,
    /// Clients that are reading long replies hold much of `maxmemory-clients`: further long replies wait.
    pub clients_lack_memory: bool,
    /// The longest that a long reply waits while `clients_lack_memory`. 0 once there is room again.
    pub memory_wait_ms: u64,
    pub expire_limit: ExpireLimit,
    pub disk: DiskBound,
    /// The marker file that carries an import tool's `expire_limit` over a restart. Only the first core has it.
    expiry_held: Option<Arc<ExpiryHeld>>,
    /// Readers of this core's shards on other threads. No generation is erased while one is left that may read it.
    pub readers: Readers,
    /// For the pools, which get them when the turn is committed.
    pub jobs: Jobs,
    /// Messages for other cores, sent when the turn is committed.
    pub outgoing: Vec<(CoreId, Message)>,
    /// Keyspace events that were not taken yet, in order.
    pub notices: Vec<Notice>,
    pub stats: CoreStats,
    pub times: CoreTimes,
    pub events: Events,
    pub recorders: Recorders,
    /// Internal: None if nothing takes unprepared elements to the logs.
    #[doc(hidden)]
    pub open_unprepared: Option<OpenUnprepared>,
    /// Seed for the random choices of the next command.
    seed: Cell<u64>,
}

impl Context {
    pub fn new(
        setting: CoreSettings,
        map: SlotMap,
        clock: Clock,
        pools: CorePools,
        published: Arc<Published>,
    ) -> Context {
        Context {
            disk: DiskBound::new(
                DiskSettings::of(&Config::default(), map.owners().len() as u16),
                setting.tables,
            ),
            setting,
            clock,
            published,
            incomplete: LatestCopy::default(),
            map,
            paused_writes: false,
            keeps_expired: false,
            clients_lack_memory: false,
            memory_wait_ms: 0,
            expire_limit: ExpireLimit::NONE,
            expiry_held: None,
            readers: Readers::default(),
            jobs: Jobs::new(pools),
            outgoing: Vec::new(),
            notices: Vec::new(),
            stats: CoreStats::default(),
            times: CoreTimes::default(),
            events: Events::default(),
            recorders: Recorders::default(),
            open_unprepared: None,
            seed: Cell::new(fastrand::u64(..)),
        }
    }

    #[inline]
    pub fn set_memory_wait(&mut self, wait_ms: u64) {
        (self.clients_lack_memory, self.memory_wait_ms) = (wait_ms > 0, wait_ms);
    }

    #[inline]
    pub fn incomplete(&self) -> Incomplete {
        self.published.incomplete.get_through(&self.incomplete)
    }

    /// Internal: for a command that runs on the pool to its end. `was_replica`: the node was one when it arrived.
    #[doc(hidden)]
    pub fn unprepared(&self, call: &Call<'_>, was_replica: bool) -> Option<Arc<Unprepared>> {
        let open =
            self.open_unprepared.as_ref().filter(|_| call.writes() && !self.published.has_earlier_peers())?;
        Some(open(was_replica, call.command.spec.has(flag::DENYOOM)))
    }

    /// Whether a full sync has begun for these keys. It may have since their command was admitted, so this is asked
    /// whenever the keys are read. No copy reaches a shard before its core would say yes.
    #[inline]
    pub(super) fn is_incomplete(&self, names: impl FnOnce() -> LatchTarget) -> bool {
        self.published.incomplete.is_any() && self.incomplete().hides(&names(), &self.map, self.setting.hash)
    }

    /// The same for a command on one shard.
    #[inline]
    pub(super) fn is_incomplete_for(&self, call: &Call<'_>) -> bool {
        self.is_incomplete(|| LatchTarget::Keys(call.key_names()))
    }

    /// At a start: if an import tool was holding expiry back, nothing is deleted until the tool sets a new limit or the
    /// limit lapses.
    pub fn resume_expire_limit(&mut self, data_dir: &Path) {
        const BEFORE_ALL_KEYS_MS: u64 = 1;
        let held = ExpiryHeld::of(data_dir);
        if held.is_wanted() {
            // Other cores may have replayed their logs for long since the clock was read.
            self.clock.tick();
            self.expire_limit = ExpireLimit::new(BEFORE_ALL_KEYS_MS, &self.clock);
        }
        self.expiry_held = (self.setting.core == CoreId(0)).then(|| Arc::new(held));
    }

    /// Sets the limit, and responds once the next start would know of it.
    pub fn limit_expiry(&mut self, until_ms: u64, to: Requester) {
        let core = self.setting.core;
        self.set_expire_limit(ExpireLimit::new(until_ms, &self.clock), move || {
            response_result(core, to, Ok(CoreResponse::Done))
        });
    }

    /// Ends a limit that was not renewed, so that a tool that is gone does not hold expiry back after every later
    /// start.
    pub fn end_lapsed_expire_limit(&mut self) {
        if self.clock.monotonic_ms() >= self.expire_limit.ends_ms {
            self.set_expire_limit(ExpireLimit::NONE, || JobResult::Nothing);
        }
    }

    fn set_expire_limit(&mut self, limit: ExpireLimit, then: impl FnOnce() -> JobResult + Send + 'static) {
        self.expire_limit = limit;
        let held = self.expiry_held.clone().inspect(|held| held.want(limit.is_passing()));
        self.jobs.background(Background::Files, move || {
            if let Some(held) = held {
                held.settle();
            }
            then()
        });
    }

    pub fn owner_of(&self, shard: ShardId) -> CoreId {
        self.map.owner(shard)
    }

    /// The hash that maps a table's keys to its slots.
    pub fn hash_of(&self, table: TableId) -> SlotHash {
        self.map.hash_of(table, self.setting.hash)
    }

    /// Whether this node may expire or evict keys now. That is the primary's work, and it rests while writes are paused.
    pub(super) fn may_delete_keys(&self) -> bool {
        !self.published.is_read_only() && !self.paused_writes && !self.keeps_expired
    }

    /// Whether the writes of a table need no replica.
    pub fn is_async(&self, table: TableId) -> bool {
        self.published.is_async(table, self.setting.consensus_level)
    }

    /// What a handler is given to run with. `steps_max`: rows and elements it may touch before it must leave the
    /// core.
    pub fn scope(&self, table: TableId, steps_max: u32) -> Scope {
        let CoreSettings { tables, value_max_bytes, reply_max_elements, .. } = self.setting;
        let hash = self.hash_of(table);
        let (now_ms, seed) = (self.clock.now_ms(), self.seed.get());
        self.seed.set(seed.wrapping_add(1));
        Scope {
            table,
            hash,
            key: None,
            tables,
            now_ms,
            ignore_expiry: false,
            value_max_bytes,
            steps_max,
            reply_max_elements,
            named_only: !self.map.serves_all(),
            beyond: false,
            seed,
            notify: self.setting.notify,
            notes_misses: false,
            full: self.disk.full,
        }
    }

    /// The scope of multi-shard transactions. A pause of slots waits for those that have begun, so it does not restrict
    /// their keys.
    pub fn scope_of_multi_shard(&self, hash: SlotHash) -> Scope {
        Scope { hash, named_only: self.map.assigned().is_some(), ..self.scope(TableId(0), u32::MAX) }
    }

    pub fn scope_of(&self, call: &Call<'_>, steps_max: u32) -> Scope {
        let key = call.slot.map(|slot| Located::new(call.args.get(1), slot));
        let scope = Scope { key, ..self.scope(call.table, steps_max) };
        call.command.scope(scope, self.published.is_replica())
    }

    /// Takes the events out of the reply of a command whose effects are accepted: see `keyspace_events::take_events`.
    #[inline]
    pub fn note_events(&mut self, shard: ShardId, reply: Reply, lsn: Lsn) -> Reply {
        let Reply::Noted(noted) = reply else { return reply };
        keyspace_events::take_events(noted, (shard, lsn), self.setting.notify, &mut self.notices)
    }

    #[inline]
    pub fn send(&mut self, to: CoreId, message: Message) {
        self.outgoing.push((to, message));
    }

    /// Answers that follow each other to one core share a message.
    #[inline]
    pub(super) fn send_answer(&mut self, to: CoreId, answer: Answer) {
        const ANSWERS: usize = 8;
        if let Some((last, Message::Answers(answers))) = self.outgoing.last_mut()
            && *last == to
        {
            return answers.push(answer);
        }
        let mut answers = Vec::with_capacity(ANSWERS);
        answers.push(answer);
        self.send(to, Message::Answers(answers));
    }

    /// Answers a `CoreRequest`.
    pub fn respond(&mut self, (to, ticket): Requester, response: CoreResponse) {
        let core = self.setting.core;
        self.send(to, Message::Tell { ticket, core, tell: response });
    }

    /// Responds to a `CoreRequest` with the result of `work`, which runs on the pool. Slots that are emptied meanwhile
    /// are not erased under it.
    pub fn respond_from_pool(
        &mut self,
        to: Requester,
        work: impl FnOnce() -> Result<CoreResponse, StoreError> + Send + 'static,
    ) {
        let core = self.setting.core;
        self.scan_on_pool(move || response_result(core, to, work()));
    }

    /// Runs a job that reads keys without latching them. Slots that are emptied meanwhile are not erased under it.
    pub(crate) fn scan_on_pool(&mut self, job: impl FnOnce() -> JobResult + Send + 'static) {
        let guard = self.readers.begin();
        self.jobs.read(false, move || {
            let _guard = guard;
            job()
        });
    }

    /// Notes that a key was deleted because it had expired.
    pub fn note_expired(&mut self, shard: ShardId, table: TableId, key: &Bytes, lsn: Lsn) {
        self.stats.expired_keys += 1;
        self.notify((Classes::EXPIRED, "expired"), table, key, (shard, lsn));
    }

    pub(crate) fn note_evicted(&mut self, shard: ShardId, table: TableId, key: &Bytes, lsn: Lsn) {
        self.stats.evicted_keys += 1;
        self.notify((Classes::EVICTED, "evicted"), table, key, (shard, lsn));
    }

    fn notify(
        &mut self,
        (class, name): (Classes, &'static str),
        table: TableId,
        key: &Bytes,
        of: (ShardId, Lsn),
    ) {
        if self.setting.notify.has(class) {
            let event = Event { name, table, key: key.clone() };
            keyspace_events::notice(&event, of, self.setting.notify, &mut self.notices);
        }
    }

    /// Adds the reply of `DROP_EXPIRED`, the number of hash fields that it has deleted, to the statistics.
    pub fn count_expired_fields(&mut self, reply: &Reply) {
        if let Reply::Int(fields) = reply {
            self.stats.expired_fields += fields.unsigned_abs();
        }
    }
}

/// The result of a job that answers a `CoreRequest` of another core.
pub fn response_result(
    core: CoreId,
    (to, ticket): Requester,
    answer: Result<CoreResponse, StoreError>,
) -> JobResult {
    let response = answer.unwrap_or_else(|error| {
        tracing::error!(%error, "reading keys failed");
        CoreResponse::Failed(error.to_string())
    });
    JobResult::Told { to, message: Box::new(Message::Tell { ticket, core, tell: response }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_to_the_expiry_ends_by_itself() {
        let mut clock = Clock::manual(5_000_000);
        let [none, moment, never] = [u64::MAX, 4_000, 0].map(|until_ms| ExpireLimit::new(until_ms, &clock));
        let until = |clock: &Clock| [none, moment, never].map(|limit| limit.until_ms(clock));
        assert_eq!(until(&clock), [5_000_000, 4_000, 0]);
        clock.advance_ms(limits::EXPIRE_LIMIT_LASTS_MS - 1);
        assert_eq!(until(&clock), [clock.now_ms(), 4_000, 0]);
        clock.advance_ms(1);
        assert_eq!(until(&clock), [clock.now_ms(), clock.now_ms(), 0]);
    }
}
