//! INFO's replication section: Redis's lines, and those of Pika that do not contradict them.
//!
//! Pika's lines are for its tools (the dashboard of its Codis, pika_exporter), in the formats of its versions
//! 3.5 and 4. Pure: figures in, text out.
//!
//! Pika begins lines with `db0:` here too. Beside the keyspace section they are left out: clients of Redis would take
//! them for the numbers of keys in database 0 (Datadog's check fails on them).

use super::figures::{Figures, Lines};
use haypile_base::paging::{self, Paging};
use haypile_base::slot::set;
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus, ReplicaStatus, SlotCounts, Status};

pub(super) fn lines(figures: &Figures<'_>, lines: &mut Lines) {
    lines.title("Replication");
    let status = figures.node.status();
    lines.field("role", if figures.node.is_in_cluster() { "master" } else { role(&status) });
    let of_primary = status.following.as_ref().and_then(|upstream| upstream.node);
    let replication_id =
        of_primary.map_or(figures.node.run_id.clone(), |id| String::from_utf8_lossy(&id).into_owned());
    lines.field("ReplicationID", &replication_id);
    if let Some(upstream) = &status.following {
        replica_lines(figures, upstream, status.incomplete.is_node(), lines);
    }
    if let Some(slots) = &status.slots {
        slot_lines(slots, lines);
    }
    match &status.incomplete {
        Incomplete::Nothing => {}
        Incomplete::Node => lines.field("incomplete_slots", "all"),
        Incomplete::Slots(slots) => lines.field("incomplete_slots", set::shown_all(slots)),
    }
    lines.field("connected_slaves", status.followers.len());
    if let Some(max_lag_ms) = figures.node.config.max_lag_ms()
        && figures.node.config.min_replicas_to_write > 0
    {
        let good =
            status.followers.iter().filter(|replica| replica.is_good(figures.node.monotonic_ms, max_lag_ms));
        lines.field("min_slaves_good_slaves", good.count());
    }
    let slaves = status.followers.iter().enumerate().map(|replica| ("slave", replica));
    let captures = status.captures.iter().enumerate().map(|replica| ("capture", replica));
    for (name, (at, replica)) in slaves.chain(captures) {
        let lag_s = figures.node.monotonic_ms.saturating_sub(replica.acknowledged_ms) / 1000;
        let state = match replica.blocked {
            Some(_) => "blocked",
            None if replica.online => "online",
            None => "send_bulk",
        };
        let ReplicaStatus { ip, port, offset, .. } = replica;
        lines.field(
            &format!("{name}{at}"),
            format_args!("ip={ip},port={port},state={state},offset={offset},lag={lag_s}"),
        );
        if let Some(why) = &replica.blocked {
            lines.field(&format!("{name}{at}_last_error"), why);
        }
    }
    // Sentinels and exporters take each line that begins with `slave` and a number for a replica.
    for (at, replica) in status.followers.iter().enumerate() {
        lines.field(&format!("replica{at}_lag_ms"), replica.behind_ms);
    }
    lines.field("master_failover_state", status.failover.word());
    lines.field("master_replid", &replication_id);
    lines.field("master_replid2", "0".repeat(40));
    lines.field("master_repl_offset", status.offset);
    lines.field("second_repl_offset", -1);
    lines.field("repl_backlog_active", 1);
    lines.field("repl_backlog_size", figures.total.sum(|shard| shard.log_file_bytes));
    lines.field("copies_begun", status.copies_begun);
    lines.field("copies_joined", status.copies_joined);
    lines.field("dropped_tails", status.dropped_tails);
    lines.field("dropped_records", status.dropped_records);
    lines.field("rewound_slots", status.rewound_slots);
    lines.field("rewound_keys", status.rewound_keys);
    lines.field("sorted_set_pages", u8::from(paging::now() == Paging::On));
    lines.field("binlog_patches", u8::from(haypile_base::patching::with_conditions(|of| of.is_willing())));
    pikas_position(figures, &status, lines);
}

