//! The configuration: defaults, overridden by a file, overridden by flags, then validated.
//!
//! This module knows the names and types of parameters. What a parameter does is up to the code that reads
//! its field.

pub mod client_limits;
mod client_memory;
mod cores;
mod data_dirs;
mod edit;
mod file;
mod flags;
mod foreign;
mod inert;
mod locations;
mod machine;
mod param;
mod redis_values;
pub mod role;
pub mod shared;
#[cfg(test)]
mod tests;
mod toml_file;
pub mod unsynced;
mod value;

pub use client_memory::ClientMemory;
pub use data_dirs::DataDirs;
pub use edit::{failed, get, is_secret, rewrite, rewrite_file, set};
pub use file::{Format, Ignored};
pub use flags::command as command_line;
pub use inert::InertValues;
pub use machine::{group_memory_bytes, machine_bytes, memory_bytes, read_groups};
pub use param::{Change, Group, PARAMS, Param};
pub use value::{
    BindAddress, BinlogPatches, ChannelRights, ClientCertificates, Consistency, CpuList, DirectReads,
    DumpPrefix, EvictionPolicy, FileMode, Fsync, HashName, InstanceMode, IoBackend, Kind, Layout, LogFormat,
    LogLevel, OutputLimit, OutputLimits, Password, Rebalance, SortedSetPages, UserLines,
    bytes as parse_bytes,
};

