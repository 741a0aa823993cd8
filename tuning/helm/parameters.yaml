# The values that each parameter in `config` takes. Made by tests/library/chart.rs.
port: {kind: integer, min: "0", max: "65535"}
bind: {kind: text}
tcp_backlog: {kind: integer, min: "1", max: "2147483647"}
shard_aware_ports: {kind: switch}
shard_aware_port_base: {kind: integer, min: "0", max: "65535"}
admin_bind: {kind: text}
admin_port: {kind: integer, min: "0", max: "65535"}
admin_hosts: {kind: text}
unixsocket: {kind: text}
unixsocketperm: {kind: text}
tls_port: {kind: integer, min: "0", max: "65535"}
tls_cert_file: {kind: text}
tls_key_file: {kind: text}
tls_key_file_pass: {kind: secret}
tls_ca_cert_file: {kind: text}
tls_ca_cert_dir: {kind: text}
tls_auth_clients: {kind: choice, words: ["no", "yes", "optional"]}
tls_client_cert_file: {kind: text}
tls_client_key_file: {kind: text}
tls_client_key_file_pass: {kind: secret}
tls_protocols: {kind: text}
tls_ciphers: {kind: text}
tls_ciphersuites: {kind: text}
tls_prefer_server_ciphers: {kind: switch}
tls_replication: {kind: switch}
tls_cluster: {kind: switch}
requirepass: {kind: secret}
users: {kind: lines}
aclfile: {kind: text}
acllog_max_len: {kind: integer, min: "0", max: "100000"}
acl_pubsub_default: {kind: choice, words: ["resetchannels", "allchannels"]}
userpass: {kind: secret}
userblacklist: {kind: text}
protected_mode: {kind: switch}
maxclients: {kind: integer, min: "1", max: "4294967295"}
client_limits: {kind: text}
timeout_s: {kind: integer, min: "0", max: "2147483647"}
tcp_keepalive_s: {kind: integer, min: "0", max: "2147483647"}
proto_max_bulk_len: {kind: bytes, min: "1048576", max: "9223372036854775807"}
client_query_buffer_limit: {kind: bytes, min: "1048576", max: "9223372036854775807"}
client_output_buffer_limit: {kind: text}
maxmemory_clients: {kind: text}
notify_keyspace_events: {kind: text}
tracking_table_max_keys: {kind: integer, min: "0", max: "9223372036854775807"}
busy_reply_threshold_ms: {kind: integer, min: "0", max: "9223372036854775807"}
cores: {kind: integer, min: "0", max: "1024"}
pin_cpus: {kind: text}
io_backend: {kind: choice, words: ["auto", "io_uring", "epoll"]}
move_connections: {kind: switch}
cold_threads: {kind: integer, min: "1", max: "1024"}
memory_budget: {kind: bytes, min: "0", max: "9223372036854775807"}
direct_reads: {kind: choice, words: ["auto", "yes", "no"]}
data_dir: {kind: text}
sorted_set_pages: {kind: choice, words: ["auto", "yes", "no"]}
binlog_patches: {kind: choice, words: ["auto", "yes", "no"]}
data_dirs: {kind: text}
disk_timeout_s: {kind: integer, min: "0", max: "86400"}
shards: {kind: integer, min: "0", max: "4096"}
appendfsync: {kind: choice, words: ["everysec", "always", "no"]}
max_disk_bytes: {kind: bytes, min: "0", max: "9223372036854775807"}
maxmemory_policy: {kind: choice, words: ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "volatile-lrm", "allkeys-lru", "allkeys-lfu", "allkeys-random", "allkeys-lrm", "noeviction"]}
maxmemory_samples: {kind: integer, min: "0", max: "2147483647"}
binlog_segment_bytes: {kind: bytes, min: "1048576", max: "2147483648"}
binlog_retention_bytes: {kind: bytes, min: "0", max: "9223372036854775807"}
binlog_retention_hours: {kind: integer, min: "0", max: "1000000"}
restart_seconds: {kind: integer, min: "1", max: "3600"}
scrub_hours: {kind: integer, min: "0", max: "1000000"}
scrub_bytes_per_second: {kind: bytes, min: "1048576", max: "9223372036854775807"}
dump_path: {kind: text}
dump_prefix: {kind: text}
dump_expire_days: {kind: integer, min: "0", max: "40000"}
archive: {kind: text}
archive_seconds: {kind: integer, min: "1", max: "86400"}
archive_base_hours: {kind: integer, min: "1", max: "8760"}
archive_days: {kind: integer, min: "0", max: "40000"}
archive_backlog_bytes: {kind: bytes, min: "1048576", max: "9223372036854775807"}
cluster_archive: {kind: text}
cluster_archive_seconds: {kind: integer, min: "1", max: "3600"}
cluster_archive_days: {kind: integer, min: "0", max: "40000"}
cluster_backup: {kind: text}
cluster_backup_seconds: {kind: integer, min: "1", max: "2147483647"}
cluster_backup_keep: {kind: integer, min: "0", max: "2147483647"}
cluster_backup_pause_ms: {kind: integer, min: "1", max: "1000"}
cluster_backup_skip_tables: {kind: text}
databases: {kind: integer, min: "1", max: "16384"}
instance_mode: {kind: choice, words: ["classic", "sharding"]}
slot_hash: {kind: choice, words: ["crc32", "crc16"]}
default_slot_num: {kind: integer, min: "1", max: "16384"}
cluster: {kind: text}
cluster_copies: {kind: integer, min: "1", max: "5"}
cluster_consistency: {kind: choice, words: ["async", "majority"]}
cluster_layout: {kind: choice, words: ["spread", "single"]}
cluster_config: {kind: switch}
cluster_replace_seconds: {kind: integer, min: "0", max: "2147483647"}
cluster_stop_wait_seconds: {kind: integer, min: "0", max: "2147483647"}
cluster_rebalance: {kind: choice, words: ["auto", "yes", "no"]}
cluster_rebalance_return_seconds: {kind: integer, min: "1", max: "2147483647"}
cluster_rebalance_join_seconds: {kind: integer, min: "1", max: "2147483647"}
cluster_atomic_commands: {kind: switch}
cluster_require_atomic_writes: {kind: switch}
cluster_rack: {kind: text}
cluster_weight: {kind: integer, min: "1", max: "10000"}
etcd_user: {kind: text}
etcd_password: {kind: secret}
cluster_clients: {kind: switch}
slot_redirect: {kind: switch}
slot_forward: {kind: switch}
cluster_announce_ip: {kind: text}
cluster_announce_port: {kind: integer, min: "0", max: "65535"}
cluster_announce_tls_port: {kind: integer, min: "0", max: "65535"}
replicaof: {kind: text}
masterauth: {kind: secret}
masteruser: {kind: text}
replica_priority: {kind: integer, min: "0", max: "2147483647"}
replica_announce_ip: {kind: text}
replica_announce_port: {kind: integer, min: "0", max: "65535"}
replica_skip_unsupported: {kind: switch}
min_replicas_to_write: {kind: integer, min: "0", max: "1024"}
min_replicas_max_lag_s: {kind: integer, min: "0", max: "2147483647"}
consensus_level: {kind: integer, min: "0", max: "16"}
copy_bytes_per_second: {kind: bytes, min: "0", max: "9223372036854775807"}
repl_timeout_s: {kind: integer, min: "1", max: "2147483647"}
reply_max_elements: {kind: integer, min: "0", max: "9223372036854775807"}
reply_max_bytes: {kind: bytes, min: "0", max: "9223372036854775807"}
slowlog_log_slower_than_us: {kind: integer, min: "-1", max: "9223372036854775807"}
slowlog_max_len: {kind: integer, min: "0", max: "100000"}
commandlog_request_larger_than: {kind: integer, min: "-1", max: "9223372036854775807"}
commandlog_large_request_max_len: {kind: integer, min: "0", max: "100000"}
commandlog_reply_larger_than: {kind: integer, min: "-1", max: "9223372036854775807"}
commandlog_large_reply_max_len: {kind: integer, min: "0", max: "100000"}
latency_monitor_threshold_ms: {kind: integer, min: "0", max: "9223372036854775807"}
loglevel: {kind: choice, words: ["debug", "verbose", "notice", "warning"]}
logfile: {kind: text}
log_format: {kind: choice, words: ["text", "json"]}
