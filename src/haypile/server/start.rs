//! Starts a node: opens the data directory, recovers the shards, starts the cores and the threads beside them, and
//! waits until they stop.
//!
//! Must not know a command: nothing of this file runs while clients are served.

use super::backend::Rings;
use super::cpu_plan::CpuPlan;
use super::datadir::DataDir;
use super::open_files::Descriptors;
use super::opening::{open_data, open_shards};
use super::pools::Pools;
use super::signals::{self, Starting, StopWait};
use super::{Purpose, backend, databases, disk_bound, listen, placing, reserve, users};
use crate::adminport::{self, Attached, Cores, Facts, Hosts};
use crate::cluster_backup::agent::Agent;
use haypile_base::clock::Clock;
use haypile_base::config::{Config, InstanceMode, Loaded, role, unsynced};
use haypile_base::error::Fault;
use haypile_base::knobs::Knob;
use haypile_base::limits::{self, MemoryBudget};
use haypile_base::slot::CoreId;
use haypile_base::slot::assignment::{Assignment, Peer};
use haypile_base::util::exit;
use haypile_cluster::overview::SharedOverview;
use haypile_cluster::registry::{AnyRegistry, open as open_registry};
use haypile_cluster::topology::Topology;
use haypile_commands::program::registry;
use haypile_commands::program::script;
use haypile_commands::pubsub::audience::Audience;
use haypile_control::codis::sent;
use haypile_control::common::node::NodeInfo;
use haypile_control::primary::{lost_slots, replica_list};
use haypile_control::replica::{incomplete, saved_offset};
use haypile_control::thread::Replicator;
use haypile_control::{has_standbys, recall_shared_state};
use haypile_engine::routing::files;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::context::CoreSettings;
use haypile_engine::scheduler::jobs::CorePools;
use haypile_engine::scheduler::owner::Owner;
use haypile_engine::scheduler::published::{Published, WAS_REPLICA_FILE};
use haypile_engine::scheduler::recovery::{self, ShardPlan};
use haypile_engine::scheduler::tasks::postponed::Postponed;
use haypile_engine::shard::stable::StableLsns;
use haypile_frontend::admin::process;
use haypile_frontend::conn::accept::Listeners;
use haypile_frontend::conn::core::Core;
use haypile_frontend::conn::lane::LaneMessage;
use haypile_frontend::conn::serve::{Links, Serving};
use haypile_frontend::conn::shared::{LevelHandle, Shared};
use haypile_frontend::request::node::{CoreAddress, CoreSetup, Node, NodeShared};
use haypile_io::runtime::doorbell::Doorbell;
use haypile_io::runtime::executor;
use haypile_io::runtime::lanes::{Lanes, Mesh};
use haypile_io::runtime::reaper;
use haypile_io::runtime::ring::SocketRing;
use haypile_io::runtime::sleeper::Sleeper;
use haypile_replication::archive::location::{Location, is_remote};
use haypile_replication::archive::ship::{ArchiveRequests, Shipper, Shipping};
use haypile_replication::protocol::status::{PrimaryLinkStatus, SharedStatus};
use haypile_storage::binlog::Lsn;
use haypile_storage::checkpoint::manifest::NodeIdentity;
use haypile_storage::store::SharedMemory;
use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::os::fd::OwnedFd;
use std::panic;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc;

/// What a core is started with, beside `Common`.
struct CorePlan {
    core: CoreId,
    listeners: Listeners<OwnedFd>,
    shards: Vec<ShardPlan>,
    /// How much of each log is kept for standbys at first, if there are any.
    standby_log_bytes: Option<u64>,
    /// The core reports when it has replayed its shards, and then waits for its wiring.
    ready: Sender<Ready>,
    wiring: Receiver<CoreWiring>,
}

/// What a core reports when it has replayed its shards.
struct Ready {
    core: CoreId,
    bell: Doorbell,
    /// The number of databases that its keys need, or 0 if the configured number suffices.
    databases: u32,
}

/// A core's connections to the other cores and to the pools. They can be made only when every core has its doorbell.
struct CoreWiring {
    lanes: Lanes<LaneMessage>,
    doorbells: Vec<Doorbell>,
    pools: CorePools,
}

