//! The one list of parameters. Files, flags, `--help`, CONFIG GET/SET/REWRITE and the printed default
//! file all read it; a new parameter is a field of `Config` and a row here.

use super::Config;
use super::value::{
    ChannelRights, ClientCertificates, Consistency, DirectReads, Fsync, HashName, InstanceMode, IoBackend,
    Kind, LogFormat, LogLevel, Value,
};
use crate::keyevent::Classes;
use crate::limits;
use std::sync::LazyLock;

/// Headings of the default file and of `--help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Network,
    Encryption,
    Clients,
    Cores,
    Memory,
    Storage,
    Tables,
    Replication,
    Logging,
}

impl Group {
    pub fn title(self) -> &'static str {
        match self {
            Group::Network => "Network",
            Group::Encryption => "Encryption",
            Group::Clients => "Clients",
            Group::Cores => "Cores",
            Group::Memory => "Memory",
            Group::Storage => "Storage",
            Group::Tables => "Databases and slots",
            Group::Replication => "Replication",
            Group::Logging => "Logging",
        }
    }
}

/// Whether CONFIG SET may change a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Live,
    AtStart,
    /// No, but another command does, and CONFIG REWRITE keeps it.
    ByCommand,
    /// At start only; Redis calls such a parameter protected.
    Protected,
}

/// What is known of a parameter.
pub struct Param {
    /// In the TOML file; also the field of `Config`.
    pub key: &'static str,
    /// On the command line, without the dashes.
    pub flag: &'static str,
    /// Redis's and Pika's names for CONFIG; empty if there is none, then the flag's name serves.
    pub names: &'static [&'static str],
    pub group: Group,
    pub kind: Kind,
    pub change: Change,
    pub doc: &'static str,
    show: fn(&Config) -> String,
    assign: fn(&mut Config, &Kind, &str) -> Result<(), String>,
}

impl Param {
    /// The value in force, as CONFIG GET answers it.
    pub fn show(&self, config: &Config) -> String {
        (self.show)(config)
    }

    /// Takes over a value; on error nothing has changed and the text is Redis's.
    pub fn assign(&self, config: &mut Config, text: &str) -> Result<(), String> {
        (self.assign)(config, &self.kind, text)
    }

    /// Whether CONFIG REWRITE writes it into a file that says `before`. Never what nobody has chosen.
    pub fn is_rewritten(&self, before: &Config, now: &Config) -> bool {
        matches!(self.change, Change::Live | Change::ByCommand)
            && !now.computed.contains(&self.key)
            && self.show(before) != self.show(now)
    }

    /// Whether the value is a password.
    pub fn is_secret(&self) -> bool {
        [
            "requirepass",
            "masterauth",
            "etcd_password",
            "userpass",
            "tls_key_file_pass",
            "tls_client_key_file_pass",
        ]
        .contains(&self.key)
    }

    /// Names that CONFIG GET and SET know it by.
    pub fn wire_names(&self) -> &[&'static str] {
        if self.names.is_empty() { std::slice::from_ref(&self.flag) } else { self.names }
    }

    pub fn by_key(key: &str) -> Option<&'static Param> {
        PARAMS.iter().find(|param| param.key == key)
    }

    /// By one of its names for CONFIG, in any case; also the name as we write it.
    pub fn by_wire_name(name: &str) -> Option<(&'static Param, &'static str)> {
        PARAMS.iter().find_map(|param| {
            let names: &'static [&'static str] = param.wire_names();
            names.iter().find(|known| known.eq_ignore_ascii_case(name)).map(|known| (param, *known))
        })
    }
}

macro_rules! row {
    ($group:ident, $field:ident, $flag:literal, $names:expr, $change:ident, $kind:expr, $doc:expr) => {
        Param {
            key: stringify!($field),
            flag: $flag,
            names: &$names,
            group: Group::$group,
            kind: $kind,
            change: Change::$change,
            doc: $doc,
            show: |config| config.$field.show(),
            assign: |config, kind, text| config.$field.assign(kind, text),
        }
    };
}

