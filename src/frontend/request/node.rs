//! What each core knows of its node: configuration, slot map, rates. Every core has its own copy and changes
//! only that one.

use super::hot_keys::HotKeys;
use super::non_atomic::NonAtomicWrites;
use haypile_base::clock::steady_ms;
use haypile_base::config::Config;
use haypile_base::metrics::CoreStats;
use haypile_base::slot::assignment::Role;
use haypile_base::slot::copies::SlotCopies;
use haypile_base::slot::set::TableSlots;
use haypile_base::slot::{CoreId, Slot, SlotHash, TableId};
use haypile_base::util::latest::LatestCopy;
use haypile_base::util::locked;
use haypile_commands::pubsub::audience::Audience;
use haypile_engine::routing::cluster_view::ClusterView;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{TableKeys, TableRates};
use haypile_engine::scheduler::published::Published;
use haypile_io::tls::rules::TlsRules;
use haypile_replication::archive::status::ArchiveStatus;
use haypile_replication::protocol::status::{SharedStatus, Status};
use haypile_storage::checkpoint::status::Saves;
use haypile_storage::store::row::Kind;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

/// A core as cluster clients see it: a node with its own port.
#[derive(Clone, Debug)]
pub struct CoreAddress {
    pub core: CoreId,
    /// 40 hex digits.
    pub id: String,
    pub port: u16,
}

/// One core's view of the node.
pub struct Node {
    pub core: CoreId,
    pub cores: u16,
    /// Slot hash of tables without a number of slots of their own; `Context::hash_of` returns the hash of a
    /// given table.
    pub hash: SlotHash,
    pub map: SlotMap,
    pub config: Arc<Config>,
    newest_config: Arc<Mutex<Arc<Config>>>,
    /// The file that CONFIG REWRITE writes.
    pub config_file: Option<PathBuf>,
    /// Identity of the data directory, 40 hex digits.
    pub run_id: String,
    /// By the monotonic clock, like `monotonic_ms`.
    pub started_ms: u64,
    /// The time of the last tick, for computing how long ago something was. A turn's own time is in `Ctx`.
    pub monotonic_ms: u64,
    /// Memory that the process used when it started, bytes.
    pub startup_bytes: u64,
    /// The cores' own ports, if shard-aware ports are configured.
    pub addresses: Vec<CoreAddress>,
    /// Result of the last exact key count. Shared by all cores, so that each reports the same; locked only by
    /// INFO keyspace, for a copy.
    pub key_count: Arc<Mutex<KeyCount>>,
    /// Who is subscribed to what, on all cores.
    pub audience: Arc<Audience>,
    /// Status published by the replication thread. Locked only briefly, to read or copy it.
    status: Arc<SharedStatus>,
    /// This core's copy of the view for cluster clients.
    cluster_view: LatestCopy<Option<Arc<ClusterView>>>,
    /// `None` unless some primary of a cluster has slots with different replicas.
    pub(crate) slot_copies: Option<Arc<SlotCopies>>,
    slot_copies_version: u64,
    /// That of `Published`. None if it is empty.
    pub(crate) with_full_replicas: Option<Arc<TableSlots>>,
    with_full_replicas_version: u64,
    pub(crate) non_atomic_writes: Arc<NonAtomicWrites>,
    pub(crate) hot_keys: HotKeys,
    /// None: nothing is shared with a replication thread.
    pub published: Option<Arc<Published>>,
    /// Backups of this node. Shared by all cores.
    pub saves: Arc<Saves>,
    pub archive: Arc<ArchiveStatus>,
    /// Certificates of encrypted connections.
    pub tls: Arc<TlsRules>,
    commands: Rate,
    client_commands: Rate,
    input_bytes: Rate,
    output_bytes: Rate,
    /// In sharding mode, by table: counts and rates of all commands on keys, and of those that write.
    tables: BTreeMap<TableId, [(u64, Rate); 2]>,
}