/// What all cores and the threads beside them are started with.
struct Common {
    config: Arc<Config>,
    config_file: Option<PathBuf>,
    data: DataDir,
    cores: u16,
    cpus: CpuPlan,
    rings: Rings,
    budget: MemoryBudget,
    map: SlotMap,
    shared: Arc<Shared>,
    published: Arc<Published>,
    stable_lsns: Arc<StableLsns>,
    node: NodeShared,
    overview: Arc<SharedOverview>,
    /// The cluster's registry, and the address under which it knows this node.
    cluster: Option<(AnyRegistry, Arc<Peer>)>,
}

/// Makes a panic in any thread end the process once its message is printed. Otherwise the other threads would go on:
/// clients would wait for ever, and no supervisor would restart the server.
fn abort_on_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        report(info);
        std::process::abort();
    }));
}

/// Serves until a signal or SHUTDOWN.
pub(super) fn serve(loaded: Loaded, log_level: LevelHandle, purpose: Purpose) -> Result<(), Fault> {
    abort_on_panic();
    let starting = Starting::new()?;
    let started_ms = Clock::system().now_ms();
    let mut config = loaded.config;
    let descriptors = Descriptors::raise_and_divide(&mut config);
    let cpus = CpuPlan::of(&config).map_err(|why| Fault::new("placing cores", why))?;
    let cores = config.cores;
    users::load(&config)?;
    let data = open_data(&config, cores)?;
    disk_bound::check(&mut config, data.identity.shards)?;
    load_stored_state(&mut config, &data, &log_level)?;
    let config = Arc::new(config);
    let shard_count = data.identity.shards;
    reserve::prepare(&data.disks);
    let budget = MemoryBudget::from_budget(config.memory_budget, cores, shard_count)
        .map_err(|why| Fault::new("dividing the memory budget", why))?;
    tracing::info!("{cpus}");
    confine_thread(&cpus.background)?;
    reaper::start().map_err(|error| Fault::new("starting the thread that frees memory", error))?;
    let listeners = listen::on_all(&config, cores)?;
    let admin = start_admin_port(&config)?;
    let (memory, plans) = open_shards((&config, purpose), &data, &budget, (&cpus, descriptors))?;
    let cluster = cluster(&config, &data)?;
    let own = cluster.as_ref().map(|(_, address)| address);
    let published = Arc::new(Published::with_disks(shard_count, data.disks.clone()));
    let common = Arc::new(Common {
        map: slot_map(&data, cores).assign(assignment(&config, &data, own)?).reached_at(own.cloned()),
        shared: Arc::new(Shared::new(cores, descriptors.of_clients(), log_level, cluster.is_some())),
        node: node_shared((&config, purpose), cores, &published, &data)?,
        rings: backend::rings(&config, &budget, descriptors.limit),
        published,
        stable_lsns: Arc::new(StableLsns::new(shard_count)),
        overview: Arc::default(),
        cluster,
        config_file: loaded.file,
        config,
        data,
        cores,
        budget,
        cpus,
    });
    let mut pools = Pools::start(&common.config, shard_count, &common.cpus)?;
    let started = start_cores(&common, plans, listeners)?;
    let bells = await_cores(&common, &started.ready)?;
    // If an error dropped them, the waiting cores would end the process before its cause is logged.
    let waiting_cores = ManuallyDrop::new(started.wirings);
    let signals = starting.end()?;
    let Wired { wirings, doorbells, admin_lane, replication_lane } = wire_cores(bells, &mut pools)?;
    let (archive, asks) = start_archive(&common)?.unzip();
    let (replication, replication_thread) =
        start_replicator(&common, &memory, replication_lane, &doorbells, asks)?;
    if let Some(attach) = admin {
        let cores = Cores::new(admin_lane.lanes, doorbells.clone(), admin_lane.sleeper, cores);
        let facts = facts(&common, started_ms, memory)?;
        let attached = attach.send(Attached { cores, facts });
        attached.map_err(|_| Fault::new("starting the admin port", "it has ended"))?;
    }
    // A client that gets a reply may at once ask the admin port, or send the signal to stop.
    begin_serving(&waiting_cores, wirings)?;
    let doorbells = [doorbells, vec![replication]].concat();
    signals::watch(signals, stop_wait(&common), common.shared.clone(), doorbells)?;
    start_cluster_backups(&common)?;
    log_ready(&common);
    await_end(&common, started.threads, pools, replication_thread)?;
    archive.map_or(Ok(()), Shipping::end)?;
    note_clean_stop(&common);
    tracing::info!("stopped");
    Ok(())
}

