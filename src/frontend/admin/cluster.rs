//! CLUSTER: presents this node as a Redis Cluster in which every core is a node with its own port, so that
//! cluster clients send each command to the core that owns its key. In sharding mode, other nodes are listed
//! with the slots that they are known to have. The cores of a replica are replicas. In a cluster whose nodes
//! all have such ports, every node shows the cores and replicas of all of them (`view.rs`). Other
//! clusters may hide their topology, so that a node looks like a single Redis.

mod members;
mod view;

use super::words::fields;
use super::{Sub, help, is_cluster, row, run_subcommand, spec};
use crate::request::node::Node;
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{CLUSTER_SLOTS, CoreId, Slot, TableId};
use haypile_base::util::quoted;
use haypile_commands::command::Group::Cluster;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, FAST, LOADING, STALE};
use haypile_engine::scheduler::messages::CoreRequest;
use members::{Member, Run, Served, Topology};

const PER_NODE: &str = "O(N) where N is the number of cores";

pub const COMMANDS: &[FrontCommand] = &[
    row(Cluster, "cluster", -2, 0, cluster).with_subcommands(SUBCOMMANDS).docs(
        "3.0.0",
        "Depends on subcommand.",
        "Commands about the cluster",
    ),
    row(Cluster, "readonly", 1, LOADING | STALE | FAST, |ctx, _| set_readonly(ctx, true)).docs(
        "3.0.0",
        "O(1)",
        "Allows reads from replicas",
    ),
    row(Cluster, "readwrite", 1, LOADING | STALE | FAST, |ctx, _| set_readonly(ctx, false)).docs(
        "3.0.0",
        "O(1)",
        "Ends READONLY",
    ),
    row(Cluster, "asking", 1, FAST, asking).docs(
        "3.0.0",
        "O(1)",
        "Announces a command for a slot that moves",
    ),
    row(Cluster, "haypile-forwarded", -1, ADMIN | FAST | LOADING | STALE, forwarded).docs(
        "0.2.0",
        "O(1)",
        "Says that the connection brings commands of another node's clients; sent by nodes only",
    ),
];