impl Node {
    /// The view of one core at the start.
    pub fn new(setup: CoreSetup, config: Arc<Config>, shared: NodeShared) -> Node {
        let NodeShared { newest_config, key_count, audience, status, saves, archive, tls, startup_bytes } =
            shared;
        Node {
            newest_config,
            status,
            cluster_view: LatestCopy::default(),
            slot_copies: None,
            slot_copies_version: 0,
            with_full_replicas: None,
            with_full_replicas_version: 0,
            non_atomic_writes: Arc::default(),
            hot_keys: HotKeys::default(),
            published: None,
            core: setup.core,
            cores: setup.cores,
            hash: setup.hash,
            map: setup.map,
            config,
            config_file: setup.config_file,
            run_id: setup.run_id,
            started_ms: steady_ms(),
            monotonic_ms: steady_ms(),
            startup_bytes,
            addresses: setup.addresses,
            key_count,
            audience,
            saves,
            archive,
            tls,
            commands: Rate::default(),
            client_commands: Rate::default(),
            input_bytes: Rate::default(),
            output_bytes: Rate::default(),
            tables: BTreeMap::new(),
        }
    }

    /// Lane number of the replication thread: the cores come first, then the admin port, then the replication
    /// thread.
    pub fn replication_lane(&self) -> CoreId {
        CoreId(self.cores + 1)
    }

    /// What CONFIG SET changes. Each core then takes it as its `config`.
    pub fn newest_config(&self) -> MutexGuard<'_, Arc<Config>> {
        locked(&self.newest_config)
    }

    #[must_use]
    pub fn status(&self) -> Status {
        self.status.snapshot()
    }

    /// Such a node takes writes for all slots, so to clients it is a primary even while it leads none.
    pub(crate) fn is_in_cluster(&self) -> bool {
        self.map.own().is_some()
    }

    /// What cluster clients are shown of the cluster. None: this node is in no cluster, or not all of its
    /// primaries have ports for such clients.
    pub(crate) fn cluster_view(&self) -> Option<Arc<ClusterView>> {
        self.cluster_view.get(self.status.cluster_view(), |view| view.map(Arc::new))
    }

    /// Once in a turn, as `update_slot_copies`.
    #[inline]
    pub(crate) fn update_full_replicas(&mut self) {
        let Some(latest) = self.published.as_ref().map(|published| &published.with_full_replicas) else {
            return;
        };
        let version = latest.version();
        if std::mem::replace(&mut self.with_full_replicas_version, version) != version {
            let slots = (*latest.get()).clone();
            self.with_full_replicas = (!slots.is_empty()).then(|| Arc::new(slots));
        }
    }

    /// Returns whether `slot_copies` has changed. It must not between two verdicts on one command.
    #[inline]
    pub(crate) fn update_slot_copies(&mut self) -> bool {
        let latest = self.status.slot_copies();
        let before = std::mem::replace(&mut self.slot_copies_version, latest.version());
        let has_changed = before != self.slot_copies_version;
        if has_changed {
            self.slot_copies = latest.get().map(Arc::new);
        }
        has_changed
    }

    /// Whether this node has just started, and does not know yet what to show to cluster clients. They would
    /// keep any address that they were told meanwhile.
    pub(crate) fn awaits_cluster_view(&self) -> bool {
        self.map.own().is_some() && !self.addresses.is_empty() && self.status.cluster_view().version() == 0
    }

    /// `change` must not do more than assign.
    pub fn change_status(&self, change: impl FnOnce(&mut Status)) {
        self.status.change(change);
    }

    /// In a cluster: whether this node's lease has expired. Other nodes may then have elected other primaries
    /// for its slots, and it serves nothing until it knows.
    pub fn is_lapsed(&self) -> bool {
        self.published.as_ref().is_some_and(|published| published.is_lease_over())
    }

    /// In a cluster: the epoch of its map, and the newest in which slots were given to this node. 0: none.
    pub fn epochs(&self) -> (u32, u32) {
        self.published.as_ref().map_or((0, 0), |published| published.epochs())
    }

    /// Takes the time of a tick, and updates the rates from the core's counters.
    pub fn note_work(&mut self, monotonic_ms: u64, stats: &CoreStats) {
        self.monotonic_ms = monotonic_ms;
        self.commands.note(monotonic_ms, stats.commands);
        self.input_bytes.note(monotonic_ms, stats.input_bytes);
        self.output_bytes.note(monotonic_ms, stats.output_bytes);
        for (count, rate) in self.tables.values_mut().flatten() {
            rate.note(monotonic_ms, *count);
        }
    }

    /// Updates and returns the rate of the commands of this core's clients. The commands of other nodes are
    /// counted only when statistics are requested, which a node of a cluster does twice a second.
    pub(crate) fn client_rate(&mut self, monotonic_ms: u64, stats: &CoreStats) -> u64 {
        self.client_commands.note(monotonic_ms, stats.client_commands());
        self.client_commands.per_second
    }

    /// Whether another node answers reads of this slot for clients of this one. `readonly`: see `Session`.
    pub fn has_read_elsewhere(&self, table: TableId, slot: Slot, readonly: bool) -> bool {
        let is_here = match self.map.role(table, slot) {
            Role::Primary => true,
            Role::Follows(_) => readonly,
            Role::Moved(_) | Role::Leaving(_) | Role::Absent => false,
        };
        self.config.slot_forward && !is_here
    }

    /// Counts a command on keys of this table.
    pub fn note_table(&mut self, table: TableId, writes: bool) {
        let [all, written] = self.tables.entry(table).or_default();
        all.0 += 1;
        written.0 += u64::from(writes);
    }

    pub fn table_rates(&self) -> Vec<(TableId, TableRates)> {
        let rates = |[all, written]: &[(u64, Rate); 2]| TableRates {
            commands: all.0,
            writes: written.0,
            qps: all.1.per_second,
            write_qps: written.1.per_second,
        };
        self.tables.iter().map(|(table, counts)| (*table, rates(counts))).collect()
    }

    /// Fills in the core's rates of the last whole second.
    pub fn fill_rates(&self, stats: &mut CoreStats) {
        stats.ops_per_second = self.commands.per_second;
        stats.input_bytes_per_second = self.input_bytes.per_second;
        stats.output_bytes_per_second = self.output_bytes.per_second;
    }
}