const fn integer(min: i64, max: i64) -> Kind {
    Kind::Integer { min, max }
}

const MIB: i64 = 1 << 20;
const INT_MAX: i64 = i32::MAX as i64;

/// All parameters, in the order of the default file.
#[rustfmt::skip]
pub static PARAMS: &[Param] = &[
    row!(Network, port, "port", ["port"], AtStart, integer(0, 65535),
        "TCP port; 0: only `tls-port` and `unixsocket` serve clients."),
    row!(Network, bind, "bind", ["bind"], AtStart, Kind::Text,
        "Addresses to listen on, blanks between; `*` is all of IPv4. One with a leading `-` may be absent."),
    row!(Network, tcp_backlog, "tcp-backlog", ["tcp-backlog"], AtStart, integer(1, INT_MAX),
        "Connections that may wait to be accepted."),
    row!(Network, shard_aware_ports, "shard-aware-ports", [], AtStart, Kind::Switch,
        "Each core listens on a port of its own too, so that clients can reach the owner of a key directly."),
    row!(Network, shard_aware_port_base, "shard-aware-port-base", [], AtStart, integer(0, 65535),
        "Port of core 0, the others follow; 0: the one after `port`."),
    row!(Network, admin_bind, "admin-bind", [], AtStart, Kind::Text,
        "Address of the admin port (HTTP: the console, /metrics, /healthz, /readyz); empty: there is none."),
    row!(Network, admin_port, "admin-port", [], AtStart, integer(0, 65535),
        "Its port; 0: 100 above `port`, or else above `tls-port`."),
    row!(Network, admin_hosts, "admin-hosts", [], AtStart, Kind::Text,
        "Further names by which browsers may reach it, blanks between; also `*.example.com`, or `*` for all."),
    row!(Network, unixsocket, "unixsocket", ["unixsocket"], AtStart, Kind::Text,
        "A Unix socket beside the port, by its path; empty: there is none."),
    row!(Network, unixsocketperm, "unixsocketperm", ["unixsocketperm"], AtStart, Kind::Text,
        "Its permissions, as chmod takes them; 0: what the process's umask leaves."),
    row!(Encryption, tls_port, "tls-port", ["tls-port"], AtStart, integer(0, 65535),
        "Port for encrypted connections (TLS 1.2 and 1.3), on the addresses of `bind`; 0: there is none."),
    row!(Encryption, tls_cert_file, "tls-cert-file", ["tls-cert-file"], Live, Kind::Text,
        "This node's certificate and those that lead to its authority, PEM. CONFIG SET reads the files again."),
    row!(Encryption, tls_key_file, "tls-key-file", ["tls-key-file"], Live, Kind::Text,
        "The certificate's key, PEM."),
    row!(Encryption, tls_key_file_pass, "tls-key-file-pass", ["tls-key-file-pass"], Live, Kind::Text,
        "The password of that key, if it is encrypted."),
    row!(Encryption, tls_ca_cert_file, "tls-ca-cert-file", ["tls-ca-cert-file"], Live, Kind::Text,
        "Certificates of the authorities that sign those of clients and other nodes, PEM."),
    row!(Encryption, tls_ca_cert_dir, "tls-ca-cert-dir", ["tls-ca-cert-dir"], Live, Kind::Text,
        "A directory with such files, prepared by `openssl rehash`; instead or as well."),
    row!(Encryption, tls_auth_clients, "tls-auth-clients", ["tls-auth-clients"], Live,
        Kind::Choice(ClientCertificates::WORDS),
        "Whether clients of `tls-port` must show a certificate. optional: what they show must be valid."),
    row!(Encryption, tls_client_cert_file, "tls-client-cert-file", ["tls-client-cert-file"], Live, Kind::Text,
        "The certificate that this node shows to others, PEM; empty: that of `tls-cert-file`."),
    row!(Encryption, tls_client_key_file, "tls-client-key-file", ["tls-client-key-file"], Live, Kind::Text,
        "Its key, PEM."),
    row!(Encryption, tls_client_key_file_pass, "tls-client-key-file-pass", ["tls-client-key-file-pass"], Live, Kind::Text,
        "The password of that key, if it is encrypted."),
    row!(Encryption, tls_protocols, "tls-protocols", ["tls-protocols"], Live, Kind::Text,
        "The versions that are spoken; empty: \"TLSv1.2 TLSv1.3\"."),
    row!(Encryption, tls_ciphers, "tls-ciphers", ["tls-ciphers"], Live, Kind::Text,
        "Ciphers for TLS 1.2, as `openssl ciphers` takes them; empty: OpenSSL's choice."),
    row!(Encryption, tls_ciphersuites, "tls-ciphersuites", ["tls-ciphersuites"], Live, Kind::Text,
        "Ciphers for TLS 1.3, with colons between them; empty: OpenSSL's choice."),
    row!(Encryption, tls_prefer_server_ciphers, "tls-prefer-server-ciphers", ["tls-prefer-server-ciphers"], Live,
        Kind::Switch, "This node's order of ciphers counts, instead of the client's."),
    row!(Encryption, tls_replication, "tls-replication", ["tls-replication"], Live, Kind::Switch,
        "Connections to the primary are encrypted; `replicaof` names its `tls-port`."),
    row!(Encryption, tls_cluster, "tls-cluster", ["tls-cluster"], AtStart, Kind::Switch,
        "Connections between the nodes that share slots are encrypted."),
    row!(Clients, requirepass, "requirepass", ["requirepass"], Live, Kind::Text,
        "Password that clients must give; empty for none."),
    row!(Clients, users, "users", ["user"], ByCommand, Kind::Lines,
        "Users with their rules, as ACL SETUSER takes them, like \"ann on >secret ~app:* +@read\"."),
    row!(Clients, aclfile, "aclfile", ["aclfile"], AtStart, Kind::Text,
        "File with the users, a line each beginning with `user`, for ACL LOAD and SAVE; empty: none."),
    row!(Clients, acllog_max_len, "acllog-max-len", ["acllog-max-len"], Live, integer(0, 100_000),
        "Entries that ACL LOG keeps."),
    row!(Clients, acl_pubsub_default, "acl-pubsub-default", ["acl-pubsub-default"], Live,
        Kind::Choice(ChannelRights::WORDS),
        "Whether new users may use all channels, or none."),
    row!(Clients, userpass, "userpass", ["userpass"], AtStart, Kind::Text,
        "Password of the user `limit`, which may not run the commands of `userblacklist`; empty: there is none."),
    row!(Clients, userblacklist, "userblacklist", ["userblacklist"], AtStart, Kind::Text,
        "Commands that the user `limit` may not run, commas between."),
    row!(Clients, protected_mode, "protected-mode", ["protected-mode"], Live, Kind::Switch,
        "While there is no password, only clients on this machine are served. On in files of Redis that do not say."),
    row!(Clients, maxclients, "maxclients", ["maxclients"], Live, integer(1, u32::MAX as i64),
        "Connections at the same time."),
    row!(Clients, timeout_s, "timeout", ["timeout"], Live, integer(0, INT_MAX),
        "Seconds after which an idle connection is closed; 0: never."),
    row!(Clients, tcp_keepalive_s, "tcp-keepalive", ["tcp-keepalive"], Live, integer(0, INT_MAX),
        "Seconds between TCP keepalive probes; 0: none."),
    row!(Clients, proto_max_bulk_len, "proto-max-bulk-len", ["proto-max-bulk-len"], Live,
        Kind::Bytes { min: MIB, max: i64::MAX },
        "Bytes of one argument, at most; an eighth of the memory budget if that is less."),
    row!(Clients, client_query_buffer_limit, "client-query-buffer-limit", ["client-query-buffer-limit"], Live,
        Kind::Bytes { min: MIB, max: i64::MAX },
        "Bytes of a command that has been received in part, at most."),
    row!(Clients, client_output_buffer_limit, "client-output-buffer-limit", ["client-output-buffer-limit"],
        Live, Kind::Text,
        "When a client that does not read is closed: class, hard bytes, soft bytes, soft seconds; repeated."),
    row!(Clients, notify_keyspace_events, "notify-keyspace-events", ["notify-keyspace-events"], Live, Kind::Text,
        "Events of keys that are published, as Redis's letters; empty: none."),
    row!(Clients, tracking_table_max_keys, "tracking-table-max-keys", ["tracking-table-max-keys"], Live,
        integer(0, i64::MAX),
        "Keys that are remembered because clients cache their values (CLIENT TRACKING); 0: any number."),
    row!(Clients, busy_reply_threshold_ms, "busy-reply-threshold", ["busy-reply-threshold", "lua-time-limit"], Live,
        integer(0, i64::MAX),
        "Clients get BUSY instead of waiting for a script that has run for so many milliseconds; 0: never."),
    row!(Cores, cores, "cores", ["thread-num"], AtStart, integer(0, 1024),
        "Threads that serve clients, each on a CPU of its own; 0: one for each CPU allowed, and one for two CPUs."),
    row!(Cores, pin_cpus, "pin-cpus", [], AtStart, Kind::Text,
        "CPUs to use, like \"0,2-3\"; empty: all that are allowed."),
    row!(Cores, io_backend, "io-backend", [], AtStart, Kind::Choice(IoBackend::WORDS),
        "How cores wait for their sockets and for keys from disk. auto: with io_uring where the host allows it, otherwise with epoll."),
    row!(Cores, move_connections, "move-connections", [], Live, Kind::Switch,
        "A connection whose commands nearly all go to one other core is handed to that core."),
    row!(Cores, cold_threads, "cold-threads", [], AtStart, integer(1, 1024),
        "Threads for long commands and for reads from disk, for the whole node. With io_uring each core has one more for single keys."),
    row!(Memory, memory_budget, "memory-budget", ["maxmemory"], AtStart,
        Kind::Bytes { min: 0, max: i64::MAX },
        "Bytes of memory for everything, like \"2GiB\"; 0: a quarter of what the machine and its control groups allow."),
    row!(Memory, direct_reads, "direct-reads", [], AtStart, Kind::Choice(DirectReads::WORDS),
        "Single keys are read from disk past the kernel's cache, with less CPU; only with io_uring. auto: while that cache is full and has hardly any of them."),
    row!(Storage, data_dir, "data-dir", ["dir", "db-path"], Protected, Kind::Text,
        "Directory of all data."),
    row!(Storage, shards, "shards", [], AtStart, integer(0, limits::SHARDS_MAX as i64),
        "Storage partitions; more than the directory has are added, empty. 0: what it has, or one for each core."),
    row!(Storage, appendfsync, "appendfsync", ["appendfsync"], Live, Kind::Choice(Fsync::WORDS),
        "What a power failure may take: the last second, nothing, or what the kernel has not written."),
    row!(Storage, binlog_segment_bytes, "binlog-segment-bytes", ["binlog-file-size"], AtStart,
        Kind::Bytes { min: MIB, max: 2048 * MIB },
        "Size of a file of the log."),
    row!(Storage, binlog_retention_bytes, "binlog-retention-bytes",
        ["binlog-retention-bytes", "repl-backlog-size"], AtStart, Kind::Bytes { min: 0, max: i64::MAX },
        "Bytes of log to keep beyond what recovery needs, for each shard."),
    row!(Storage, binlog_retention_hours, "binlog-retention-hours", [], AtStart, integer(0, 1_000_000),
        "Hours of log to keep beyond what recovery needs, if the bytes allow it."),
    row!(Storage, restart_seconds, "restart-seconds", [], AtStart, integer(1, 3600),
        "About how long a start after a crash may read the log. More: less is written to files."),
    row!(Storage, dump_path, "dump-path", ["dump-path"], Protected, Kind::Text,
        "Directory of the backups; empty: `dump` in the data directory."),
    row!(Storage, dump_prefix, "dump-prefix", ["dump-prefix"], Live, Kind::Text,
        "What the names of backups begin with, before their time."),
    row!(Storage, dump_expire_days, "dump-expire", ["dump-expire"], Live, integer(0, 40_000),
        "Days after which a new backup removes an old one; 0: never."),
    row!(Storage, archive, "archive", [], Protected, Kind::Text,
        "Where every moment is kept: a directory, or s3://BUCKET/PREFIX; empty: nowhere."),
    row!(Storage, archive_seconds, "archive-seconds", [], AtStart, integer(1, 86_400),
        "How often the log is sent to the archive."),
    row!(Storage, archive_base_hours, "archive-base-hours", [], AtStart, integer(1, 8760),
        "How often the archive gets all files that are new. A restore begins with them."),
    row!(Storage, archive_days, "archive-days", [], AtStart, integer(0, 40_000),
        "For how many days back the archive has every moment; 0: for ever."),
    row!(Storage, archive_backlog_bytes, "archive-backlog-bytes", [], AtStart,
        Kind::Bytes { min: MIB, max: i64::MAX },
        "Bytes of log that wait while the archive cannot be reached. Then it goes on with all files."),
    row!(Tables, databases, "databases", ["databases"], AtStart, integer(1, 16384),
        "Numbered databases in classic mode."),
    row!(Tables, instance_mode, "instance-mode", ["instance-mode"], AtStart,
        Kind::Choice(InstanceMode::WORDS),
        "Numbered databases, or Pika's tables of slots."),
    row!(Tables, slot_hash, "slot-hash", [], AtStart, Kind::Choice(HashName::WORDS),
        "crc32: as Pika and Codis. crc16: as Redis Cluster, with its 16384 slots."),
    row!(Tables, default_slot_num, "default-slot-num", ["default-slot-num"], AtStart, integer(1, 16384),
        "Slots of a table with crc32; fixed when the directory is made."),
    row!(Tables, cluster, "cluster", [], AtStart, Kind::Text,
        "Registry and name of the cluster, like haypile://HOST:9221,HOST:9221,HOST:9221/shop, with the nodes that keep it; or in etcd, etcd://HOST:2379/shop (etcds:// over TLS), or file:///DIRECTORY/shop on one machine; empty: none."),
    row!(Tables, cluster_copies, "cluster-copies", [], AtStart, integer(1, 5),
        "Copies of each slot in a new cluster, the primary included. It begins with as many nodes; for 2 and 4 with one more."),
    row!(Tables, cluster_consistency, "cluster-consistency", [], AtStart, Kind::Choice(Consistency::WORDS),
        "async: a write is answered when its primary has it. majority: when most copies have it."),
    row!(Tables, cluster_replace_seconds, "cluster-replace-seconds", [], Live, integer(0, INT_MAX),
        "Seconds of silence after which another node copies what a node of the cluster had; 0: none does."),
    row!(Tables, cluster_rack, "cluster-rack", [], Live, Kind::Text,
        "Name of the rack that this node is in. Copies of a slot are in different racks, if there are enough."),
    row!(Tables, cluster_weight, "cluster-weight", [], Live, integer(1, 10_000),
        "This node's share of all copies, compared with the weights of the others."),
    row!(Tables, etcd_user, "etcd-user", [], Live, Kind::Text,
        "Who logs in at the etcd that keeps the cluster's registry, if that has users."),
    row!(Tables, etcd_password, "etcd-password", [], Live, Kind::Text,
        "The password of that user. CONFIG GET does not show it."),
    row!(Tables, slot_redirect, "slot-redirect", [], Live, Kind::Switch,
        "In sharding mode: a command on a slot that another node has is answered as in Redis Cluster (MOVED)."),
    row!(Tables, slot_forward, "slot-forward", [], Live, Kind::Switch,
        "In sharding mode: a command on a slot that another node has is run there, and its reply passed back."),
    row!(Tables, cluster_announce_ip, "cluster-announce-ip", ["cluster-announce-ip"], Live, Kind::Text,
        "Host at which cluster clients and other nodes reach this one; empty: where they have reached it."),
    row!(Tables, cluster_announce_port, "cluster-announce-port", ["cluster-announce-port"], Live,
        integer(0, u16::MAX as i64),
        "Port there that leads to `port`; the cores' ports are as far from it as from `port`. 0: `port`."),
    row!(Tables, cluster_announce_tls_port, "cluster-announce-tls-port", ["cluster-announce-tls-port"], Live,
        integer(0, u16::MAX as i64),
        "Port there that leads to `tls_port`. 0: as far from `tls_port` as the one above is from `port`."),
    row!(Replication, replicaof, "replicaof", ["replicaof", "slaveof"], ByCommand, Kind::Text,
        "Host and port of the node to follow from the start; empty: this node is a primary."),
    row!(Replication, masterauth, "masterauth", ["masterauth"], Live, Kind::Text,
        "Password given to the primary; empty for none."),
    row!(Replication, masteruser, "masteruser", ["masteruser"], Live, Kind::Text,
        "User with that password; empty: the default user."),
    row!(Replication, replica_priority, "replica-priority", ["replica-priority", "slave-priority"], Live,
        integer(0, INT_MAX), "Sentinel promotes the replica with the lowest priority; 0: never this one."),
    row!(Replication, replica_announce_ip, "replica-announce-ip", ["replica-announce-ip", "slave-announce-ip"], Live,
        Kind::Text, "Host that the primary shows for this replica; empty: the one it connects from."),
    row!(Replication, replica_announce_port, "replica-announce-port",
        ["replica-announce-port", "slave-announce-port"], Live, integer(0, u16::MAX as i64),
        "Port that the primary shows for this replica; 0: `port`."),
    row!(Replication, replica_skip_unsupported, "replica-skip-unsupported", [], Live, Kind::Switch,
        "Arrays and what modules have are left out and logged, when a Redis is followed; otherwise following stops at them."),
    row!(Replication, min_replicas_to_write, "min-replicas-to-write",
        ["min-replicas-to-write", "min-slaves-to-write"], Live, integer(0, 1024),
        "Writes are refused with fewer replicas than this that keep up; 0: never."),
    row!(Replication, min_replicas_max_lag_s, "min-replicas-max-lag",
        ["min-replicas-max-lag", "min-slaves-max-lag"], Live, integer(0, INT_MAX),
        "Seconds without an acknowledgement after which a replica does not keep up; 0: no write is refused."),
    row!(Replication, consensus_level, "consensus-level", ["consensus-level"], Live, integer(0, 16),
        "A write is answered, and shown to anybody, when so many replicas have it; 0: at once."),
    row!(Replication, copy_bytes_per_second, "copy-bytes-per-second", [], Live,
        Kind::Bytes { min: 0, max: i64::MAX },
        "Bytes of slots that are copied to one replica in a second, before compression; 0: as fast as it goes."),
    row!(Replication, repl_timeout_s, "repl-timeout", ["repl-timeout"], Live, integer(1, INT_MAX),
        "Seconds of silence after which a replication link is closed."),
    row!(Clients, reply_max_elements, "reply-max-elements", [], Live, integer(0, i64::MAX),
        "Elements that one reply may have; 0: any number."),
    row!(Clients, reply_max_bytes, "reply-max-bytes", [], Live, Kind::Bytes { min: 0, max: i64::MAX },
        "Bytes of a reply that has to be held in memory as a whole; 0: any number."),
    row!(Logging, slowlog_log_slower_than_us, "slowlog-log-slower-than", ["slowlog-log-slower-than"], Live,
        integer(-1, i64::MAX), "Commands that take at least so many microseconds are noted in the slow log; -1: none is."),
    row!(Logging, slowlog_max_len, "slowlog-max-len", ["slowlog-max-len"], Live, integer(0, 100_000),
        "Commands that the slow log keeps."),
    row!(Logging, latency_monitor_threshold_ms, "latency-monitor-threshold", ["latency-monitor-threshold"],
        Live, integer(0, i64::MAX), "LATENCY records events that take at least so many milliseconds; 0: none."),
    row!(Logging, loglevel, "loglevel", ["loglevel"], Live, Kind::Choice(LogLevel::WORDS),
        "How much is logged."),
    row!(Logging, logfile, "logfile", ["logfile"], AtStart, Kind::Text,
        "File of the log; empty: standard error."),
    row!(Logging, log_format, "log-format", [], AtStart, Kind::Choice(LogFormat::WORDS),
        "Lines for people, or JSON."),
];

