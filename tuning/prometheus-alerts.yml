# What somebody should be told of. Thresholds are where users begin to notice, or where trouble has hours to come.
#
# increase() and rate() miss what a counter has counted before it is first scraped, and records are dropped just then. So alerts
# about events also take a counter above 0 whose series is new, or whose process has started again.
groups:
- name: haypile
  rules:
  - alert: HaypileDown
    expr: up{job="haypile"} == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} does not answer its admin port"
  - alert: HaypileDiskFull
    expr: max by (instance) (haypile_disk_full) > 0
    for: 10s
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} refuses writes: no room on the disk"
      action: "Make room, with old backups in dump/ for a start; it goes on by itself."
  - alert: HaypileDiskFailed
    expr: haypile_disk_failed > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has given up the disk {{ $labels.path }}"
      action: "INFO disks there says why. Repair or replace it, and restart the node."
  - alert: HaypileDataDamaged
    expr: haypile_damaged_slots + haypile_unreplaced_files > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} has damaged data that no copy has healed"
      action: "INFO damage there says why. Start the nodes that have copies, restore a backup, or run haypile salvage."
  - alert: HaypileDamageFound
    expr: haypile_damaged_files_total > 0 unless haypile_damaged_files_total == haypile_damaged_files_total offset 1d
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has found a damaged file"
      action: "The log names it. Check the disk, even if the damage is healed."
  - alert: HaypileCopiesDiffer
    expr: haypile_differing_slots > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} slots of {{ $labels.instance }} differ from another copy"
      action: "INFO damage there names them. Replace the copy that you distrust with haypile scrub --recopy."
  - alert: HaypileLogNotSynced
    expr: >
      sum by (instance, shard) (haypile_log_written_lsn - haypile_log_durable_lsn) > 0
      and sum by (instance, shard) (changes(haypile_log_durable_lsn[1m])) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} shard {{ $labels.shard }}: written records do not reach the disk"
      action: "Look at the device: a sync hangs."
  - alert: HaypileRocksdbErrors
    expr: >
      sum by (instance) (
        (haypile_rocksdb_background_errors_total > 0 unless last_over_time(haypile_rocksdb_background_errors_total[5m] offset 10m))
        or (haypile_rocksdb_background_errors_total > 0 and on (instance) changes(process_start_time_seconds[10m]) > 0)
        or increase(haypile_rocksdb_background_errors_total[10m])
      ) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: a flush or compaction failed"
  - alert: HaypileLinkDown
    expr: min by (instance) (haypile_link_up) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} is cut off from the node it follows"
      action: "INFO replication there says why (master_link_last_error)."
  - alert: HaypileSlotLinkDown
    expr: min by (instance, ip, port) (haypile_slot_link_up) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} is cut off from {{ $labels.ip }}:{{ $labels.port }}, whose slots it follows"
      action: "PKCLUSTER INFO SLOT there says which."
  - alert: HaypileRegistryWithoutQuorum
    expr: haypile_registry_failure_tolerance{of="nodes"} < 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }} finds no quorum of the registry, so no node is failed over"
      action: "haypile cluster status names the missing nodes and the next command."
  - alert: HaypileNoNodeMayFail
    expr: haypile_table_failure_tolerance{of="nodes", copies!="1"} < 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Table {{ $labels.table }} would not survive another failure, as {{ $labels.instance }} sees it"
      action: "Start or replace the nodes that haypile cluster status misses."
  - alert: HaypileNodeStalls
    expr: max by (job, node) (haypile_node_stalling) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.node }} keeps standing still, and hands its slots to other nodes"
      action: "Check its machine for a slow disk, swapping, CPU throttling and other load."
  - alert: HaypileFollowerBehind
    expr: haypile_follower_behind_records > 100000
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.ip }}:{{ $labels.port }} is {{ $value }} records behind {{ $labels.instance }}"
  - alert: HaypileDroppedRecords
    expr: >
      sum by (instance) (
        (haypile_dropped_records_total > 0 unless last_over_time(haypile_dropped_records_total[5m] offset 10m))
        or (haypile_dropped_records_total > 0 and on (instance) changes(process_start_time_seconds[10m]) > 0)
        or increase(haypile_dropped_records_total[10m])
      ) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} had {{ $value }} records that its primary did not have, and has dropped them"
      action: "They are kept in dropped/ of its data directory; haypile binlog prints them."
  - alert: HaypileArchiveFails
    expr: max by (instance) (haypile_archive_failing) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot keep its archive"
      action: "INFO persistence there says why (archive_last_error)."
  - alert: HaypileClusterBackupFails
    expr: max by (job, kind) (haypile_cluster_backup_failing) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The cluster is not backed up ({{ $labels.kind }})"
      action: "haypile cluster status says why."
  - alert: HaypileStandbyBehind
    expr: min by (job, role, other) (haypile_standby_lag_seconds) > 60
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "The standby lacks the writes of {{ $value | humanizeDuration }} (other site: {{ $labels.other }})"
      action: "haypile cluster status at the standby says why."
  - alert: HaypileRestarted
    expr: >
      changes(process_start_time_seconds{job="haypile"}[10m]) > 0
      or process_start_time_seconds{job="haypile"} - last_over_time(process_start_time_seconds{job="haypile"}[1d] offset 10m) != 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has started again"
  - alert: HaypileSlowTurns
    expr: histogram_quantile(0.999, sum by (instance, le) (rate(haypile_turn_stage_seconds_bucket{stage!="ring"}[5m]))) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: one turn in a thousand holds a core for more than 50 ms"
      action: "The dashboard's stages say which part; `haypile tune` looks at the host."
  - alert: HaypileSlowSyncs
    expr: histogram_quantile(0.99, sum by (instance, le) (rate(haypile_log_sync_seconds_bucket[5m]))) > 0.1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: syncs of the log take more than 100 ms"
  - alert: HaypileSlowColdReads
    expr: histogram_quantile(0.99, sum by (instance, le) (rate(haypile_cold_wait_seconds_bucket[5m]))) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: reads from the disk take more than 50 ms"
  - alert: HaypileWritersPaced
    expr: max by (instance) (haypile_paced_writes_per_second) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: writers are slowed, compaction does not keep up"
  - alert: HaypileMemoryOverBudget
    expr: process_resident_memory_bytes / on (instance) sum by (instance) (haypile_memory_limit_bytes) > 1.2
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} holds more than 1.2 times its memory budget"
  - alert: HaypileConnectionsRefused
    expr: >
      sum by (instance) (
        (haypile_connections_rejected_total > 0 unless last_over_time(haypile_connections_rejected_total[5m] offset 5m))
        or (haypile_connections_rejected_total > 0 and on (instance) changes(process_start_time_seconds[5m]) > 0)
        or increase(haypile_connections_rejected_total[5m])
      ) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} refuses connections: maxclients is reached"