use crate::keyevent::Classes;
use crate::limits::{MEMORY_BUDGET_MIN_BYTES, MemoryBudget};
use crate::metrics::slow::CommandLog;
use crate::slot::SlotHash;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// All parameters. The rows in `PARAMS` say what each means and which values it takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Equal to `tls_port` if only that port is open.
    pub port: u16,
    pub bind: Vec<BindAddress>,
    pub tcp_backlog: u32,
    pub shard_aware_ports: bool,
    /// 0: the port after `port`; see `core_port`.
    pub shard_aware_port_base: u16,
    /// Empty: no admin port; see `admin_address`.
    pub admin_bind: String,
    pub admin_port: u16,
    pub admin_hosts: String,
    /// Empty: none.
    pub unixsocket: String,
    pub unixsocketperm: FileMode,
    /// 0: none.
    pub tls_port: u16,
    pub tls_cert_file: String,
    pub tls_key_file: String,
    pub tls_key_file_pass: Password,
    pub tls_ca_cert_file: String,
    pub tls_ca_cert_dir: String,
    pub tls_auth_clients: ClientCertificates,
    /// Empty: `tls_cert_file`.
    pub tls_client_cert_file: String,
    pub tls_client_key_file: String,
    pub tls_client_key_file_pass: Password,
    pub tls_protocols: String,
    pub tls_ciphers: String,
    pub tls_ciphersuites: String,
    pub tls_prefer_server_ciphers: bool,
    pub tls_replication: bool,
    pub tls_cluster: bool,
    pub requirepass: Password,
    pub users: UserLines,
    /// Empty: none.
    pub aclfile: String,
    pub acllog_max_len: u32,
    pub acl_pubsub_default: ChannelRights,
    /// Pika's limited user.
    pub userpass: Password,
    pub userblacklist: String,
    /// See `serves`.
    pub protected_mode: bool,
    pub maxclients: u32,
    pub client_limits: client_limits::ClientLimits,
    /// Seconds; 0: never.
    pub timeout_s: u32,
    /// Seconds; 0: none.
    pub tcp_keepalive_s: u32,
    /// In bytes. `MemoryBudget::value_max` applies as well.
    pub proto_max_bulk_len: u64,
    /// In bytes. `MemoryBudget::query_buffers` applies as well.
    pub client_query_buffer_limit: u64,
    /// `MemoryBudget::output_buffers` applies as well.
    pub client_output_buffer_limit: OutputLimits,
    pub maxmemory_clients: ClientMemory,
    pub notify_keyspace_events: Classes,
    /// 0: any number.
    pub tracking_table_max_keys: u64,
    /// 0: no script counts as busy.
    pub busy_reply_threshold_ms: u64,
    /// Once loaded: how many there are, never 0.
    pub cores: u16,
    /// Empty: all that are allowed.
    pub pin_cpus: CpuList,
    /// While the server runs: never `Auto`.
    pub io_backend: IoBackend,
    pub move_connections: bool,
    pub cold_threads: u16,
    pub direct_reads: DirectReads,
    pub sorted_set_pages: SortedSetPages,
    /// Internal.
    #[doc(hidden)]
    pub binlog_patches: BinlogPatches,
    /// Bytes. Once loaded: never 0.
    pub memory_budget: u64,
    pub data_dir: PathBuf,
    pub data_dirs: DataDirs,
    pub disk_timeout_s: u32,
    /// 0: as the directory has, or one for each core in a new one.
    pub shards: u16,
    pub appendfsync: Fsync,
    /// 0: no bound.
    pub max_disk_bytes: u64,
    pub maxmemory_policy: EvictionPolicy,
    pub maxmemory_samples: u32,
    pub binlog_segment_bytes: u64,
    /// Bytes for each shard. See `has_default_retention`.
    pub binlog_retention_bytes: u64,
    pub binlog_retention_hours: u32,
    pub restart_seconds: u32,
    pub scrub_hours: u32,
    pub scrub_bytes_per_second: u64,
    /// Empty: below the data directory; see `dumps`.
    pub dump_path: String,
    pub dump_prefix: DumpPrefix,
    /// 0: never.
    pub dump_expire_days: u32,
    /// Empty: there is none.
    pub archive: String,
    pub archive_seconds: u32,
    pub archive_base_hours: u32,
    pub archive_days: u32,
    pub archive_backlog_bytes: u64,
    pub cluster_archive: String,
    pub cluster_archive_seconds: u32,
    pub cluster_archive_days: u32,
    pub cluster_backup: String,
    pub cluster_backup_seconds: u32,
    pub cluster_backup_keep: u32,
    pub cluster_backup_pause_ms: u32,
    /// Internal: names or numbers, with commas between them.
    #[doc(hidden)]
    pub cluster_backup_skip_tables: String,
    pub databases: u32,
    pub instance_mode: InstanceMode,
    /// Empty: none. See `registry`.
    pub cluster: String,
    pub cluster_copies: u16,
    pub cluster_consistency: Consistency,
    pub cluster_layout: Layout,
    pub cluster_config: bool,
    pub cluster_replace_seconds: u32,
    pub cluster_stop_wait_seconds: u32,
    pub cluster_rebalance: Rebalance,
    pub cluster_rebalance_return_seconds: u32,
    pub cluster_rebalance_join_seconds: u32,
    pub cluster_atomic_commands: bool,
    pub cluster_require_atomic_writes: bool,
    pub cluster_rack: String,
    pub cluster_weight: u32,
    pub etcd_user: String,
    pub etcd_password: Password,
    /// Once loaded, it implies `slot_hash`, `shard_aware_ports` and `slot_redirect`.
    pub cluster_clients: bool,
    pub slot_redirect: bool,
    pub slot_forward: bool,
    /// Empty: the address at which the client or node has reached this one.
    pub cluster_announce_ip: String,
    /// 0: `port`; see `announced_port`.
    pub cluster_announce_port: u16,
    /// 0: `tls_port`, moved as `port` is.
    pub cluster_announce_tls_port: u16,
    pub copy_bytes_per_second: u64,
    pub slot_hash: HashName,
    pub default_slot_num: u16,
    /// Host and port; empty: this node is a primary. See `primary`.
    pub replicaof: String,
    pub masterauth: Password,
    pub masteruser: String,
    pub replica_priority: u32,
    /// Empty: the address from which this replica connects.
    pub replica_announce_ip: String,
    /// 0: `link_port`; see `replica_port`.
    pub replica_announce_port: u16,
    pub replica_skip_unsupported: bool,
    pub min_replicas_to_write: u32,
    /// Seconds.
    pub min_replicas_max_lag_s: u32,
    /// Replicas that have a write before it is answered; 0: it is answered at once.
    pub consensus_level: u32,
    /// Seconds.
    pub repl_timeout_s: u32,
    /// 0: any number.
    pub reply_max_elements: u64,
    /// Bytes; 0: any number.
    pub reply_max_bytes: u64,
    /// Microseconds; -1: never.
    pub slowlog_log_slower_than_us: i64,
    pub slowlog_max_len: u32,
    pub commandlog_request_larger_than: i64,
    pub commandlog_large_request_max_len: u32,
    pub commandlog_reply_larger_than: i64,
    pub commandlog_large_reply_max_len: u32,
    /// Milliseconds; 0: never.
    pub latency_monitor_threshold_ms: u64,
    pub loglevel: LogLevel,
    /// Empty: standard error.
    pub logfile: String,
    pub log_format: LogFormat,
    /// The values that CONFIG SET has given to Redis parameters that have no effect here.
    pub taken: InertValues,
    /// The highest possible `maxclients`: see `bound_clients`.
    pub clients_max: u32,
    /// The number of shards that the data directory has, which `max_disk_bytes` must suffice for. 0 until it is open.
    pub open_shards: u16,
    /// The keys of the parameters whose values were computed at startup. CONFIG REWRITE does not write them.
    pub computed: Vec<&'static str>,
    /// The node's own values of the parameters that its cluster sets, by key.
    pub overridden: BTreeMap<&'static str, String>,
    /// All that the cluster sets, whether this node takes it or not.
    pub cluster_values: BTreeMap<String, String>,
    /// None if the node neither stores its role nor takes a stored one.
    pub configured_role: Option<role::Configured>,
}