fn slot_lines(slots: &SlotCounts, lines: &mut Lines) {
    // As in Pika, a primary is shown only if all replicated slots have the same one.
    if let [(primary, _)] = &slots.links[..] {
        primary_lines(primary, lines);
    }
    lines.field("slots_primary", slots.primary);
    lines.field("slots_followed", slots.followed);
    for (at, (link, count)) in slots.links.iter().enumerate() {
        let PrimaryLinkStatus { host, port, link, behind, last_error, .. } = link;
        lines.field(
            &format!("slot_link{at}"),
            format_args!("ip={host},port={port},slots={count},state={},behind={behind}", link.word()),
        );
        if let Some(error) = last_error {
            lines.field(&format!("slot_link{at}_last_error"), error);
        }
    }
}

/// In sharding mode a node may be both a primary and a replica; the value for that is Pika's.
fn role(status: &Status) -> &'static str {
    match (&status.following, &status.slots) {
        (Some(_), _) => "slave",
        (None, Some(slots)) if slots.followed > 0 && slots.primary > 0 => "master&&slave",
        (None, Some(slots)) if slots.followed > 0 => "slave",
        _ => "master",
    }
}

fn primary_lines(upstream: &PrimaryLinkStatus, lines: &mut Lines) {
    lines.field("master_host", &upstream.host);
    lines.field("master_port", upstream.port);
    lines.field("master_link_status", if upstream.link == Link::Connected { "up" } else { "down" });
}

fn replica_lines(
    figures: &Figures<'_>,
    upstream: &PrimaryLinkStatus,
    is_incomplete: bool,
    lines: &mut Lines,
) {
    let up = upstream.link == Link::Connected;
    let seconds_since = |ms: u64| match ms {
        0 => -1,
        ms => (figures.node.monotonic_ms.saturating_sub(ms) / 1000) as i64,
    };
    primary_lines(upstream, lines);
    match beside_keyspace(figures) {
        true => lines.field("repl_connect_status", format_args!("db0:{}", connect_status(upstream))),
        false => {
            lines.field("repl_connect_status", "");
            lines.field("db0", connect_status(upstream));
        }
    }
    lines.field("master_last_io_seconds_ago", seconds_since(upstream.last_heard_ms));
    lines.field("master_sync_in_progress", u8::from(upstream.link == Link::Sync));
    if upstream.link == Link::Sync {
        lines.field("master_sync_slots_copied", upstream.slots_copied);
        lines.field("master_sync_slots_to_copy", upstream.slots_to_copy);
    }
    if !up {
        lines.field("master_link_down_since_seconds", seconds_since(upstream.down_since_ms));
    }
    lines.field("slave_read_repl_offset", upstream.offset.saturating_add(upstream.behind));
    // Sentinel and Codis must not choose a replica that would refuse its promotion.
    lines.field("slave_priority", if is_incomplete { 0 } else { figures.node.config.replica_priority });
    lines.field("slave_read_only", 1);
    lines.field("replica_announced", 1);
    if upstream.is_redis {
        lines.field("redis_stream_errors", upstream.redis_stream_errors);
        lines.field("redis_skipped", upstream.redis_skipped);
    }
    if let Some(error) = &upstream.last_error {
        lines.field("master_link_last_error", error);
    }
}

fn beside_keyspace(figures: &Figures<'_>) -> bool {
    figures.wanted.contains(&"keyspace")
}

/// Pika's word for the state of a database's link. Here all databases share one link.
fn connect_status(upstream: &PrimaryLinkStatus) -> &'static str {
    match upstream.link {
        Link::Connected => "connected",
        Link::Sync => "syncing_full",
        Link::Handshake => "try_to_incr_sync",
        Link::Connecting => "connecting",
        Link::Blocked => "error",
        Link::Connect if upstream.last_error.is_some() => "error",
        Link::Connect => "no_connect",
    }
}