static DEFAULTS: LazyLock<Config> = LazyLock::new(|| Config {
    port: 9221,
    bind: vec![super::BindAddress { ip: std::net::Ipv4Addr::LOCALHOST.into(), optional: false }],
    tcp_backlog: 511,
    shard_aware_ports: false,
    shard_aware_port_base: 0,
    admin_bind: "127.0.0.1".into(),
    admin_port: 0,
    admin_hosts: String::new(),
    unixsocket: String::new(),
    unixsocketperm: super::FileMode(0),
    tls_port: 0,
    tls_cert_file: String::new(),
    tls_key_file: String::new(),
    tls_key_file_pass: super::Password::default(),
    tls_ca_cert_file: String::new(),
    tls_ca_cert_dir: String::new(),
    tls_auth_clients: ClientCertificates::Yes,
    tls_client_cert_file: String::new(),
    tls_client_key_file: String::new(),
    tls_client_key_file_pass: super::Password::default(),
    tls_protocols: String::new(),
    tls_ciphers: String::new(),
    tls_ciphersuites: String::new(),
    tls_prefer_server_ciphers: false,
    tls_replication: false,
    tls_cluster: false,
    requirepass: super::Password::default(),
    users: super::UserLines::default(),
    aclfile: String::new(),
    acllog_max_len: 128,
    acl_pubsub_default: ChannelRights::None,
    userpass: super::Password::default(),
    userblacklist: String::new(),
    protected_mode: false,
    maxclients: 10_000,
    timeout_s: 0,
    tcp_keepalive_s: 300,
    proto_max_bulk_len: limits::VALUE_MAX_BYTES,
    client_query_buffer_limit: 1 << 30,
    reply_max_elements: 0,
    reply_max_bytes: 512 << 20,
    client_output_buffer_limit: super::OutputLimits::default(),
    notify_keyspace_events: Classes::NONE,
    tracking_table_max_keys: 1_000_000,
    busy_reply_threshold_ms: 5_000,
    cores: 0,
    pin_cpus: super::CpuList::default(),
    io_backend: IoBackend::Auto,
    move_connections: true,
    cold_threads: 16,
    direct_reads: DirectReads::Auto,
    memory_budget: 0,
    data_dir: "./haypile-data".into(),
    shards: 0,
    appendfsync: Fsync::Everysec,
    binlog_segment_bytes: 64 << 20,
    binlog_retention_bytes: 1 << 30,
    binlog_retention_hours: 7 * 24,
    restart_seconds: 5,
    dump_path: String::new(),
    dump_prefix: super::DumpPrefix::default(),
    dump_expire_days: 0,
    archive: String::new(),
    archive_seconds: 60,
    archive_base_hours: 24,
    archive_days: 30,
    archive_backlog_bytes: 8 << 30,
    databases: 16,
    instance_mode: InstanceMode::Classic,
    cluster: String::new(),
    cluster_copies: 3,
    cluster_consistency: Consistency::Async,
    cluster_replace_seconds: 600,
    cluster_rack: String::new(),
    cluster_weight: 100,
    etcd_user: String::new(),
    etcd_password: super::Password::default(),
    slot_redirect: false,
    slot_forward: false,
    cluster_announce_ip: String::new(),
    cluster_announce_port: 0,
    cluster_announce_tls_port: 0,
    copy_bytes_per_second: 0,
    slot_hash: HashName::Crc32,
    default_slot_num: 1024,
    replicaof: String::new(),
    masterauth: super::Password::default(),
    masteruser: String::new(),
    replica_priority: 100,
    replica_announce_ip: String::new(),
    replica_skip_unsupported: false,
    replica_announce_port: 0,
    min_replicas_to_write: 0,
    min_replicas_max_lag_s: 10,
    consensus_level: 0,
    repl_timeout_s: 60,
    slowlog_log_slower_than_us: 10_000,
    slowlog_max_len: 128,
    latency_monitor_threshold_ms: 0,
    loglevel: LogLevel::Notice,
    logfile: String::new(),
    log_format: LogFormat::Text,
    taken: super::InertValues::default(),
    clients_max: u32::MAX,
    computed: Vec::new(),
});