/// A configuration and where it came from.
#[derive(Debug)]
pub struct Loaded {
    pub config: Config,
    /// Lines of a Redis or Pika file that have no effect here.
    pub ignored: Vec<Ignored>,
    pub file: Option<PathBuf>,
}

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// Nothing is wrong: this text was asked for and belongs on standard output.
    #[error("{0}")]
    Asked(String),
    /// A flag that clap refuses, with its usage.
    #[error("{0}")]
    Usage(String),
    #[error("--{flag} {value}: {why}")]
    Flag { flag: &'static str, value: String, why: String },
    #[error("{}: {why}", file.display())]
    Unreadable { file: PathBuf, why: String },
    #[error("{}, line {line}: {why}", file.display())]
    Line { file: PathBuf, line: usize, why: String },
    /// Values that do not go together.
    #[error("{0}")]
    Conflict(String),
}

/// From the clients' port to the admin port, where none is chosen.
const ADMIN_PORT_OFFSET: u16 = 100;
/// Stands for a size that no file or flag has given, while a configuration is loaded. None can give this one.
const NOT_GIVEN: u64 = u64::MAX;

impl Config {
    pub fn command_log_max_len(&self, log: CommandLog) -> usize {
        (match log {
            CommandLog::Slow => self.slowlog_max_len,
            CommandLog::LargeRequest => self.commandlog_large_request_max_len,
            CommandLog::LargeReply => self.commandlog_large_reply_max_len,
        }) as usize
    }

    /// Reads the arguments after `haypile server`, and the configuration file that they name.
    pub fn load(args: impl Iterator<Item = OsString>) -> Result<Loaded, ConfigError> {
        let flags = flags::parse(args)?;
        let file = flags.file.as_deref().map(|path| read(path).map(|text| (path, text))).transpose()?;
        let over = |mut config: Config| {
            config.binlog_retention_bytes = NOT_GIVEN;
            let ignored = file.as_ref().map(|(path, text)| config.apply(path, text)).transpose()?;
            for (param, value) in &flags.values {
                param.assign(&mut config, value).map_err(|why| {
                    let value = if param.is_secret() { "...".to_owned() } else { value.clone() };
                    ConfigError::Flag { flag: param.flag, value, why }
                })?;
            }
            Ok::<_, ConfigError>((config, ignored.unwrap_or_default()))
        };
        let (mut config, ignored) = match over(Config::default())? {
            // It changes defaults, so that `check` sees which settings contradict it.
            (config, _) if config.cluster_clients => over(Config::for_cluster_clients())?,
            loaded => loaded,
        };
        let printed = flags.prints.then(|| toml_file::printed(&config, &ignored));
        config.complete().map_err(ConfigError::Conflict)?;
        config.check().map_err(ConfigError::Conflict)?;
        printed.map_or(Ok(()), |text| Err(ConfigError::Asked(text)))?;
        let has_flag = flags.values.iter().any(|(param, _)| param.key == "replicaof");
        config.configured_role = role::Configured::new(&config, flags.file.clone().filter(|_| !has_flag));
        Ok(Loaded { config, ignored, file: flags.file })
    }