/// Loads the node's role and its functions, and in a cluster what else its nodes share.
fn load_stored_state(config: &mut Config, data: &DataDir, log_level: &LevelHandle) -> Result<(), Fault> {
    role::recall(config).map_err(|why| Fault::new("reading the node's role", why))?;
    let functions = script::keep_libraries_in(data.path.join("functions.dump"));
    functions.map_err(|why| Fault::new("loading functions", why))?;
    if config.cluster.is_empty() {
        return Ok(());
    }
    recall_shared_state(config, &data.path).map_err(|why| Fault::new("loading the cluster's users", why))?;
    if let Err(error) = unsynced::note(config) {
        tracing::warn!(%error, "the file `unsynced` cannot be written: do not turn on appendfsync always after a reboot");
    }
    log_level.reload(config.loglevel.filter()).map_err(|error| Fault::new("setting loglevel", error))
}

/// What the admin port shows beside the cores' reports.
fn facts(common: &Common, started_ms: u64, memory: SharedMemory) -> Result<Facts, Fault> {
    let Common { config, node, budget, overview, map, cluster, published, .. } = common;
    let host = config.bind.first().map_or_else(String::new, |address| address.ip.to_string());
    let address = map.own().map_or_else(|| format!("{host}:{}", config.port), |own| own.to_string());
    Ok(Facts {
        started_ms,
        memory,
        ledger: budget.clone(),
        replication: node.status.clone(),
        saves: node.saves.clone(),
        archive: node.archive.clone(),
        disks: published.disks.clone(),
        address,
        overview: (!config.cluster.is_empty()).then(|| overview.clone()),
        registry: cluster.as_ref().map(|(registry, _)| registry.clone()),
    })
}

/// The slots that this node had when it stopped. A node of a cluster learns its slots again before it serves.
fn assignment(
    config: &Config,
    data: &DataDir,
    own: Option<&Arc<Peer>>,
) -> Result<Option<Arc<Assignment>>, Fault> {
    // Without `slots.toml` the directory is new or from classic mode, so no client has been shown a topology.
    if own.is_some() && !files::path(&data.path).exists() {
        Topology::Hidden.write(&data.path).map_err(|why| Fault::new("joining a cluster", why))?;
    }
    let known = data.assignment(config.instance_mode, config.databases)?;
    Ok(known.map(|known| match own {
        Some(own) => Arc::new(known.undecided(own)),
        None => known,
    }))
}

/// Threads that are started from here on inherit these CPUs.
fn confine_thread(cpus: &[usize]) -> Result<(), Fault> {
    executor::confine_thread(cpus).map_err(|error| Fault::new("placing background threads", error))
}

fn log_ready(common: &Common) {
    tracing::info!(
        port = common.config.port,
        cores = common.cores,
        shards = common.data.identity.shards,
        memory_budget_mib = common.config.memory_budget >> 20,
        data_dir = %common.data.path.display(),
        "ready"
    );
}

fn await_end(
    common: &Common,
    cores: Vec<JoinHandle<()>>,
    pools: Pools,
    replication: JoinHandle<()>,
) -> Result<(), Fault> {
    for thread in cores {
        thread.join().map_err(|_| Fault::new("a core", "panicked"))?;
    }
    // A job on a disk that hangs never ends.
    if common.data.disks.failed_count() == 0 {
        pools.join();
    }
    replication.join().map_err(|_| Fault::new("the replication thread", "panicked"))
}

/// After a clean shutdown, the next start need not wait for replicas that are out of reach.
fn note_clean_stop(common: &Common) {
    let Common { published, stable_lsns, data, map, cluster, .. } = common;
    let is_on_disk = |shard| stable_lsns.upto(shard) >= published.upto(shard);
    if !published.is_loading() && data.disks.failed_count() == 0 && map.shards().all(is_on_disk) {
        match data.disks.are_listed() || cluster.is_none() && !published.is_replica() {
            true => replica_list::note_stopped(&data.path),
            false => replica_list::remove(&data.path),
        }
    }
}

fn slot_map(data: &DataDir, cores: u16) -> SlotMap {
    SlotMap::new(data.placement.clone(), placing::owners(data.identity.shards, cores))
}