/// The replication offset by which Pika's tools and redis-sentinel compare replicas, in records of the
/// primary's logs. For `PURGELOGSTO`, the number of a log file in Pika's sense is an LSN.
fn pikas_position(figures: &Figures<'_>, status: &Status, lines: &mut Lines) {
    let upstream = status.following.as_ref();
    let is_eligible = !status.incomplete.is_node() && upstream.is_none_or(|upstream| upstream.complete);
    lines.field("is_eligible_for_master_election", is_eligible);
    let offset = upstream.map_or(status.offset, |upstream| upstream.offset);
    let shards = || figures.total.shards.iter();
    let most = shards().map(|shard| shard.purgeable_lsn).max().unwrap_or(0);
    let purgeable = shards().map(|shard| shard.first_needed_lsn).fold(most, u64::min);
    let any = shards().any(|shard| (1..=purgeable).contains(&shard.purgeable_lsn));
    let purge = if any { format!("write2file{purgeable}") } else { "none".to_owned() };
    if !beside_keyspace(figures) {
        lines.field("db0", format_args!("binlog_offset=0 {offset},safety_purge={purge}"));
    }
    lines.field("slave_repl_offset", offset);
    // As Pika wrote it before 3.5.3, and as pika_exporter expects it.
    lines.for_pika("Binlog", format_args!("db0 binlog_offset=0 {offset},safety_purge={purge}"));
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use haypile_base::metrics::CoreStats;
    use haypile_base::metrics::shard::ShardStats;
    use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
    use haypile_replication::protocol::status::{Link, PrimaryLinkStatus, SlotCounts, Status};

    fn info(bench: &mut Bench, purgeable: &[(u64, u64)]) -> String {
        let shard = |&(purgeable_lsn, first_needed_lsn): &(u64, u64)| ShardStats {
            purgeable_lsn,
            first_needed_lsn,
            ..ShardStats::default()
        };
        let stats = CoreStats { shards: purgeable.iter().map(shard).collect(), ..CoreStats::default() };
        bench.run_with("INFO replication", |request| {
            assert!(matches!(request, CoreRequest::Stats));
            vec![CoreResponse::Stats(Box::new(stats.clone()))]
        })
    }

    #[test]
    fn pikas_tools_find_their_lines() {
        let mut bench = Bench::new();
        bench.set_status(Status { offset: 77, ..Status::default() });
        let text = info(&mut bench, &[(0, 7), (0, u64::MAX)]);
        assert!(text.contains("\r\nis_eligible_for_master_election:true\r\n"), "{text}");
        assert!(
            text.ends_with(
                "\r\ndb0:binlog_offset=0 77,safety_purge=none\r\nslave_repl_offset:77\r\n\
                 # Binlog:db0 binlog_offset=0 77,safety_purge=none\r\n"
            ),
            "{text}"
        );
        assert!(text.contains("\r\nmaster_failover_state:no-failover\r\n"), "{text}");
        let id = *b"0123456789012345678901234567890123456789";
        let mut upstream = PrimaryLinkStatus { node: Some(id), offset: 5, ..PrimaryLinkStatus::default() };
        for (link, word) in [
            (Link::Connect, "no_connect"),
            (Link::Connecting, "connecting"),
            (Link::Handshake, "try_to_incr_sync"),
            (Link::Sync, "syncing_full"),
            (Link::Connected, "connected"),
        ] {
            upstream.link = link;
            bench.set_status(Status { following: Some(upstream.clone()), offset: 77, ..Status::default() });
            let text = info(&mut bench, &[(0, u64::MAX), (40, 90), (20, 30)]);
            assert!(text.contains(&format!("\r\nrepl_connect_status:\r\ndb0:{word}\r\n")), "{text}");
            assert!(
                text.contains("\r\nReplicationID:0123456789012345678901234567890123456789\r\n"),
                "{text}"
            );
            assert!(text.contains("\r\nis_eligible_for_master_election:false\r\n"), "{text}");
            assert!(text.contains("\r\ndb0:binlog_offset=0 5,safety_purge=write2file30\r\n"), "{text}");
        }
    }

    #[test]
    fn a_primary_that_all_replicated_slots_have_in_common_is_shown() {
        let mut bench = Bench::new();
        let link = |host: &str| {
            (
                PrimaryLinkStatus {
                    host: host.into(),
                    port: 9221,
                    link: Link::Connected,
                    ..PrimaryLinkStatus::default()
                },
                3,
            )
        };
        let mut shown = |links: Vec<(PrimaryLinkStatus, u64)>| {
            let slots = Some(SlotCounts { followed: 3, links, ..SlotCounts::default() });
            bench.set_status(Status { slots, ..Status::default() });
            info(&mut bench, &[])
        };
        let lines = "role:slave\r\nReplicationID:abcdef0123abcdef0123abcdef0123abcdef0123\r\n\
                     master_host:10.0.0.1\r\nmaster_port:9221\r\nmaster_link_status:up\r\n";
        let text = shown(vec![link("10.0.0.1")]);
        assert!(text.contains(lines), "{text}");
        assert!(!shown(vec![link("10.0.0.1"), link("10.0.0.2")]).contains("master_host:"));
    }
}