    /// Applies the text of a configuration file. `path` is used only for its name.
    pub fn apply(&mut self, path: &Path, text: &[u8]) -> Result<Vec<Ignored>, ConfigError> {
        if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
            let why = "UTF-16 text: save it as UTF-8".to_owned();
            return Err(ConfigError::Unreadable { file: path.to_owned(), why });
        }
        let line = |file::LineError { line, why }| ConfigError::Line { file: path.to_owned(), line, why };
        apply_file(text, Format::of(path, text), self).map_err(line)
    }

    /// Fills in what depends on the machine, and on other parameters.
    fn complete(&mut self) -> Result<(), String> {
        match (self.port, self.tls_port) {
            (0, 0) if self.unixsocket.is_empty() => {
                return Err("port: 0, but clients need `tls_port` or `unixsocket`".to_owned());
            }
            (0, 0) => {}
            (port, tls_port) if port == tls_port => return Err(format!("tls_port: `port` is {port}, too")),
            // Ports that are derived from `port` are then derived from `tls_port`.
            (0, tls_port) => self.port = tls_port,
            _ => {}
        }
        if self.memory_budget == 0 {
            self.memory_budget = (machine::memory_bytes() / 4).max(MEMORY_BUDGET_MIN_BYTES);
        }
        self.choose_cores();
        if self.binlog_retention_bytes == NOT_GIVEN {
            self.binlog_retention_bytes = Config::default().binlog_retention_bytes;
            self.computed.push("binlog_retention_bytes");
        }
        if !self.cluster.is_empty() {
            (self.instance_mode, self.slot_forward) = (InstanceMode::Sharding, true);
            self.computed.push("slot_forward");
            if self.cluster_consistency == Consistency::Majority {
                self.consensus_level = self.consensus_level_min();
                self.computed.push("consensus_level");
            }
        }
        // As in Redis Cluster, whose clients cannot select another database.
        if self.slot_hash == HashName::Crc16 {
            self.databases = 1;
        }
        if self.cluster_clients {
            self.computed.push("slot_redirect");
        }
        Ok(())
    }

    /// The replicas that a cluster's first table needs. With `majority`, they and the primary are most of the copies.
    fn consensus_level_min(&self) -> u32 {
        let is_majority = !self.cluster.is_empty() && self.cluster_consistency == Consistency::Majority;
        let is_from_map = self.computed.contains(&"cluster_consistency");
        if is_majority && !is_from_map { u32::from(self.cluster_copies / 2) } else { 0 }
    }

    /// With the settings that a cluster's map has for its first table. The map then decides how many replicas a write
    /// needs, and `consensus_level` stays only if it has asked for more than the consistency did.
    pub fn with_first_table(&self, cluster_copies: u16, cluster_consistency: Consistency) -> Config {
        let mut next = Config { cluster_copies, cluster_consistency, ..self.clone() };
        if self.consensus_level == self.consensus_level_min() {
            next.consensus_level = 0;
        }
        if !self.computed.contains(&"cluster_consistency") {
            next.computed.push("cluster_consistency");
        }
        next
    }

    /// Limits `maxclients` to the number of clients that this process can serve. Returns whether it was
    /// lowered.
    pub fn bound_clients(&mut self, most: u32) -> bool {
        self.clients_max = most;
        let is_less = self.maxclients > most;
        if is_less {
            self.maxclients = most;
            self.computed.push("maxclients");
        }
        is_less
    }

    fn check(&self) -> Result<(), String> {
        if self.instance_mode == InstanceMode::Sharding && !self.replicaof.is_empty() {
            return Err(
                "replicaof is for whole nodes: in sharding mode, replicate slots with PKCLUSTER SLOTSSLAVEOF"
                    .to_owned(),
            );
        }
        let pinned = self.pin_cpus.0.len();
        if pinned != 0 && usize::from(self.cores) > pinned {
            return Err(format!("cores = {} but pin_cpus names only {pinned} CPUs", self.cores));
        }
        self.check_cluster_clients()?;
        locations::check(self).map_err(|(name, why)| format!("{name}: {why}"))?;
        self.check_links()?;
        self.check_core_ports()?;
        if !self.aclfile.is_empty() && !self.users.is_empty() {
            return Err("aclfile: define users in that file or in this configuration, not in both".to_owned());
        }
        self.admin_address()?;
        self.own_address()?;
        self.primary()?;
        let shards = if self.shards == 0 { self.cores } else { self.shards };
        MemoryBudget::from_budget(self.memory_budget, self.cores, shards)
            .map_err(|e| format!("memory_budget: {e}"))?;
        self.check_budget_of_cores()
    }

    /// The defaults while `cluster_clients` is on.
    fn for_cluster_clients() -> Config {
        Config {
            slot_hash: HashName::Crc16,
            shard_aware_ports: true,
            slot_redirect: true,
            ..Config::default()
        }
    }

    fn check_cluster_clients(&self) -> Result<(), String> {
        let (key, value) = match () {
            () if !self.cluster_clients => return Ok(()),
            () if self.slot_hash != HashName::Crc16 => ("slot_hash", "\"crc16\""),
            () if !self.shard_aware_ports => ("shard_aware_ports", "true"),
            () if !self.slot_redirect => ("slot_redirect", "true"),
            () => return Ok(()),
        };
        Err(format!("cluster_clients needs {key} = {value}, which it sets itself: leave {key} out"))
    }

    /// Checks that the settings for encryption between nodes are consistent.
    pub fn check_links(&self) -> Result<(), String> {
        if self.instance_mode != InstanceMode::Sharding {
            return Ok(());
        }
        // Nodes know only one address of each other.
        if self.tls_replication != self.tls_cluster {
            return Err(
                "tls_replication and tls_cluster: in sharding mode and in a cluster, both or none".into()
            );
        }
        if !self.tls_cluster && !self.has_plain_port() {
            return Err("port: 0, but without tls_cluster other nodes need it".into());
        }
        if self.tls_cluster && self.tls_port == 0 {
            return Err("tls_cluster needs tls_port, where the other nodes connect".into());
        }
        Ok(())
    }

    /// Whether nobody has chosen `binlog_retention_bytes`. A shard then keeps less if it has little data.
    pub fn has_default_retention(&self) -> bool {
        self.computed.contains(&"binlog_retention_bytes")
    }

    /// Whether there are ports for connections that are not encrypted.
    pub fn has_plain_port(&self) -> bool {
        self.port != self.tls_port
    }

    /// Whether this node makes encrypted connections.
    pub fn encrypts_links(&self) -> bool {
        self.tls_replication || self.tls_cluster || self.cluster.starts_with("etcds:")
    }

    /// The port at which other nodes connect to this one.
    pub fn link_port(&self) -> u16 {
        if self.tls_replication && self.tls_port > 0 { self.tls_port } else { self.port }
    }

    /// Whether a client at this address may connect. `must_log_in` says that no client can do anything
    /// without a password.
    pub fn serves(&self, client: IpAddr, must_log_in: bool) -> bool {
        !self.protected_mode || must_log_in || client.to_canonical().is_loopback()
    }

    /// The user name to send with `masterauth`, or nothing. A node of a cluster always names the user: then the
    /// login succeeds while the others have no password yet, and `masterauth` can be set before `requirepass`.
    pub fn node_user(&self) -> &[u8] {
        match self.masteruser.is_empty() && !self.cluster.is_empty() {
            true => crate::user_names::DEFAULT,
            false => self.masteruser.as_bytes(),
        }
    }

    /// The address under which the cluster knows this node. None: it is in none.
    pub fn own_address(&self) -> Result<Option<(String, u16)>, String> {
        if self.cluster.is_empty() {
            return Ok(None);
        }
        let bound = || self.bind.iter().map(|address| address.ip).find(|ip| !ip.is_unspecified());
        let host = match &*self.cluster_announce_ip {
            "" => bound().map(|ip| ip.to_string()),
            announced => Some(announced.to_owned()),
        };
        let host =
            host.ok_or("cluster: set cluster_announce_ip, since `bind` names no address of its own")?;
        Ok(Some((host, self.announced_link_port())))
    }

    /// The host and port of the primary to replicate from at startup.
    pub fn primary(&self) -> Result<Option<(String, u16)>, String> {
        let words: Vec<&str> = self.replicaof.split([' ', '\t']).filter(|word| !word.is_empty()).collect();
        match words[..] {
            [] => Ok(None),
            [host, port] if port.parse().is_ok_and(|port: u16| port > 0) => {
                Ok(Some((host.to_owned(), port.parse().expect("looked a line above"))))
            }
            _ => Err(format!(
                "replicaof: \"{}\" is not a host and a port, like \"10.0.0.5 9221\"",
                self.replicaof
            )),
        }
    }

    /// How long a replica that keeps up may be silent. None: as in Redis, a lag of 0 switches `min-replicas-to-write` off.
    pub fn max_lag_ms(&self) -> Option<u64> {
        (self.min_replicas_max_lag_s > 0).then(|| u64::from(self.min_replicas_max_lag_s) * 1000)
    }

    /// The port that a primary is told for this replica.
    pub fn replica_port(&self) -> u16 {
        if self.replica_announce_port == 0 { self.link_port() } else { self.replica_announce_port }
    }

    /// The port that is announced to cluster clients and other nodes for one of this node's ports. All ports
    /// are shifted by the same amount as `port`.
    pub fn announced_port(&self, own: u16) -> u16 {
        match self.cluster_announce_port {
            0 => own,
            first => moved(first, i32::from(own) - i32::from(self.port)),
        }
    }

    /// What cluster clients are told in place of `tls_port`.
    fn announced_tls_port(&self) -> u16 {
        match self.cluster_announce_tls_port {
            0 => self.announced_port(self.tls_port),
            announced => announced,
        }
    }

    /// Where other nodes of a cluster reach this one.
    pub fn announced_link_port(&self) -> u16 {
        match self.link_port() {
            port if port == self.tls_port => self.announced_tls_port(),
            port => self.announced_port(port),
        }
    }

    /// The TLS port that is announced to clients for one of this node's plain ports. None if TLS is off.
    pub fn announced_for_tls(&self, own: u16) -> Option<u16> {
        (self.tls_port > 0).then(|| moved(self.announced_tls_port(), i32::from(own) - i32::from(self.port)))
    }

    /// The offset from another node's known port to its port for these clients. It is assumed to be the same
    /// as on this node.
    #[inline]
    pub fn ports_apart(&self, encrypted: bool) -> i32 {
        let apart = i32::from(self.announced_tls_port()) - i32::from(self.announced_port(self.port));
        match (self.tls_port > 0, encrypted, self.tls_cluster) {
            (true, true, false) => apart,
            (true, false, true) => -apart,
            _ => 0,
        }
    }

    /// Where the admin port listens, if it does.
    pub fn admin_address(&self) -> Result<Option<SocketAddr>, String> {
        if self.admin_bind.is_empty() {
            return Ok(None);
        }
        let ip: IpAddr = self
            .admin_bind
            .parse()
            .map_err(|_| format!("admin_bind: \"{}\" is not an IP address", self.admin_bind))?;
        let first = if self.port == 0 { self.tls_port } else { self.port };
        let port = match self.admin_port {
            // Clients use a Unix socket alone.
            0 if first == 0 => return Ok(None),
            0 => first.checked_add(ADMIN_PORT_OFFSET).ok_or_else(|| {
                format!("admin_port: {first} and {ADMIN_PORT_OFFSET} is above 65535: choose one")
            })?,
            port => port,
        };
        Ok(Some(SocketAddr::new(ip, port)))
    }

    /// Where backups go.
    pub fn dumps(&self) -> PathBuf {
        if self.dump_path.is_empty() { self.data_dir.join("dump") } else { PathBuf::from(&self.dump_path) }
    }

    /// How tables turn keys into slots.
    pub fn slots(&self) -> SlotHash {
        match self.slot_hash {
            HashName::Crc32 => SlotHash::Crc32 { slots: self.default_slot_num },
            HashName::Crc16 => SlotHash::Crc16,
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    fs::read(path).map_err(|why| ConfigError::Unreadable { file: path.to_owned(), why: why.to_string() })
}

/// Applies a file's text to a configuration.
fn apply_file(text: &[u8], format: Format, config: &mut Config) -> Result<Vec<Ignored>, file::LineError> {
    let text = &file::with_line_feeds(text);
    match format {
        Format::Toml => toml_file::apply(file::utf8(text)?, config).map(|()| Vec::new()),
        Format::Redis | Format::Pika => foreign::apply(text, format, config),
    }
}

fn moved(port: u16, by: i32) -> u16 {
    (i32::from(port) + by).clamp(1, i32::from(u16::MAX)) as u16
}