fn node_shared(
    (config, purpose): (&Arc<Config>, Purpose),
    cores: u16,
    published: &Arc<Published>,
    data: &DataDir,
) -> Result<NodeShared, Fault> {
    if data.path.join(WAS_REPLICA_FILE).exists() {
        published.note_promotion();
    }
    incomplete::recall(&data.path, published, config.instance_mode == InstanceMode::Sharding)
        .map_err(|error| Fault::new("reading the file `incomplete`", error))?;
    lost_slots::check(&data.path).map_err(|why| Fault::new("reading which slots were lost", why))?;
    let sent =
        sent::find_tables(&data.path).map_err(|error| Fault::new("listing the data directory", error))?;
    published.set_recalls(!sent.is_empty());
    // This holds until the replication thread has counted the replicas.
    published.set_good_replicas(config.max_lag_ms().map(|_| 0));
    let status = Arc::new(SharedStatus::of(published.clone()));
    let audience = Arc::new(Audience::new(cores));
    registry::know_audience(audience.clone());
    let startup_bytes = process::used_bytes();
    let newest_config = Arc::new(Mutex::new(config.clone()));
    let node = NodeShared { newest_config, status, audience, startup_bytes, ..NodeShared::default() };
    node.tls.load(config).map_err(|why| Fault::new("preparing encryption", why))?;
    node.saves.lock().saved_s = Clock::system().now_ms() / 1000;
    node.archive.lock().is_on = !config.archive.is_empty();
    if let Some((host, port)) = config.primary().expect("checked when the configuration was loaded") {
        // The cores must refuse writes even before the replication thread runs.
        published.set_replica(true);
        let following = Some(PrimaryLinkStatus { host, port, ..PrimaryLinkStatus::default() });
        node.status.change(|status| status.following = following);
    } else if purpose == Purpose::Serve
        && config.cluster.is_empty()
        && !replica_list::read(&data.path).followers.is_empty()
    {
        // The replicas may have records that this node has lost. In a cluster, an election finds the node that has most.
        published.set_loading(true);
    }
    Ok(node)
}

/// Cores that replay their shards, and then wait to be wired.
struct StartedCores {
    threads: Vec<JoinHandle<()>>,
    ready: Receiver<Ready>,
    /// For each core, the channel on which it gets its wiring.
    wirings: Vec<Sender<CoreWiring>>,
}

fn start_cores(
    common: &Arc<Common>,
    plans: Vec<ShardPlan>,
    listeners: Vec<Listeners<OwnedFd>>,
) -> Result<StartedCores, Fault> {
    let cpus = &common.cpus.cores;
    let mut by_core: Vec<Vec<ShardPlan>> = cpus.iter().map(|_| Vec::new()).collect();
    for plan in plans {
        by_core[usize::from(common.map.owner(plan.shard).0)].push(plan);
    }
    let standby_log_bytes = standby_log_bytes(common)?;
    let failed: Arc<Mutex<Option<Fault>>> = Arc::default();
    let (ready, all_ready) = channel();
    let (mut threads, mut wirings) = (Vec::new(), Vec::new());
    for (core, (shards, listeners)) in by_core.into_iter().zip(listeners).enumerate() {
        let (wiring, receive) = channel();
        wirings.push(wiring);
        let plan = CorePlan {
            core: CoreId(core as u16),
            listeners,
            shards,
            standby_log_bytes,
            ready: ready.clone(),
            wiring: receive,
        };
        let (of_all, failed, ready) = (common.clone(), failed.clone(), ready.clone());
        let run = move || match prepare_core(&of_all, plan) {
            Err(fault) => {
                // If the channel closed first, the main thread would end the process before the cause is logged.
                let _still_open = ready;
                refuse_start(&fault, &failed);
            }
            Ok((core, links)) => core.run(links).unwrap_or_else(|fault| end_at_once(&fault, &failed)),
        };
        let thread = executor::spawn_core(common.rings.thread, &format!("core-{core}"), cpus[core], run);
        threads.push(thread.map_err(|error| Fault::new("starting a core", error))?);
    }
    Ok(StartedCores { threads, ready: all_ready, wirings })
}

fn standby_log_bytes(Common { cluster, config, data, .. }: &Common) -> Result<Option<u64>, Fault> {
    let is_source = cluster.is_some()
        && has_standbys(&data.path).map_err(|why| Fault::new("reading cluster.json", why))?;
    Ok(is_source.then(|| config.archive_backlog_bytes / u64::from(data.identity.shards)))
}