const SUBCOMMANDS: &[Spec] = &[
    spec(Cluster, "slots", 2, STALE, "3.0.0", PER_NODE, "Answers which core owns which slots"),
    spec(Cluster, "shards", 2, STALE, "7.0.0", PER_NODE, "Answers the cores and their slots"),
    spec(Cluster, "nodes", 2, STALE, "3.0.0", PER_NODE, "Answers the cores, a line for each"),
    spec(Cluster, "info", 2, STALE, "3.0.0", "O(1)", "Answers the state of the cluster"),
    spec(Cluster, "keyslot", 3, STALE, "3.0.0", "O(N) where N is the key's length", "Answers a key's slot"),
    spec(
        Cluster,
        "countkeysinslot",
        3,
        STALE,
        "3.0.0",
        "O(N) where N is the number of keys in the slot",
        "Counts the keys of a slot",
    ),
    spec(
        Cluster,
        "getkeysinslot",
        4,
        STALE,
        "3.0.0",
        "O(N) where N is the number of keys asked for",
        "Answers some keys of a slot",
    ),
    spec(Cluster, "myid", 2, STALE, "3.0.0", "O(1)", "Answers the id of the connection's core"),
    spec(Cluster, "myshardid", 2, STALE, "7.2.0", PER_NODE, "Answers the id of its shard"),
    spec(Cluster, "replicas", 3, ADMIN | STALE, "5.0.0", PER_NODE, "Answers a master's replicas"),
    spec(Cluster, "slaves", 3, ADMIN | STALE, "3.0.0", PER_NODE, "The same as CLUSTER REPLICAS"),
    spec(Cluster, "links", 2, STALE, "7.0.0", "O(1)", "Answers the links to other nodes: none"),
    spec(Cluster, "help", 2, LOADING | STALE, "5.0.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[
    ("slots", |ctx, _| unless_hidden(ctx, slots)),
    ("shards", |ctx, _| unless_hidden(ctx, shards)),
    ("nodes", |ctx, _| unless_hidden(ctx, nodes)),
    ("info", |ctx, _| unless_hidden(ctx, info)),
    ("keyslot", keyslot),
    ("countkeysinslot", countkeysinslot),
    ("getkeysinslot", getkeysinslot),
    ("myid", myid),
    ("myshardid", myshardid),
    ("replicas", replicas),
    ("slaves", replicas),
    ("links", links),
    ("help", help),
];

pub(super) const DISABLED: ClientError = ClientError::fixed("ERR This instance has cluster support disabled");

fn cluster(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    enabled(ctx)?;
    run_subcommand(SUBS, ctx, args)
}

/// CLUSTER commands work with cluster slots and in sharding mode.
fn enabled(ctx: &Ctx<'_>) -> Result<(), ClientError> {
    if is_cluster(ctx) || ctx.node.map.assigned().is_some() { Ok(()) } else { Err(DISABLED) }
}

type Describe = fn(&mut Ctx<'_>) -> Result<Answer, ClientError>;

/// Many clients take a server that describes a cluster for a Redis Cluster, whatever INFO says. They compare the
/// error with that of Redis.
fn unless_hidden(ctx: &mut Ctx<'_>, describe: Describe) -> Result<Answer, ClientError> {
    if !ctx.node.is_in_cluster() || is_cluster(ctx) || ctx.session.shard_aware {
        return describe(ctx);
    }
    describe_once_known(ctx, describe, ctx.node.monotonic_ms + limits::FORWARD_WAIT_MS)
}

/// A client asks once and keeps to the answer, so a node without a map lets it wait, as for a key.
fn describe_once_known(ctx: &mut Ctx<'_>, describe: Describe, until_ms: u64) -> Result<Answer, ClientError> {
    match ctx.node.status().hides_topology {
        Some(true) => Err(DISABLED),
        Some(false) => describe(ctx),
        None if ctx.node.monotonic_ms >= until_ms => {
            Err(ClientError::fixed("CLUSTERDOWN The cluster is down"))
        }
        None => {
            let again = move |ctx: &mut Ctx<'_>, _| describe_once_known(ctx, describe, until_ms);
            Ok(Answer::AskAtTick(CoreRequest::KeyEstimates, Box::new(again)))
        }
    }
}

/// Where the client can reach the cores of this node: at the announced address, or without one, where it has reached
/// this core.
fn own_host<'c>(ctx: &'c Ctx<'_>) -> &'c str {
    match &*ctx.node.config.cluster_announce_ip {
        "" => host(&ctx.session.laddr),
        announced => announced,
    }
}

fn host(laddr: &str) -> &str {
    let host = laddr.rsplit_once(':').map_or(laddr, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn topology(ctx: &Ctx<'_>) -> Topology {
    if ctx.node.awaits_cluster_view() {
        return members::without_slots(ctx.node);
    }
    match ctx.node.cluster_view() {
        Some(view) => view::topology(&view, ctx),
        None => members::topology(ctx.node),
    }
}

fn slots(ctx: &mut Ctx<'_>) -> Result<Answer, ClientError> {
    let (host, Topology { members, runs }) = (own_host(ctx), topology(ctx));
    let shown = |at: &usize| {
        let member = &members[*at];
        Reply::Array(vec![
            Reply::text(member.host.as_deref().unwrap_or(host)),
            Reply::Int(i64::from(member.port.for_client(ctx.session.encrypted))),
            Reply::text(&member.id),
            Reply::Array(Vec::new()),
        ])
    };
    let entry = |run: &Run| {
        let range = [run.first, run.last].map(|slot| Reply::Int(i64::from(slot.0)));
        Reply::Array(range.into_iter().chain(run.members.iter().map(shown)).collect())
    };
    Ok(Reply::Array(runs.iter().map(entry).collect()).into())
}

fn shards(ctx: &mut Ctx<'_>) -> Result<Answer, ClientError> {
    let (host, members) = (own_host(ctx), topology(ctx).members);
    let shown = |member: &Member| {
        let tls_port = member.port.tls_port.map(|port| ("tls-port", Reply::Int(i64::from(port))));
        let first = [("id", Reply::text(&member.id)), ("port", Reply::Int(i64::from(member.port.port)))];
        let host = member.host.as_deref().unwrap_or(host);
        let rest = [
            ("ip", Reply::text(host)),
            ("endpoint", Reply::text(host)),
            ("role", Reply::text(if member.is_replica { "replica" } else { "master" })),
            ("replication-offset", Reply::Int(0)),
            ("health", Reply::text(if member.answers { "online" } else { "fail" })),
        ];
        fields(first.into_iter().chain(tls_port).chain(rest))
    };
    let entry = |(at, master): (usize, &Member)| {
        let bounds = master.ranges.iter().flat_map(|(first, last)| [first.0, last.0]);
        let slots = bounds.map(|slot| Reply::Int(i64::from(slot))).collect();
        let replicas = members.iter().filter(|member| member.master == Some(at));
        let nodes = std::iter::once(master).chain(replicas).map(shown).collect();
        fields([("slots", Reply::Array(slots)), ("nodes", Reply::Array(nodes))])
    };
    let masters = members.iter().enumerate().filter(|(_, member)| !member.is_replica);
    Ok(Reply::Array(masters.map(entry).collect()).into())
}

fn nodes(ctx: &mut Ctx<'_>) -> Result<Answer, ClientError> {
    let members = topology(ctx).members;
    let text: String = members.iter().map(|member| line(ctx, &members, member) + "\n").collect();
    Ok(Reply::Verbatim(text.into()).into())
}

/// A member's line in CLUSTER NODES. The port of the cluster bus is shown as 0: there is none.
fn line(ctx: &Ctx<'_>, members: &[Member], member: &Member) -> String {
    let role = if member.is_replica { "slave" } else { "master" };
    let of = member.master.map_or("-", |master| &*members[master].id);
    let myself = if member.own { "myself," } else { "" };
    let (fails, link) = match member.answers {
        true => ("", "connected"),
        // The question mark says that only this node has noticed the failure.
        false => (",fail?", if member.is_local { "connected" } else { "disconnected" }),
    };
    let (id, port, epoch) = (&member.id, member.port.for_client(ctx.session.encrypted), member.epoch);
    let host = member.host.as_deref().unwrap_or(own_host(ctx));
    let mut text = format!("{id} {host}:{port}@0 {myself}{role}{fails} {of} 0 0 {epoch} {link}");
    for (first, last) in member.ranges.iter().filter(|_| !member.is_replica) {
        match first == last {
            true => text.push_str(&format!(" {}", first.0)),
            false => text.push_str(&format!(" {}-{}", first.0, last.0)),
        }
    }
    text
}

fn replicas(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let (members, id) = (topology(ctx).members, args.get(2));
    let Some(at) = members.iter().position(|member| member.id.as_bytes() == id) else {
        let id = quoted(&id[..id.len().min(128)]);
        return Err(ClientError::new(format!("ERR Unknown node {id}")));
    };
    if members[at].is_replica {
        return Err(ClientError::fixed("ERR The specified node is not a master"));
    }
    let replicas = members.iter().filter(|member| member.master == Some(at));
    Ok(Reply::Array(replicas.map(|member| Reply::bulk(line(ctx, &members, member))).collect()).into())
}

fn info(ctx: &mut Ctx<'_>) -> Result<Answer, ClientError> {
    let members = topology(ctx).members;
    let with_slots = members.iter().filter(|member| !member.is_replica && !member.ranges.is_empty()).count();
    let Served { assigned, silent, lapsed } = Served::of(ctx.node, &members);
    let served = assigned - silent - lapsed;
    let all = match ctx.node.map.assigned() {
        Some(assigned) => assigned.slots(TableId(0)).unwrap_or(0),
        None => CLUSTER_SLOTS,
    };
    let state = if served == u32::from(all) && all > 0 { "ok" } else { "fail" };
    let (epoch, own_epoch) = (ctx.node.epochs().0, myself(&members).map_or(0, |own| own.epoch));
    let lines = [
        ("cluster_state", state.to_string()),
        ("cluster_slots_assigned", assigned.to_string()),
        ("cluster_slots_ok", served.to_string()),
        ("cluster_slots_pfail", silent.to_string()),
        ("cluster_slots_fail", lapsed.to_string()),
        ("cluster_known_nodes", members.len().to_string()),
        ("cluster_size", with_slots.to_string()),
        ("cluster_current_epoch", epoch.to_string()),
        ("cluster_my_epoch", own_epoch.to_string()),
        ("cluster_stats_messages_sent", "0".into()),
        ("cluster_stats_messages_received", "0".into()),
        ("total_cluster_links_buffer_limit_exceeded", "0".into()),
    ];
    let text: String = lines.iter().map(|(name, value)| format!("{name}:{value}\r\n")).collect();
    Ok(Reply::Verbatim(text.into()).into())
}

fn keyslot(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let hash = ctx.node.map.hash_of(ctx.session.table, ctx.hash());
    Ok(Reply::Int(i64::from(hash.slot_of(args.get(2)).0)).into())
}

fn countkeysinslot(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let number = number::parse_i64(args.get(2)).ok_or(ClientError::NOT_INTEGER)?;
    let slot = slot(ctx, number).ok_or(ClientError::fixed("ERR Invalid slot"))?;
    if is_of_another_master(ctx, slot) {
        return Ok(Reply::Int(0).into());
    }
    let request = cores::count_keys_in_slot(ctx.session.table, slot);
    Ok(request.on_core(owner(ctx.node, slot), |_, count| Reply::count(count)))
}

fn getkeysinslot(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let number = number::parse_i64(args.get(2)).ok_or(ClientError::NOT_INTEGER)?;
    let count = number::parse_i64(args.get(3)).ok_or(ClientError::NOT_INTEGER)?;
    let (Some(slot), Ok(count)) = (slot(ctx, number), usize::try_from(count)) else {
        return Err(ClientError::fixed("ERR Invalid slot or number of keys"));
    };
    if is_of_another_master(ctx, slot) {
        return Ok(Reply::Array(Vec::new()).into());
    }
    let request = cores::keys_in_slot(ctx.session.table, slot, count.min(limits::KEYS_IN_SLOT_MAX));
    Ok(request.on_core(owner(ctx.node, slot), |_, names| Reply::bulks(names)))
}

/// The slot with this number, if the selected table has so many.
fn slot(ctx: &Ctx<'_>, number: i64) -> Option<Slot> {
    let slots = ctx.node.map.hash_of(ctx.session.table, ctx.hash()).slots();
    u16::try_from(number).ok().filter(|number| *number < slots).map(Slot)
}

fn owner(node: &Node, slot: Slot) -> CoreId {
    node.map.owner(node.map.shard_of(slot))
}

/// Whether the client is connected to a master in a cluster's view that does not have this slot. As in Redis,
/// such a master has none of its keys, whatever the other cores and the replicas of its node have.
fn is_of_another_master(ctx: &Ctx<'_>, slot: Slot) -> bool {
    ctx.session.shard_aware
        && ctx.node.cluster_view().is_some_and(|view| !view::is_master_of(&view, ctx, slot))
}

fn myself(members: &[Member]) -> Result<&Member, ClientError> {
    members.iter().find(|member| member.own).ok_or(ClientError::fixed("ERR this core has no port of its own"))
}

fn myid(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Reply::text(&myself(&topology(ctx).members)?.id).into())
}

/// A shard has the id of its master.
fn myshardid(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let members = topology(ctx).members;
    let own = myself(&members)?;
    Ok(Reply::text(&own.master.map_or(own, |master| &members[master]).id).into())
}

/// Always empty: cores communicate through memory.
fn links(_: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Reply::Array(Vec::new()).into())
}

fn set_readonly(ctx: &mut Ctx<'_>, readonly: bool) -> Result<Answer, ClientError> {
    enabled(ctx)?;
    ctx.session.readonly = readonly;
    Ok(Reply::Ok.into())
}

/// Does nothing: a slot changes hands as a whole, never key by key, so the next command is served like any
/// other.
fn asking(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    enabled(ctx)?;
    Ok(Reply::Ok.into())
}

/// HAYPILE-FORWARDED: marks the connection as the link of another node, whose commands are not forwarded
/// again.
fn forwarded(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let is = |word| args.len() == 2 && args.is(1, word);
    if is("retries") {
        ctx.session.knows_awaits_fence = true;
        return Ok(Reply::Ok.into());
    }
    if is("marks") {
        ctx.session.wants_marks = true;
        return Ok(Reply::Ok.into());
    }
    let (is_ordered, wants_slots) = (is("ordered"), is("slots"));
    // A node that asks for the slots also understands the ids.
    let wants_ids = is("ids") || wants_slots;
    if args.len() > 1 && !is_ordered && !wants_ids {
        return Err(ClientError::SYNTAX);
    }
    ctx.session.is_forwarded = true;
    (ctx.session.sends_fences, ctx.session.wants_ids) = (is_ordered, wants_ids);
    ctx.session.wants_slots = wants_slots;
    (ctx.session.awaits_fence, ctx.session.was_refused) = (false, false);
    Ok(Reply::Ok.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use bytes::Bytes;
    use haypile_base::config::Config;
    use haypile_base::slot::assignment::{Assignment, Peer, Role};
    use haypile_base::slot::set;
    use haypile_engine::routing::placement::Placement;
    use haypile_engine::routing::topology::SlotMap;
    use haypile_engine::scheduler::messages::CoreResponse;
    use haypile_engine::scheduler::published::Published;
    use haypile_replication::protocol::status::{Link, PrimaryLinkStatus, Status};
    use std::sync::Arc;

    #[test]
    fn without_cluster_slots_there_is_no_cluster() {
        let mut bench = Bench::new();
        for call in ["CLUSTER INFO", "CLUSTER HELP", "CLUSTER SLOTS", "READONLY", "READWRITE", "ASKING"] {
            assert_eq!(bench.run(call), "-ERR This instance has cluster support disabled", "{call}");
        }
    }

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::cluster(2);
        for (call, reply) in [
            ("CLUSTER KEYSLOT foo", ":12182"),
            ("CLUSTER COUNTKEYSINSLOT 16384", "-ERR Invalid slot"),
            ("CLUSTER COUNTKEYSINSLOT -1", "-ERR Invalid slot"),
            ("CLUSTER COUNTKEYSINSLOT a", "-ERR value is not an integer or out of range"),
            ("CLUSTER GETKEYSINSLOT 5 -1", "-ERR Invalid slot or number of keys"),
            ("CLUSTER GETKEYSINSLOT 16384 1", "-ERR Invalid slot or number of keys"),
            ("CLUSTER GETKEYSINSLOT 5 a", "-ERR value is not an integer or out of range"),
            ("CLUSTER LINKS", "[]"),
            ("CLUSTER MEET a", "-ERR unknown subcommand 'MEET'. Try CLUSTER HELP."),
            ("READONLY", "OK"),
            ("READWRITE", "OK"),
            ("ASKING", "OK"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
    }

    #[test]
    fn a_slot_that_the_table_does_not_have_is_refused() {
        let mut bench = Bench::new();
        let mut assigned = Assignment::default();
        assigned.add_table(TableId(0), 1024);
        assigned.add_table(TableId(1), 8);
        bench.node.map = bench.node.map.assign(Some(Arc::new(assigned)));
        for (table, slots) in [(0, 1024), (1, 8)] {
            bench.session.table = TableId(table);
            let of = |slot: u16| [format!("COUNTKEYSINSLOT {slot}"), format!("GETKEYSINSLOT {slot} 1")];
            for (slot, replies) in [
                (slots - 1, ["asks", "asks"]),
                (slots, ["-ERR Invalid slot", "-ERR Invalid slot or number of keys"]),
            ] {
                for (call, reply) in of(slot).iter().zip(replies) {
                    assert_eq!(bench.run(&format!("CLUSTER {call}")), reply, "{call} in table {table}");
                }
            }
        }
    }

    #[test]
    fn every_core_is_a_node() {
        let mut bench = Bench::cluster(2);
        let (a, b) = ("0".repeat(40), "1".repeat(40));
        assert_eq!(
            bench.run("CLUSTER SLOTS"),
            format!(
                "[[:0, :8191, [127.0.0.1, :9222, {a}, []]], [:8192, :16383, [127.0.0.1, :9223, {b}, []]]]"
            ),
        );
        assert_eq!(
            bench.run("CLUSTER NODES"),
            format!(
                "txt:{a} 127.0.0.1:9222@0 myself,master - 0 0 0 connected 0-8191\n\
                 {b} 127.0.0.1:9223@0 master - 0 0 0 connected 8192-16383\n"
            ),
        );
        let shards = bench.run("CLUSTER SHARDS");
        assert!(shards.starts_with(&format!(
            "[{{slots: [:0, :8191], nodes: [{{id: {a}, port: :9222, ip: 127.0.0.1, endpoint: 127.0.0.1, \
             role: master, replication-offset: :0, health: online}}]}}, {{slots: [:8192, :16383]"
        )));
        assert!(bench.run("CLUSTER INFO").contains("cluster_state:ok\r\ncluster_slots_assigned:16384\r\n"));
        assert_eq!(bench.run("CLUSTER MYID"), a);
    }

    #[test]
    fn shards_of_one_core_may_lie_apart() {
        let mut bench = Bench::cluster(2);
        let placement = Placement::even(CLUSTER_SLOTS, 4);
        bench.node.map = SlotMap::new(placement, vec![CoreId(0), CoreId(0), CoreId(1), CoreId(0)]);
        let text = bench.run("CLUSTER NODES");
        assert!(text.contains("connected 0-8191 12288-16383\n"), "{text}");
        let slots = bench.run("CLUSTER SLOTS");
        let firsts: Vec<_> =
            ["[:0, :8191,", "[:8192, :12287,", "[:12288, :16383,"].map(|at| slots.find(at)).into();
        assert!(firsts.is_sorted() && firsts[0].is_some(), "{slots}");
    }

    #[test]
    fn without_ports_of_their_own_the_cores_are_one_node() {
        let mut bench = Bench::cluster(2);
        bench.node.addresses.clear();
        let id = bench.node.run_id.clone();
        assert_eq!(bench.run("CLUSTER SLOTS"), format!("[[:0, :16383, [127.0.0.1, :9221, {id}, []]]]"));
        assert_eq!(bench.run("CLUSTER MYID"), id);
    }

    #[test]
    fn a_replica_names_its_primary_as_the_owner() {
        let mut bench = Bench::cluster(2);
        let (a, b, f) = ("0".repeat(40), "1".repeat(40), "f".repeat(40));
        let (host, node) = ("10.0.0.1".into(), Some([b'f'; 40]));
        let following = PrimaryLinkStatus {
            host,
            port: 9221,
            link: Link::Connected,
            node,
            ..PrimaryLinkStatus::default()
        };
        bench.set_status(Status { following: Some(following.clone()), ..Status::default() });
        let primary = format!("[10.0.0.1, :9221, {f}, []]");
        assert_eq!(
            bench.run("CLUSTER SLOTS"),
            format!(
                "[[:0, :8191, {primary}, [127.0.0.1, :9222, {a}, []]], \
                 [:8192, :16383, {primary}, [127.0.0.1, :9223, {b}, []]]]"
            ),
        );
        assert_eq!(
            bench.run("CLUSTER NODES"),
            format!(
                "txt:{a} 127.0.0.1:9222@0 myself,slave {f} 0 0 0 connected\n\
                 {b} 127.0.0.1:9223@0 slave {f} 0 0 0 connected\n\
                 {f} 10.0.0.1:9221@0 master - 0 0 0 connected 0-16383\n"
            ),
        );
        let shards = bench.run("CLUSTER SHARDS");
        assert!(shards.starts_with(&format!("[{{slots: [:0, :16383], nodes: [{{id: {f}, ")), "{shards}");
        assert_eq!((shards.matches("role: master").count(), shards.matches("role: replica").count()), (1, 2));
        assert!(bench.run("CLUSTER INFO").starts_with("txt:cluster_state:ok\r\n"));
        let following = PrimaryLinkStatus { link: Link::Connect, ..following };
        bench.set_status(Status { following: Some(following), ..Status::default() });
        assert!(bench.run("CLUSTER NODES").contains(" master,fail? - 0 0 0 disconnected 0-16383\n"));
        assert!(bench.run("CLUSTER INFO").starts_with("txt:cluster_state:fail\r\n"));
    }

    #[test]
    fn what_is_not_served_is_not_called_ok() {
        let mut bench = Bench::new();
        let peer = |port| Arc::new(Peer { host: "10.0.0.1".into(), port });
        let (own, other) = (peer(1), peer(2));
        let mut assigned = Assignment::default();
        assigned.add_table(TableId(0), 1024);
        assigned.set(TableId(0), &set::all(1024), &Role::Primary);
        assigned.set(TableId(0), &set::all(100), &Role::Follows(other.clone()));
        let map = bench.node.map.reached_at(Some(own.clone()));
        bench.node.map = map.assign(Some(Arc::new(assigned.clone())));
        let published = Arc::new(Published::new(1));
        bench.node.published = Some(published.clone());
        published.set_epochs(7, 5);
        let says = |bench: &mut Bench, state: &str, counts: [u32; 4]| {
            let [all, ok, pfail, fail] = counts;
            let text = format!(
                "txt:cluster_state:{state}\r\ncluster_slots_assigned:{all}\r\ncluster_slots_ok:{ok}\r\n\
                 cluster_slots_pfail:{pfail}\r\ncluster_slots_fail:{fail}\r\ncluster_known_nodes:2\r\n"
            );
            let info = bench.run("CLUSTER INFO");
            assert!(info.starts_with(&text), "{info}");
            assert!(info.contains("cluster_current_epoch:7\r\ncluster_my_epoch:5\r\n"), "{info}");
        };
        let shown = Status { hides_topology: Some(false), ..Status::default() };
        bench.set_status(shown.clone());
        says(&mut bench, "ok", [1024, 1024, 0, 0]);
        bench.set_status(Status { silent: vec![other], ..shown.clone() });
        says(&mut bench, "fail", [1024, 924, 100, 0]);
        assert!(
            bench.run("CLUSTER NODES").contains(" 10.0.0.1:2@0 master,fail? - 0 0 0 disconnected 0-99\n")
        );
        assert_eq!(bench.run("CLUSTER SHARDS").matches("health: fail").count(), 1);
        bench.set_status(shown);
        published.set_lease(0);
        says(&mut bench, "fail", [1024, 100, 0, 924]);
        published.set_lease(u64::MAX);
        assigned.set(TableId(0), &[Slot(200)].into(), &Role::Leaving(own));
        bench.node.map = map.assign(Some(Arc::new(assigned)));
        says(&mut bench, "fail", [1024, 1023, 0, 1]);
    }

    #[test]
    fn an_announced_address_takes_the_place_of_the_own_one() {
        let mut bench = Bench::cluster(2);
        let config = Config {
            cluster_announce_ip: "203.0.113.7".into(),
            cluster_announce_port: 7000,
            ..(*bench.node.config).clone()
        };
        bench.node.config = Arc::new(config);
        let id = "0".repeat(40);
        assert!(
            bench.run("CLUSTER SLOTS").starts_with(&format!("[[:0, :8191, [203.0.113.7, :7001, {id}, []]]"))
        );
        assert!(
            bench.run("CLUSTER NODES").starts_with(&format!("txt:{id} 203.0.113.7:7001@0 myself,master "))
        );
        let shards = bench.run("CLUSTER SHARDS");
        assert!(shards.contains("port: :7002, ip: 203.0.113.7, endpoint: 203.0.113.7,"), "{shards}");
    }

    #[test]
    fn keys_in_a_slot_come_from_its_owner() {
        let mut bench = Bench::cluster(2);
        let Ok(Answer::AskOne(core, _, _)) = bench.answer("CLUSTER COUNTKEYSINSLOT 9000") else {
            panic!("asks")
        };
        assert_eq!(core, CoreId(1));
        assert_eq!(bench.run_with("CLUSTER COUNTKEYSINSLOT 9000", |_| vec![CoreResponse::Count(3)]), ":3");
        let keys = |_: &CoreRequest| vec![CoreResponse::Keys(vec![Bytes::from_static(b"k")])];
        assert_eq!(bench.run_with("CLUSTER GETKEYSINSLOT 9000 5", keys), "[k]");
    }

    #[test]
    fn hosts_are_taken_from_the_own_address() {
        for (laddr, expected) in [("10.0.0.1:9221", "10.0.0.1"), ("[::1]:9221", "::1")] {
            assert_eq!(host(laddr), expected);
        }
    }
}
