//! The one list of parameters. Files, flags, `--help`, CONFIG GET, SET and REWRITE, and the printed default
//! file all use it. The crate's documentation says how to add a parameter.

use super::Config;
use super::value::{
    BinlogPatches, ChannelRights, ClientCertificates, Consistency, DirectReads, EvictionPolicy, Fsync,
    HashName, InstanceMode, IoBackend, Kind, Layout, LogFormat, LogLevel, Rebalance, SortedSetPages, Value,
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

    /// Sets the value. On error nothing changes, and the error text is Redis's.
    pub fn assign(&self, config: &mut Config, text: &str) -> Result<(), String> {
        (self.assign)(config, &self.kind, text)
    }

    /// Whether CONFIG REWRITE writes this parameter into a file that currently yields `before`. Computed
    /// values and those of the cluster are never written.
    pub fn is_rewritten(&self, before: &Config, now: &Config) -> bool {
        matches!(self.change, Change::Live | Change::ByCommand)
            && !now.computed.contains(&self.key)
            && !now.overridden.contains_key(self.key)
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
        "The TCP port for clients. With 0, only `tls-port` and `unixsocket` accept clients."),
    row!(Network, bind, "bind", ["bind"], AtStart, Kind::Text,
        "The addresses to listen on, separated by spaces. `*` means all IPv4 addresses. An address with a \
         leading `-` is skipped if the machine does not have it."),
    row!(Network, tcp_backlog, "tcp-backlog", ["tcp-backlog"], AtStart, integer(1, INT_MAX),
        "How many connections may wait to be accepted."),
    row!(Network, shard_aware_ports, "shard-aware-ports", [], AtStart, Kind::Switch,
        "Give each core its own additional port, so that clients can connect directly to the core that owns \
         a key."),
    row!(Network, shard_aware_port_base, "shard-aware-port-base", [], AtStart, integer(0, 65535),
        "The port of core 0; the other cores use the ports after it. 0 means the port after `port`. With 100 \
         cores or more, 0 means the port after the default admin port."),
    row!(Network, admin_bind, "admin-bind", [], AtStart, Kind::Text,
        "The address of the admin port, which serves the console, /metrics, /healthz and /readyz over HTTP. \
         Empty turns the admin port off."),
    row!(Network, admin_port, "admin-port", [], AtStart, integer(0, 65535),
        "The number of the admin port. 0 means `port` plus 100, or `tls-port` plus 100 if there is no \
         `port`."),
    row!(Network, admin_hosts, "admin-hosts", [], AtStart, Kind::Text,
        "Additional host names under which browsers may reach the admin port, separated by spaces. Use \
         `*.example.com` for a domain, or `*` for any name."),
    row!(Network, unixsocket, "unixsocket", ["unixsocket"], AtStart, Kind::Text,
        "The path of a Unix socket to listen on as well. Empty means none."),
    row!(Network, unixsocketperm, "unixsocketperm", ["unixsocketperm"], AtStart, Kind::Text,
        "The permissions of the Unix socket, in octal as for chmod. 0 leaves them to the umask."),
    row!(Encryption, tls_port, "tls-port", ["tls-port"], AtStart, integer(0, 65535),
        "The port for TLS 1.2 and 1.3 connections, on the addresses of `bind`. 0 means none."),
    row!(Encryption, tls_cert_file, "tls-cert-file", ["tls-cert-file"], Live, Kind::Text,
        "The PEM file with this node's certificate and any intermediate certificates. CONFIG SET reloads \
         the TLS files."),
    row!(Encryption, tls_key_file, "tls-key-file", ["tls-key-file"], Live, Kind::Text,
        "The PEM file with the private key for `tls-cert-file`."),
    row!(Encryption, tls_key_file_pass, "tls-key-file-pass", ["tls-key-file-pass"], Live, Kind::Text,
        "The password of `tls-key-file`, if the key is encrypted."),
    row!(Encryption, tls_ca_cert_file, "tls-ca-cert-file", ["tls-ca-cert-file"], Live, Kind::Text,
        "The PEM file with the CA certificates that are used to verify clients and other nodes."),
    row!(Encryption, tls_ca_cert_dir, "tls-ca-cert-dir", ["tls-ca-cert-dir"], Live, Kind::Text,
        "A directory of CA certificates, prepared with `openssl rehash`. It can replace or add to \
         `tls-ca-cert-file`."),
    row!(Encryption, tls_auth_clients, "tls-auth-clients", ["tls-auth-clients"], Live,
        Kind::Choice(ClientCertificates::WORDS),
        "Whether clients of `tls-port` must present a certificate. With optional they need not, but a \
         certificate that they present must be valid."),
    row!(Encryption, tls_client_cert_file, "tls-client-cert-file", ["tls-client-cert-file"], Live, Kind::Text,
        "The PEM file with the certificate that this node presents when it connects to other servers. Empty \
         means `tls-cert-file`."),
    row!(Encryption, tls_client_key_file, "tls-client-key-file", ["tls-client-key-file"], Live, Kind::Text,
        "The PEM file with the private key for `tls-client-cert-file`."),
    row!(Encryption, tls_client_key_file_pass, "tls-client-key-file-pass", ["tls-client-key-file-pass"], Live, Kind::Text,
        "The password of `tls-client-key-file`, if the key is encrypted."),
    row!(Encryption, tls_protocols, "tls-protocols", ["tls-protocols"], Live, Kind::Text,
        "The TLS versions to allow. Empty means \"TLSv1.2 TLSv1.3\"."),
    row!(Encryption, tls_ciphers, "tls-ciphers", ["tls-ciphers"], Live, Kind::Text,
        "The ciphers for TLS 1.2, in the syntax of `openssl ciphers`. Empty means OpenSSL's defaults."),
    row!(Encryption, tls_ciphersuites, "tls-ciphersuites", ["tls-ciphersuites"], Live, Kind::Text,
        "The cipher suites for TLS 1.3, separated by colons. Empty means OpenSSL's defaults."),
    row!(Encryption, tls_prefer_server_ciphers, "tls-prefer-server-ciphers", ["tls-prefer-server-ciphers"], Live,
        Kind::Switch,
        "Choose the cipher by this node's order of preference instead of the client's."),
    row!(Encryption, tls_replication, "tls-replication", ["tls-replication"], Live, Kind::Switch,
        "Use TLS for connections to the primary. `replicaof` must then name the primary's `tls-port`."),
    row!(Encryption, tls_cluster, "tls-cluster", ["tls-cluster"], AtStart, Kind::Switch,
        "Use TLS for connections between the nodes that share slots."),
    row!(Clients, requirepass, "requirepass", ["requirepass"], Live, Kind::Text,
        "The password that clients must send. Empty means none."),
    row!(Clients, users, "users", ["user"], ByCommand, Kind::Lines,
        "Users and their rules in the syntax of ACL SETUSER, such as \"ann on >secret ~app:* +@read\"."),
    row!(Clients, aclfile, "aclfile", ["aclfile"], AtStart, Kind::Text,
        "The file that ACL LOAD and ACL SAVE use, with one line for each user that starts with `user`. \
         Empty means none."),
    row!(Clients, acllog_max_len, "acllog-max-len", ["acllog-max-len"], Live, integer(0, 100_000),
        "How many entries ACL LOG keeps."),
    row!(Clients, acl_pubsub_default, "acl-pubsub-default", ["acl-pubsub-default"], Live,
        Kind::Choice(ChannelRights::WORDS),
        "Whether new users may use all pub/sub channels or none."),
    row!(Clients, userpass, "userpass", ["userpass"], AtStart, Kind::Text,
        "The password of the user `limit`, who may not run the commands in `userblacklist`. Empty means \
         that there is no such user."),
    row!(Clients, userblacklist, "userblacklist", ["userblacklist"], AtStart, Kind::Text,
        "The commands that the user `limit` may not run, separated by commas."),
    row!(Clients, protected_mode, "protected-mode", ["protected-mode"], Live, Kind::Switch,
        "Accept only clients on this machine while no password is set. In a Redis configuration file, the \
         default is on."),
    row!(Clients, maxclients, "maxclients", ["maxclients"], Live, integer(1, u32::MAX as i64),
        "The maximum number of simultaneous client connections."),
    row!(Clients, client_limits, "client-limits", [], Live, Kind::Text,
        "Rate and connection limits for tables (databases) and users, such as \"table 1 ops=1000 bytes=10mb; user \
         ann connections=50\"."),
    row!(Clients, timeout_s, "timeout", ["timeout"], Live, integer(0, INT_MAX),
        "Close a connection after it has been idle for this many seconds. 0 means never."),
    row!(Clients, tcp_keepalive_s, "tcp-keepalive", ["tcp-keepalive"], Live, integer(0, INT_MAX),
        "The interval between TCP keepalive probes, in seconds. 0 turns them off."),
    row!(Clients, proto_max_bulk_len, "proto-max-bulk-len", ["proto-max-bulk-len"], Live,
        Kind::Bytes { min: MIB, max: i64::MAX },
        "The maximum size of one argument, in bytes. An argument is also limited to an eighth of the memory \
         budget."),
    row!(Clients, client_query_buffer_limit, "client-query-buffer-limit", ["client-query-buffer-limit"], Live,
        Kind::Bytes { min: MIB, max: i64::MAX },
        "The maximum size of a command that is still being received, in bytes."),
    row!(Clients, client_output_buffer_limit, "client-output-buffer-limit", ["client-output-buffer-limit"],
        Live, Kind::Text,
        "When to disconnect a client that does not read its replies. For each class of clients, give the \
         class, a hard limit in bytes, a soft limit in bytes, and the seconds for which the soft limit may \
         be exceeded."),
    row!(Clients, maxmemory_clients, "maxmemory-clients", ["maxmemory-clients"], Live, Kind::Text,
        "The memory that the buffers of all clients may use together: a size, or a percentage of `memory-budget`. \
         Above half of this limit, large commands are read one at a time. Above the limit, the clients with the \
         largest buffers are disconnected. 0 means no limit."),
    row!(Clients, notify_keyspace_events, "notify-keyspace-events", ["notify-keyspace-events"], Live, Kind::Text,
        "Which keyspace events to publish, using the same letters as Redis. Empty means none."),
    row!(Clients, tracking_table_max_keys, "tracking-table-max-keys", ["tracking-table-max-keys"], Live,
        integer(0, i64::MAX),
        "The maximum number of keys that are tracked for client-side caching (CLIENT TRACKING). 0 means no \
         limit."),
    row!(Clients, busy_reply_threshold_ms, "busy-reply-threshold", ["busy-reply-threshold", "lua-time-limit"], Live,
        integer(0, i64::MAX),
        "Once a script has run for this many milliseconds, clients get a BUSY error instead of waiting for \
         it. 0 means never."),
    row!(Cores, cores, "cores", ["thread-num"], AtStart, integer(0, 1024),
        "The number of threads that serve clients, each pinned to its own CPU. 0 means three quarters of \
         the available CPUs, or more if that spreads the shards of the data directory evenly."),
    row!(Cores, pin_cpus, "pin-cpus", [], AtStart, Kind::Text,
        "The CPUs to which the threads that serve clients are pinned, such as \"0,2-3\". Empty lets the server \
         choose among the available CPUs."),
    row!(Cores, io_backend, "io-backend", [], AtStart, Kind::Choice(IoBackend::WORDS),
        "How cores wait for sockets and for reads from disk. auto uses io_uring if the host allows it, and \
         epoll otherwise."),
    row!(Cores, move_connections, "move-connections", [], Live, Kind::Switch,
        "Move a connection to another core when nearly all its commands use keys of that core."),
    row!(Cores, cold_threads, "cold-threads", [], AtStart, integer(1, 1024),
        "The number of threads in the node for long commands and reads from disk. With io_uring, the cores \
         do most reads from disk themselves."),
    row!(Memory, memory_budget, "memory-budget", ["maxmemory"], AtStart,
        Kind::Bytes { min: 0, max: i64::MAX },
        "The total memory that the server may use, such as \"2GiB\". 0 means a quarter of the memory that \
         the machine and its control groups allow."),
    row!(Memory, direct_reads, "direct-reads", [], AtStart, Kind::Choice(DirectReads::WORDS),
        "Read keys, ranges and large values from disk with direct I/O, which bypasses the page cache and uses \
         less CPU. This needs io_uring. auto uses direct I/O while the page cache rarely has the requested data, \
         and is either full or drops data within a second."),
    row!(Storage, data_dir, "data-dir", ["dir", "db-path"], Protected, Kind::Text,
        "The directory that holds all data. If `data-dirs` is set, this directory holds only the node's small \
         state files."),
    row!(Storage, sorted_set_pages, "sorted-set-pages", [], Live, Kind::Choice(SortedSetPages::WORDS),
        "Store sorted sets of up to 1,024 members in pages, which take less space and are faster to read. Earlier \
         haypile versions cannot read pages. So auto writes pages only if this version created the data \
         directory, and no replica or primary of an earlier version may need the data."),
    row!(Storage, binlog_patches, "binlog-patches", [], Live, Kind::Choice(BinlogPatches::WORDS),
        "Log and replicate a small change to a large value as a patch, instead of the whole value. auto writes \
         patches only if this version created the data directory, and no change capture or replica of an earlier \
         haypile version has ever connected."),
    row!(Storage, data_dirs, "data-dirs", [], Live, Kind::Text,
        "One directory for each disk, separated by spaces. The data is spread over the disks in proportion to \
         their sizes. While the node serves clients, it moves data to a directory that you add, and out of a \
         directory that you remove. Empty keeps the current disks."),
    row!(Storage, disk_timeout_s, "disk-timeout", [], Live, integer(0, 86_400),
        "A disk of `data-dirs` counts as failed if a write to it takes longer than this many seconds. 0 means \
         never."),
    row!(Storage, shards, "shards", [], AtStart, integer(0, limits::SHARDS_MAX as i64),
        "The number of storage partitions (shards). If the data directory has fewer shards, empty shards are \
         added. 0 keeps the number of an existing data directory, and gives a new data directory one shard for \
         each core."),
    row!(Storage, appendfsync, "appendfsync", ["appendfsync"], Live, Kind::Choice(Fsync::WORDS),
        "When the log is synced to disk. A power failure can lose the last second with everysec, nothing \
         with always, and whatever the kernel has not written yet with no."),
    row!(Storage, max_disk_bytes, "max-disk-bytes", [], Live, Kind::Bytes { min: 0, max: i64::MAX },
        "The maximum disk space that the node may use for its data, its logs and its compactions. The data may \
         fill about two thirds of this space. 0 means no limit."),
    row!(Storage, maxmemory_policy, "maxmemory-policy", ["maxmemory-policy"], Live,
        Kind::Choice(EvictionPolicy::WORDS),
        "Which keys are evicted when the data has reached `max-disk-bytes`, or the disk limit of its table. With \
         noeviction, commands that add data are refused instead. Without a disk limit, no key is ever evicted."),
    row!(Storage, maxmemory_samples, "maxmemory-samples", ["maxmemory-samples"], Live, integer(0, i32::MAX as i64),
        "How many keys are sampled to choose each key to evict, from 1 to 64. More samples follow \
         `maxmemory-policy` more closely, but need more reads from disk."),
    row!(Storage, binlog_segment_bytes, "binlog-segment-bytes", ["binlog-file-size"], AtStart,
        Kind::Bytes { min: MIB, max: 2048 * MIB },
        "The largest size of a log segment file. Segments begin small, and grow with the data and the log."),
    row!(Storage, binlog_retention_bytes, "binlog-retention-bytes",
        ["binlog-retention-bytes", "repl-backlog-size"], AtStart, Kind::Bytes { min: 0, max: i64::MAX },
        "How many bytes of log each shard keeps beyond what crash recovery needs. Unless you set this parameter, \
         a shard with little data or a small disk keeps less."),
    row!(Storage, binlog_retention_hours, "binlog-retention-hours", [], AtStart, integer(0, 1_000_000),
        "How many hours of log to keep beyond what crash recovery needs, within the limit of \
         `binlog-retention-bytes`."),
    row!(Storage, restart_seconds, "restart-seconds", [], AtStart, integer(1, 3600),
        "About how many seconds a restart after a crash may spend replaying the log. A higher value means \
         fewer flushes, and so less disk writing."),
    row!(Storage, scrub_hours, "scrub-hours", [], Live, integer(0, 1_000_000),
        "How often all data files are read and checked for damage (a scrub), in hours. 0 means only when you run \
         `haypile scrub`."),
    row!(Storage, scrub_bytes_per_second, "scrub-bytes-per-second", [], Live,
        Kind::Bytes { min: MIB, max: i64::MAX }, "The maximum rate at which a scrub reads the node's files."),
    row!(Storage, dump_path, "dump-path", ["dump-path"], Protected, Kind::Text,
        "The directory for backups. Empty means `dump` in the data directory."),
    row!(Storage, dump_prefix, "dump-prefix", ["dump-prefix"], Live, Kind::Text,
        "A prefix for the names of backups, which end with their date and time."),
    row!(Storage, dump_expire_days, "dump-expire", ["dump-expire"], Live, integer(0, 40_000),
        "Each new backup removes the backups that are older than this many days. 0 means never."),
    row!(Storage, archive, "archive", [], Protected, Kind::Text,
        "Where to archive the data for point-in-time restores: a directory, or s3://BUCKET/PREFIX. Empty \
         turns archiving off."),
    row!(Storage, archive_seconds, "archive-seconds", [], AtStart, integer(1, 86_400),
        "How often new log records are sent to the archive, in seconds."),
    row!(Storage, archive_base_hours, "archive-base-hours", [], AtStart, integer(1, 8760),
        "How often a base backup is sent to the archive, in hours. Only new files are sent. A restore \
         starts from a base backup."),
    row!(Storage, archive_days, "archive-days", [], AtStart, integer(0, 40_000),
        "How many days back the archive can restore to any point in time. 0 means forever."),
    row!(Storage, archive_backlog_bytes, "archive-backlog-bytes", [], AtStart,
        Kind::Bytes { min: MIB, max: i64::MAX },
        "How many bytes of log may queue up while the archive is unreachable. Beyond that, archiving \
         resumes with a new base backup."),
    row!(Storage, cluster_archive, "cluster-archive", [], Live, Kind::Text,
        "Where to archive the whole cluster for point-in-time restores: s3://BUCKET/PREFIX, or the absolute path \
         of a directory that all nodes share. Empty turns archiving off. Change this parameter with `haypile \
         cluster config`; CONFIG SET refuses to change it."),
    row!(Storage, cluster_archive_seconds, "cluster-archive-seconds", [], Live, integer(1, 3600),
        "How often new records are sent to the cluster's archive, in seconds."),
    row!(Storage, cluster_archive_days, "cluster-archive-days", [], Live, integer(0, 40_000),
        "How many days back the cluster's archive can restore to any point in time. 0 means forever."),
    row!(Storage, cluster_backup, "cluster-backup", [], Live, Kind::Text,
        "Where to store scheduled backups of the cluster, in the same form as `cluster-archive`. Empty turns \
         scheduled backups off."),
    row!(Storage, cluster_backup_seconds, "cluster-backup-seconds", [], Live, integer(1, INT_MAX),
        "The time between two scheduled backups, in seconds."),
    row!(Storage, cluster_backup_keep, "cluster-backup-keep", [], Live, integer(0, INT_MAX),
        "How many of the newest backups to keep in `cluster-backup`. Each scheduled backup removes the older \
         backups. 0 keeps all backups."),
    row!(Storage, cluster_backup_pause_ms, "cluster-backup-pause-ms", [], Live, integer(1, 1000),
        "For how many milliseconds writes may be paused while a backup or the archive of the cluster chooses one \
         consistent point in time on all nodes. An attempt that takes longer is abandoned and repeated."),
    row!(Storage, cluster_backup_skip_tables, "cluster-backup-skip-tables", [], Live, Kind::Text,
        "The tables whose keys are left out of the cluster's backups and archive: names or numbers, separated by \
         commas. Change this parameter with `haypile cluster config`; CONFIG SET refuses to change it."),
    row!(Tables, databases, "databases", ["databases"], AtStart, integer(1, 16384),
        "The number of databases that clients can choose with SELECT, when `instance-mode` is classic or the \
         node is in a cluster."),
    row!(Tables, instance_mode, "instance-mode", ["instance-mode"], AtStart,
        Kind::Choice(InstanceMode::WORDS),
        "How keys are organized. classic has numbered databases, as in Redis. sharding has tables that are \
         divided into slots, as in Pika."),
    row!(Tables, slot_hash, "slot-hash", [], AtStart, Kind::Choice(HashName::WORDS),
        "How keys are hashed to slots: crc32 as in Pika and Codis, or crc16 as in Redis Cluster, with its \
         16384 slots."),
    row!(Tables, default_slot_num, "default-slot-num", ["default-slot-num"], AtStart, integer(1, 16384),
        "The number of slots in a table when `slot-hash` is crc32. This number is fixed when the data directory \
         is created."),
    row!(Tables, cluster, "cluster", [], AtStart, Kind::Text,
        "The cluster to join: the registry that stores the cluster's state, and the cluster's name. Use \
         haypile://HOST:9221,HOST:9221,HOST:9221/shop with the addresses of the founding nodes or of any running \
         nodes, etcd://HOST:2379/shop for etcd (etcds:// with TLS), or file:///DIRECTORY/shop on a single \
         machine. Empty means no cluster."),
    row!(Tables, cluster_copies, "cluster-copies", [], AtStart, integer(1, 5),
        "The number of copies of each slot in a new cluster, including the primary. The cluster starts once it \
         has this many nodes; with 2 or 4 copies, it needs one more node. `haypile cluster table set 0` overrides \
         this parameter later."),
    row!(Tables, cluster_consistency, "cluster-consistency", [], AtStart, Kind::Choice(Consistency::WORDS),
        "When a write is acknowledged. With async, once the primary has the write. With majority, once a majority \
         of the copies have the write. `haypile cluster table set 0` overrides this parameter later."),
    row!(Tables, cluster_layout, "cluster-layout", [], AtStart, Kind::Choice(Layout::WORDS),
        "The layout of the first database of a new cluster. With spread, the database's slots are spread over all \
         nodes. With single, all its slots have the same primary, so no transaction or script involves other \
         nodes. `haypile cluster table set 0 --layout` changes the layout later."),
    row!(Tables, cluster_config, "cluster-config", [], Live, Kind::Switch,
        "Apply the parameters that `haypile cluster config set` has set for the whole cluster. Turn this off only \
         to undo a cluster-wide setting that locks you out."),
    row!(Tables, cluster_replace_seconds, "cluster-replace-seconds", [], Live, integer(0, INT_MAX),
        "When a node of the cluster has been unreachable for this many seconds, its copies of slots are rebuilt \
         on other nodes. 0 means never."),
    row!(Tables, cluster_stop_wait_seconds, "cluster-stop-wait-seconds", [], AtStart, integer(0, INT_MAX),
        "For how many seconds a node keeps serving after SIGTERM or SIGINT while another node of its cluster is \
         down or has not caught up. 0 means that it stops at once."),
    row!(Tables, cluster_rebalance, "cluster-rebalance", [], Live, Kind::Choice(Rebalance::WORDS),
        "Whether slots are rebalanced automatically when a node joins the cluster or comes back. The setting of \
         one node applies to the whole cluster, and no on any node overrides yes. If all nodes have auto, \
         rebalancing is on, except in a cluster that an earlier haypile version created."),
    row!(Tables, cluster_rebalance_return_seconds, "cluster-rebalance-return-seconds", [], Live,
        integer(1, INT_MAX),
        "A node that has come back becomes the primary of slots again once no node has joined or left for this \
         many seconds. The wait doubles each time the node fails again soon afterwards."),
    row!(Tables, cluster_rebalance_join_seconds, "cluster-rebalance-join-seconds", [], Live,
        integer(1, INT_MAX),
        "A new node gets copies of slots once no node has joined or left for this many seconds."),
    row!(Tables, cluster_atomic_commands, "cluster-atomic-commands", [], Live, Kind::Switch,
        "Whether MGET, MSET, DEL, UNLINK, EXISTS and TOUCH are atomic when their keys are on several nodes. If \
         this is off, these commands are cheaper, and each node runs its part independently."),
    row!(Tables, cluster_require_atomic_writes, "cluster-require-atomic-writes", [], Live, Kind::Switch,
        "Refuse a write that a failure could leave partly applied, such as an MSET that is too large for a \
         transaction across nodes. If this is off, such a write runs, and is counted in `non_atomic_writes` in \
         INFO."),
    row!(Tables, cluster_rack, "cluster-rack", [], Live, Kind::Text,
        "The name of this node's rack. The copies of a slot are placed in different racks if there are enough \
         racks."),
    row!(Tables, cluster_weight, "cluster-weight", [], Live, integer(1, 10_000),
        "This node's share of the copies of all slots, relative to the weights of the other nodes."),
    row!(Tables, etcd_user, "etcd-user", [], Live, Kind::Text,
        "The user name for the etcd that stores the cluster's registry, if it requires authentication."),
    row!(Tables, etcd_password, "etcd-password", [], Live, Kind::Text,
        "The password of `etcd-user`. CONFIG GET does not show it."),
    row!(Tables, cluster_clients, "cluster-clients", [], AtStart, Kind::Switch,
        "Also serve Redis Cluster clients. This sets `slot-hash` to crc16, and turns on `shard-aware-ports` and \
         `slot-redirect`. Set this parameter when the data directory is created, and on all nodes of a cluster."),
    row!(Tables, slot_redirect, "slot-redirect", [], Live, Kind::Switch,
        "When `instance-mode` is sharding, answer a command for another node's slot with MOVED, as Redis Cluster \
         does."),
    row!(Tables, slot_forward, "slot-forward", [], Live, Kind::Switch,
        "When `instance-mode` is sharding, forward a command for another node's slot to that node, and return \
         that node's reply."),
    row!(Tables, cluster_announce_ip, "cluster-announce-ip", ["cluster-announce-ip"], Live, Kind::Text,
        "The host at which cluster clients and other nodes reach this node. Empty means the address that \
         they connected to."),
    row!(Tables, cluster_announce_port, "cluster-announce-port", ["cluster-announce-port"], Live,
        integer(0, u16::MAX as i64),
        "The port on the announced host that leads to `port`. The cores' own ports are shifted by the same \
         amount. 0 means `port`."),
    row!(Tables, cluster_announce_tls_port, "cluster-announce-tls-port", ["cluster-announce-tls-port"], Live,
        integer(0, u16::MAX as i64),
        "The port on the announced host that leads to `tls-port`. 0 shifts `tls-port` by the same amount as \
         `cluster-announce-port` shifts `port`."),
    row!(Replication, replicaof, "replicaof", ["replicaof", "slaveof"], ByCommand, Kind::Text,
        "The host and port of the primary to replicate from at startup. Empty makes this node a primary. A role \
         set by REPLICAOF or FAILOVER survives restarts, and overrides this parameter until you change the \
         parameter."),
    row!(Replication, masterauth, "masterauth", ["masterauth"], Live, Kind::Text,
        "The password to send to the primary. Empty means none."),
    row!(Replication, masteruser, "masteruser", ["masteruser"], Live, Kind::Text,
        "The user name to send with `masterauth`. Empty means the default user."),
    row!(Replication, replica_priority, "replica-priority", ["replica-priority", "slave-priority"], Live,
        integer(0, INT_MAX),
        "Sentinel promotes the replica with the lowest priority. A replica with 0 is never promoted."),
    row!(Replication, replica_announce_ip, "replica-announce-ip", ["replica-announce-ip", "slave-announce-ip"], Live,
        Kind::Text,
        "The host that the primary reports for this replica. Empty means the address that the replica \
         connects from."),
    row!(Replication, replica_announce_port, "replica-announce-port",
        ["replica-announce-port", "slave-announce-port"], Live, integer(0, u16::MAX as i64),
        "The port that the primary reports for this replica. 0 means `port`."),
    row!(Replication, replica_skip_unsupported, "replica-skip-unsupported", [], Live, Kind::Switch,
        "When replicating from Redis, skip and log keys of types that haypile lacks, and commands that it does \
         not know. Otherwise replication stops when it meets them."),
    row!(Replication, min_replicas_to_write, "min-replicas-to-write",
        ["min-replicas-to-write", "min-slaves-to-write"], Live, integer(0, 1024),
        "Refuse writes while fewer than this many replicas are keeping up. 0 turns the check off."),
    row!(Replication, min_replicas_max_lag_s, "min-replicas-max-lag",
        ["min-replicas-max-lag", "min-slaves-max-lag"], Live, integer(0, INT_MAX),
        "A replica counts as keeping up if it has sent an acknowledgement within this many seconds. 0 turns \
         `min-replicas-to-write` off."),
    row!(Replication, consensus_level, "consensus-level", ["consensus-level"], Live, integer(0, 16),
        "How many replicas must have a write before it is acknowledged and becomes visible to readers. 0 \
         waits for none."),
    row!(Replication, copy_bytes_per_second, "copy-bytes-per-second", [], Live,
        Kind::Bytes { min: 0, max: i64::MAX },
        "The maximum rate at which slots are copied to one replica, in bytes per second before compression. \
         0 means no limit."),
    row!(Replication, repl_timeout_s, "repl-timeout", ["repl-timeout"], Live, integer(1, INT_MAX),
        "Close a replication link after this many seconds of silence."),
    row!(Clients, reply_max_elements, "reply-max-elements", [], Live, integer(0, i64::MAX),
        "The maximum number of elements in one reply. 0 means no limit."),
    row!(Clients, reply_max_bytes, "reply-max-bytes", [], Live, Kind::Bytes { min: 0, max: i64::MAX },
        "The maximum size in bytes of a reply that has to be built in memory. 0 means no limit."),
    row!(Logging, slowlog_log_slower_than_us, "slowlog-log-slower-than", ["slowlog-log-slower-than"], Live,
        integer(-1, i64::MAX),
        "Record commands that take at least this many microseconds in the slow log. -1 turns the slow log \
         off."),
    row!(Logging, slowlog_max_len, "slowlog-max-len", ["slowlog-max-len"], Live, integer(0, 100_000),
        "How many commands the slow log keeps."),
    row!(Logging, commandlog_request_larger_than, "commandlog-request-larger-than", [], Live, integer(-1, i64::MAX),
        "COMMANDLOG records requests of more bytes than this. -1 turns that off."),
    row!(Logging, commandlog_large_request_max_len, "commandlog-large-request-max-len", [], Live, integer(0, 100_000),
        "How many large requests COMMANDLOG keeps."),
    row!(Logging, commandlog_reply_larger_than, "commandlog-reply-larger-than", [], Live, integer(-1, i64::MAX),
        "COMMANDLOG records replies of more bytes than this. -1 turns that off."),
    row!(Logging, commandlog_large_reply_max_len, "commandlog-large-reply-max-len", [], Live, integer(0, 100_000),
        "How many large replies COMMANDLOG keeps."),
    row!(Logging, latency_monitor_threshold_ms, "latency-monitor-threshold", ["latency-monitor-threshold"],
        Live, integer(0, i64::MAX),
        "LATENCY records events that take at least this many milliseconds. 0 turns it off."),
    row!(Logging, loglevel, "loglevel", ["loglevel"], Live, Kind::Choice(LogLevel::WORDS),
        "How much the server logs."),
    row!(Logging, logfile, "logfile", ["logfile"], AtStart, Kind::Text,
        "The file for the server's log messages. Empty means standard error."),
    row!(Logging, log_format, "log-format", [], AtStart, Kind::Choice(LogFormat::WORDS),
        "Whether log messages are written as plain text or as JSON."),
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
    client_limits: Default::default(),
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
    sorted_set_pages: SortedSetPages::Auto,
    binlog_patches: BinlogPatches::Auto,
    maxmemory_clients: super::ClientMemory::Percent(20),
    memory_budget: 0,
    data_dir: "./haypile-data".into(),
    data_dirs: super::DataDirs::default(),
    disk_timeout_s: 120,
    shards: 0,
    appendfsync: Fsync::Everysec,
    max_disk_bytes: 0,
    maxmemory_policy: EvictionPolicy::NoEviction,
    maxmemory_samples: 5,
    binlog_segment_bytes: 64 << 20,
    binlog_retention_bytes: 1 << 30,
    binlog_retention_hours: 7 * 24,
    restart_seconds: 5,
    scrub_hours: 7 * 24,
    scrub_bytes_per_second: 16 << 20,
    dump_path: String::new(),
    dump_prefix: super::DumpPrefix::default(),
    dump_expire_days: 0,
    archive: String::new(),
    archive_seconds: 60,
    archive_base_hours: 24,
    archive_days: 30,
    archive_backlog_bytes: 8 << 30,
    cluster_archive: String::new(),
    cluster_archive_seconds: 60,
    cluster_archive_days: 30,
    cluster_backup: String::new(),
    cluster_backup_seconds: 86_400,
    cluster_backup_keep: 7,
    cluster_backup_pause_ms: 80,
    cluster_backup_skip_tables: String::new(),
    databases: 16,
    instance_mode: InstanceMode::Classic,
    cluster: String::new(),
    cluster_copies: 3,
    cluster_consistency: Consistency::Async,
    cluster_layout: Layout::Spread,
    cluster_config: true,
    cluster_replace_seconds: 600,
    cluster_stop_wait_seconds: 0,
    cluster_rebalance: Rebalance::Auto,
    cluster_rebalance_return_seconds: 30,
    cluster_rebalance_join_seconds: 180,
    cluster_atomic_commands: true,
    cluster_require_atomic_writes: false,
    cluster_rack: String::new(),
    cluster_weight: 100,
    etcd_user: String::new(),
    etcd_password: super::Password::default(),
    cluster_clients: false,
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
    commandlog_request_larger_than: 1 << 20,
    commandlog_large_request_max_len: 128,
    commandlog_reply_larger_than: 1 << 20,
    commandlog_large_reply_max_len: 128,
    latency_monitor_threshold_ms: 0,
    loglevel: LogLevel::Notice,
    logfile: String::new(),
    log_format: LogFormat::Text,
    taken: super::InertValues::default(),
    clients_max: u32::MAX,
    open_shards: 0,
    computed: Vec::new(),
    overridden: Default::default(),
    cluster_values: Default::default(),
    configured_role: None,
});

impl Default for Config {
    fn default() -> Config {
        DEFAULTS.clone()
    }
}

#[cfg(test)]
mod tests;