/// Starts the replication thread. Returns its doorbell and its handle.
fn start_replicator(
    common: &Common,
    memory: &SharedMemory,
    lane: ServiceLane,
    doorbells: &[Doorbell],
    archive: Option<ArchiveRequests>,
) -> Result<(Doorbell, JoinHandle<()>), Fault> {
    let (data, config) = (&common.data, &common.config);
    let replicator = Replicator {
        lanes: lane.lanes,
        bell: lane.sleeper.doorbell(),
        doorbells: doorbells.to_vec(),
        node: NodeInfo {
            cores: common.cores,
            hash: data.identity.hash(),
            map: RefCell::new(common.map.clone()),
            run_id: data.identity.id.clone(),
            tables: config.databases,
            value_max_bytes: common.budget.value_max,
            logs: (0..data.identity.shards).map(|shard| data.shard(shard).join("log").into()).collect(),
            stores: Some((memory.clone(), common.budget.clone())),
            data_dir: data.path.clone(),
            cluster: common.cluster.clone(),
            overview: common.overview.clone(),
            archive: common.node.archive.clone(),
            redis_stream: data.path.join("redis-stream"),
        },
        config: config.clone(),
        published: common.published.clone(),
        stable_lsns: common.stable_lsns.clone(),
        status: common.node.status.clone(),
        saves: common.node.saves.clone(),
        archive,
        shared: common.shared.clone(),
    };
    confine_thread(&common.cpus.of_replication())?;
    let started = replicator.start()?;
    confine_thread(&common.cpus.background).map(|()| started)
}

fn start_cluster_backups(common: &Common) -> Result<(), Fault> {
    let Some((registry, _)) = common.cluster.clone() else { return Ok(()) };
    let (id, node) = (common.data.identity.id.clone(), common.node.clone());
    let agent = Agent { id, registry, node, published: common.published.clone() };
    crate::standby::start(&agent).and_then(|()| agent.start())
}

/// Starts the archive's thread, if there is an archive. It sends its requests to the node through the second value.
fn start_archive(common: &Common) -> Result<Option<(Shipping, ArchiveRequests)>, Fault> {
    let (data, config) = (&common.data, &common.config);
    if config.archive.is_empty() {
        return Ok(None);
    }
    if is_remote(&config.archive) {
        // Nothing is sent yet. The archive's thread opens a directory itself, because that may take long.
        Location::parse(&config.archive, false).map_err(|why| Fault::new("opening the archive", why))?;
    }
    let (node_asks, asks) = mpsc::channel(1);
    let identity = data.identity.clone();
    let shipper = Shipper {
        place: config.archive.clone(),
        every: Duration::from_secs(config.archive_seconds.into()),
        base_every: Duration::from_secs(u64::from(config.archive_base_hours) * 3600),
        days: config.archive_days,
        backlog_bytes: config.archive_backlog_bytes,
        data_dir: data.path.clone(),
        node: NodeIdentity {
            id: identity.id,
            shards: identity.shards,
            slot_hash: identity.slot_hash,
            slots: identity.slots,
        },
        published: common.published.clone(),
        stable_lsns: common.stable_lsns.clone(),
        status: common.node.archive.clone(),
        node_asks,
    };
    Ok(Some((shipper.start()?, asks)))
}

fn cluster(config: &Arc<Config>, data: &DataDir) -> Result<Option<(AnyRegistry, Arc<Peer>)>, Fault> {
    let joining = |why| Fault::new("joining the cluster", why);
    let Some((host, port)) = config.own_address().map_err(joining)? else { return Ok(None) };
    let registry = open_registry(&config.cluster, config.clone(), Some(&data.path)).map_err(joining)?;
    Ok(Some((registry, Arc::new(Peer { host, port }))))
}

/// Ends the process at once, without flushing RocksDB. After a failed write or sync of the log, no further reply may be
/// sent. The next start recovers from the log.
fn end_at_once(fault: &Fault, failed: &Mutex<Option<Fault>>) {
    // Never released: if several cores fail, only the first is reported.
    let _one_at_a_time = failed.lock();
    tracing::error!("{fault}: ending at once; the next start recovers from the log");
    exit::now(70.into());
}

/// Ends the process before it serves any client. The exit code is that of any failed start, which a supervisor should
/// not simply retry.
fn refuse_start(fault: &Fault, failed: &Mutex<Option<Fault>>) {
    let _one_at_a_time = failed.lock();
    tracing::error!("{fault}");
    exit::now(1.into());
}