impl Default for Config {
    fn default() -> Config {
        DEFAULTS.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::inert::{ACCEPTED, FIXED};
    use std::collections::HashSet;

    #[test]
    fn no_name_means_two_things() {
        let mut seen = HashSet::new();
        for param in PARAMS {
            assert!(seen.insert(param.key.to_owned()), "{}", param.key);
            assert!(!param.doc.is_empty());
        }
        let mut seen: HashSet<&str> = FIXED.iter().map(|(name, _)| *name).collect();
        assert_eq!(seen.len(), FIXED.len());
        assert!(ACCEPTED.iter().flat_map(|taken| taken.names).all(|name| seen.insert(name)));
        for name in PARAMS.iter().flat_map(|param| param.wire_names()) {
            assert!(seen.insert(name), "{name}");
        }
    }

    #[test]
    fn every_field_takes_its_default_and_both_ends_of_its_range() {
        for param in PARAMS {
            let mut config = Config::default();
            let default = param.show(&config);
            param.assign(&mut config, &default).unwrap_or_else(|e| panic!("{}: {e}", param.key));
            assert_eq!(config, Config::default(), "{}", param.key);
            match param.kind {
                Kind::Integer { min, max } | Kind::Bytes { min, max } => {
                    for end in [min, max] {
                        param.assign(&mut config, &end.to_string()).expect("an end of the range");
                        assert_eq!(param.show(&config), end.to_string(), "{}", param.key);
                    }
                    assert!(
                        param.assign(&mut config, &min.saturating_sub(1).to_string()).is_err()
                            || min == i64::MIN
                    );
                }
                Kind::Choice(words) => {
                    for word in words {
                        param.assign(&mut config, &word.to_uppercase()).expect("a word of the list");
                        assert_eq!(param.show(&config), *word);
                    }
                    assert!(param.assign(&mut config, "nonsense").is_err());
                }
                Kind::Switch => {
                    for (text, shown) in [("on", "yes"), ("no", "no"), ("TRUE", "yes"), ("off", "no")] {
                        param.assign(&mut config, text).expect("a switch's word");
                        assert_eq!(param.show(&config), shown);
                    }
                    assert!(param.assign(&mut config, "2").is_err());
                }
                Kind::Text | Kind::Lines => {}
            }
        }
    }
}