/// State that all cores share.
#[derive(Clone, Default)]
pub struct NodeShared {
    pub newest_config: Arc<Mutex<Arc<Config>>>,
    pub key_count: Arc<Mutex<KeyCount>>,
    pub audience: Arc<Audience>,
    pub status: Arc<SharedStatus>,
    pub saves: Arc<Saves>,
    pub archive: Arc<ArchiveStatus>,
    pub tls: Arc<TlsRules>,
    pub startup_bytes: u64,
}

/// What a core is told about itself and its node when it starts.
pub struct CoreSetup {
    pub core: CoreId,
    pub cores: u16,
    pub hash: SlotHash,
    pub map: SlotMap,
    pub config_file: Option<PathBuf>,
    pub run_id: String,
    pub addresses: Vec<CoreAddress>,
}

/// The rate of a counter per second, measured once a second.
#[derive(Default)]
struct Rate {
    since_ms: u64,
    count: u64,
    per_second: u64,
}

impl Rate {
    fn note(&mut self, monotonic_ms: u64, count: u64) {
        let elapsed_ms = monotonic_ms.saturating_sub(self.since_ms);
        if elapsed_ms >= 1000 {
            self.per_second = count.saturating_sub(self.count) * 1000 / elapsed_ms;
            (self.since_ms, self.count) = (monotonic_ms, count);
        }
    }
}

/// State of the exact key count that `INFO keyspace 1` starts, and the result of the last one.
#[derive(Clone, Debug, Default)]
pub struct KeyCount {
    /// When the last count was started, milliseconds since the epoch (0: never), and by the monotonic clock.
    pub started_ms: u64,
    pub started_monotonic_ms: u64,
    pub running: bool,
    /// How long the count that produced `keys` took. `None`: none has finished yet.
    pub duration_ms: Option<u64>,
    pub keys: BTreeMap<(TableId, Kind), TableKeys>,
}