/// Waits until every core has replayed its shards, and settles the number of databases and a replica's offset. Returns
/// the cores' doorbells.
fn await_cores(common: &Common, ready: &Receiver<Ready>) -> Result<Vec<Doorbell>, Fault> {
    let mut bells: Vec<Option<Doorbell>> = (0..common.cores).map(|_| None).collect();
    let mut needed = 0;
    for _ in 0..common.cores {
        let Ready { core, bell, databases } =
            ready.recv().map_err(|_| Fault::new("starting", "a core ended before it was ready"))?;
        bells[usize::from(core.0)] = Some(bell);
        needed = needed.max(databases);
    }
    let Common { config, data, .. } = common;
    let settled = match needed.checked_sub(1) {
        None => data.keep_first_assignment(config.instance_mode, config.databases),
        Some(last) => {
            let why = format!("database {last} has keys: start with --databases {needed}, or more");
            Err(Fault::new("starting", why))
        }
    };
    let logs: Vec<_> = common.map.shards().map(|shard| common.stable_lsns.upto(shard)).collect();
    let shown = saved_offset::show_at_start(&data.path, &logs, &common.node.status);
    if let Err(fault) = settled.and(shown.map_err(|error| Fault::new("removing replica-offset", error))) {
        // Returning an error would make the waiting cores end the process with a reason of their own.
        refuse_start(&fault, &Mutex::default());
    }
    Ok(bells.into_iter().flatten().collect())
}

struct Wired {
    wirings: Vec<CoreWiring>,
    /// Of the cores.
    doorbells: Vec<Doorbell>,
    admin_lane: ServiceLane,
    replication_lane: ServiceLane,
}

/// Connects the cores with each other, with the pools, and with the admin and replication threads.
fn wire_cores(mut bells: Vec<Doorbell>, pools: &mut Pools) -> Result<Wired, Fault> {
    let cores = bells.len();
    let sleeper =
        || Sleeper::new().map_err(|error| Fault::new("starting the threads beside the cores", error));
    let (admin, replication) = (sleeper()?, sleeper()?);
    bells.extend([admin.doorbell(), replication.doorbell()]);
    let mut mesh = Mesh::new(bells.len(), Knob::LaneCapacity.lower(limits::cores::lane_capacity(cores)));
    let replication_lane =
        ServiceLane { lanes: mesh.pop().expect("one for each bell"), sleeper: replication };
    let admin_lane = ServiceLane { lanes: mesh.pop().expect("one for each bell"), sleeper: admin };
    let wiring = |(core, lanes)| CoreWiring {
        lanes,
        doorbells: bells.clone(),
        pools: pools.of_core(core, &bells[core]),
    };
    let wirings = mesh.into_iter().enumerate().map(wiring).collect();
    bells.truncate(cores);
    Ok(Wired { wirings, doorbells: bells, admin_lane, replication_lane })
}

/// A core serves clients as soon as it has its wiring.
fn begin_serving(cores: &[Sender<CoreWiring>], wirings: Vec<CoreWiring>) -> Result<(), Fault> {
    for (core, wiring) in cores.iter().zip(wirings) {
        core.send(wiring).map_err(|_| Fault::new("starting", "a core ended before it was ready"))?;
    }
    Ok(())
}

/// The lanes of a thread beside the cores, and how it sleeps until a core has sent something.
struct ServiceLane {
    lanes: Lanes<LaneMessage>,
    sleeper: Sleeper,
}

/// Starts the admin port, if one is configured. It answers that the node is not ready until it is sent `Attached`.
fn start_admin_port(config: &Config) -> Result<Option<Sender<Attached>>, Fault> {
    let address = config.admin_address().map_err(|why| Fault::new("starting the admin port", why))?;
    address
        .map(|address| {
            let listener = listen::own(address, listen::ADMIN, config.tcp_backlog)?;
            adminport::start_in(listener, Hosts::of(config), Some(config.data_dir.clone()))
        })
        .transpose()
}

/// Replays the shards of a core, and waits for the other cores. Returns the core and what it needs to run.
fn prepare_core(common: &Common, plan: CorePlan) -> Result<(Serving, Links), Fault> {
    let Common { config, data: DataDir { identity, .. }, budget, map, .. } = common;
    let mut clock = Clock::system();
    let ring_failed = |error| Fault::new("making the socket ring", error);
    let on = backend::chosen(config);
    let mut ring = executor::once_freed(|| SocketRing::new(on, common.rings.limits)).map_err(ring_failed)?;
    let setting = CoreSettings {
        notify: config.notify_keyspace_events.noted(),
        core: plan.core,
        hash: identity.hash(),
        tables: config.databases,
        reply_max_elements: config.reply_max_elements,
        reply_max_bytes: config.reply_max_bytes,
        consensus_level: config.consensus_level,
        value_max_bytes: budget.value_max,
    };
    let fsync = config.appendfsync;
    let replay = |shard| recovery::replay(shard, budget, fsync, common.stable_lsns.clone(), &mut clock);
    let mut shards = plan.shards.into_iter().map(replay).collect::<Result<Vec<_>, Fault>>()?;
    if let Some(bytes) = plan.standby_log_bytes {
        shards.iter_mut().for_each(|(shard, _)| shard.log.hold_for_readers(Some(Lsn::ZERO), bytes));
    }
    let databases = shards.iter().map(|(shard, _)| {
        databases::needed(&shard.data, map, config.databases, clock.now_ms())
            .map_err(|error| Fault::new(format!("looking for keys in shard {}", shard.id.0), error))
    });
    let databases = databases.collect::<Result<Vec<_>, Fault>>()?.into_iter().max().unwrap_or(0);
    plan.ready
        .send(Ready { core: plan.core, bell: ring.doorbell(), databases })
        .map_err(|_| Fault::new("starting", "the start was given up"))?;
    // The wiring arrives when every core has replayed its shards. Until then no log may grow.
    let wiring = plan.wiring.recv().map_err(|_| Fault::new("starting", "the start was given up"))?;
    let listeners = plan.listeners.try_map(|listener| ring.listen(listener)).map_err(ring_failed)?;
    let mut owner = Owner::new(setting, map.clone(), clock, shards, wiring.pools, common.published.clone());
    let reply_bytes = budget.output_buffers as usize / usize::from(budget.cores);
    owner.tasks.postponed = Postponed::new(reply_bytes.max(limits::OUTPUT_PAUSE_BYTES));
    owner.context.resume_expire_limit(&config.data_dir);
    let place = CoreSetup {
        core: plan.core,
        cores: common.cores,
        hash: identity.hash(),
        map: map.clone(),
        config_file: common.config_file.clone(),
        run_id: identity.id.clone(),
        addresses: core_addresses(config, &identity.id, common.cores),
    };
    let node = Node::new(place, config.clone(), common.node.clone());
    let core = Core::new(owner, node, common.shared.clone());
    let links = Links { lanes: wiring.lanes, doorbells: wiring.doorbells };
    Ok((Serving::new(ring, listeners, core), links))
}

/// The cores' own ports, with the ids under which CLUSTER commands show them as nodes.
fn core_addresses(config: &Config, id: &str, cores: u16) -> Vec<CoreAddress> {
    (0..cores)
        .filter_map(|core| {
            // The node's id with the core's number as its last digits: unique, and the same after a restart.
            let id = format!("{}{core:04x}", &id[..36]);
            config.core_port(core).map(|port| CoreAddress { core: CoreId(core), id, port })
        })
        .collect()
}

/// None outside a cluster, and where a signal stops the node at once.
fn stop_wait(common: &Common) -> Option<StopWait> {
    let longest = Duration::from_secs(common.config.cluster_stop_wait_seconds.into());
    let (registry, _) = common.cluster.as_ref().filter(|_| !longest.is_zero())?;
    Some(StopWait { longest, overview: common.overview.clone(), registry: registry.clone() })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    /// The test runs itself again in a child process, which the panic may end.
    #[test]
    fn a_panic_in_any_thread_ends_the_process() {
        const AGAIN: &str = "HAYPILE_TEST_PANIC";
        if std::env::var_os(AGAIN).is_some() {
            super::abort_on_panic();
            let ended = std::thread::spawn(|| panic!("on purpose")).join();
            unreachable!("the process goes on after {ended:?}");
        }
        let mut again = Command::new(std::env::current_exe().expect("a test has a file"));
        again.args(["a_panic_in_any_thread_ends_the_process", "--nocapture"]).env(AGAIN, "1");
        let done = again.output().expect("it can be run");
        assert_eq!(done.status.signal(), Some(signal_hook::consts::SIGABRT));
        assert!(String::from_utf8_lossy(&done.stderr).contains("on purpose"), "its message is out");
    }
}
