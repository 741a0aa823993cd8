//! Commands about replication. Carried out by the replication thread.

use super::row;
use super::words::tcp_port;
use crate::request::node::Node;
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::set::{self, TableSlots};
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{ADMIN, DANGEROUS, FAST, LOADING, NOSCRIPT, STALE};
use haypile_commands::command::options::integer_timeout_ms;
use haypile_engine::scheduler::messages::ReplicationRequest;
use haypile_replication::protocol::handshake::{Extras, KEEPS_UNPREPARED, Subscriber};
use haypile_replication::protocol::status::ReplicaStatus;

const CHANGE: u32 = ADMIN | NOSCRIPT | STALE | DANGEROUS;
const REPLICAOF_SUMMARY: &str = "Makes this node a replica of another one, or (NO ONE) a primary";

pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "replicaof", -3, CHANGE, replicaof).docs("5.0.0", "O(1)", REPLICAOF_SUMMARY),
    row(Server, "slaveof", -3, CHANGE, replicaof).docs("1.0.0", "O(1)", REPLICAOF_SUMMARY),
    row(Server, "role", 1, NOSCRIPT | LOADING | STALE | FAST | DANGEROUS, |ctx, _| Ok(role(ctx.node).into()))
        .docs(
            "2.8.12",
            "O(1)",
            "Answers whether the node is a primary or a replica, and how it stands with the others",
        ),
    row(Server, "wait", 3, 0, wait).docs(
        "3.0.0",
        "O(1)",
        "Waits until so many replicas have what was written before, and answers how many have",
    ),
    row(Server, "waitaof", 4, 0, waitaof).docs(
        "7.2.0",
        "O(1)",
        "Waits until what was written before is on disk, here and on so many replicas",
    ),
    row(Server, "haypile-wait", -5, ADMIN | NOSCRIPT, wait_for_node).docs(
        "0.3.0",
        "O(N) where N is the number of slots",
        "Runs WAIT or WAITAOF for a client of another node that has written these slots; sent by nodes only",
    ),
    row(Server, "haypile-follow", -3, CHANGE, attach_replica).docs(
        "0.2.0",
        "O(1)",
        "Makes the connection a replication link; sent by nodes and captures only",
    ),
];

fn replicaof(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let force = args.len() == 4 && args.is(3, "force");
    if args.len() > 3 && !force {
        return Err(ClientError::SYNTAX);
    }
    let request = if args.is(1, "no") && args.is(2, "one") {
        if force { ReplicationRequest::FollowNobodyByForce } else { ReplicationRequest::FollowNobody }
    } else {
        let host = String::from_utf8(args.get(1).to_vec()).ok().filter(|host| !host.is_empty());
        ReplicationRequest::Follow {
            client: ctx.session.id,
            host: host.ok_or(ClientError::fixed("ERR Invalid master host"))?,
            port: tcp_port(args.get(2)).ok_or(ClientError::fixed("ERR Invalid master port"))?,
            force,
        }
    };
    Ok(replication_request(ctx, request))
}

/// Sends a request to the replication thread, whose response is the reply.
pub(super) fn replication_request(ctx: &Ctx<'_>, request: ReplicationRequest) -> Answer {
    cores::replication(request).on_core(ctx.node.replication_lane(), |_, reply| reply)
}

fn role(node: &Node) -> Reply {
    let status = node.status();
    // In sharding mode a node that is the primary of any slot answers as a primary.
    let of_slots =
        status.slots.filter(|slots| slots.primary == 0 && !node.is_in_cluster()).map(|slots| slots.links);
    let of_slots = of_slots.into_iter().flatten().map(|(upstream, _)| upstream).next();
    if let Some(upstream) = status.following.or(of_slots) {
        return Reply::Array(vec![
            Reply::bulk("slave"),
            Reply::bulk(upstream.host),
            Reply::Int(i64::from(upstream.port)),
            Reply::bulk(upstream.link.word()),
            Reply::Int(upstream.offset as i64),
        ]);
    }
    let replica = |replica: ReplicaStatus| {
        let facts = [replica.ip, replica.port.to_string(), replica.offset.to_string()];
        Reply::Array(facts.map(Reply::bulk).into())
    };
    let replicas = status.followers.into_iter().map(replica).collect();
    Reply::Array(vec![Reply::bulk("master"), Reply::Int(status.offset as i64), Reply::Array(replicas)])
}

/// What a WAIT or WAITAOF waits for.
#[derive(Clone, Copy)]
pub(crate) struct WaitFor {
    /// `None` for WAIT. For WAITAOF: whether the primary must have the writes on disk, too.
    pub durable: Option<bool>,
    pub replicas: u64,
    pub timeout_ms: u64,
}

impl WaitFor {
    pub fn parse(args: &Args<'_>) -> Result<WaitFor, ClientError> {
        let number_at = |at| number::parse_i64(args.get(at)).ok_or(ClientError::NOT_INTEGER);
        let (durable, replicas) = match args.len() {
            3 if args.is(0, "wait") => (None, number_at(1)?.max(0) as u64),
            4 if args.is(0, "waitaof") => {
                let local = number_at(1)?;
                if !(0..=1).contains(&local) {
                    return Err(ClientError::fixed("ERR value is out of range, value must between 0 and 1"));
                }
                let out_of_range = |_| ClientError::fixed("ERR value is out of range, must be positive");
                (Some(local == 1), u64::try_from(number_at(2)?).map_err(out_of_range)?)
            }
            _ => return Err(ClientError::SYNTAX),
        };
        Ok(WaitFor { durable, replicas, timeout_ms: integer_timeout_ms(args.get(args.len() - 1))? })
    }

    /// The command that `parse` reads.
    pub fn words(self) -> Vec<String> {
        let name = if self.durable.is_some() { "WAITAOF" } else { "WAIT" };
        let numbers = self.durable.map(u64::from).into_iter().chain([self.replicas, self.timeout_ms]);
        std::iter::once(name.to_owned()).chain(numbers.map(|number| number.to_string())).collect()
    }

    /// The same command, if it only reports what replicas have now.
    pub fn at_once(self) -> WaitFor {
        WaitFor { durable: self.durable.map(|_| false), replicas: 0, ..self }
    }

    pub fn may_block(self) -> bool {
        self.replicas > 0 || self.durable == Some(true)
    }
}

fn wait(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if ctx.node.status().following.is_some() {
        return Err(ClientError::fixed(
            "ERR WAIT cannot be used with replica instances. Please also note that since Redis 4.0 if a \
             replica is configured to be writable (which is not the default) writes to replicas are just \
             local and are not propagated.",
        ));
    }
    wait_for_own(ctx, WaitFor::parse(args)?)
}

fn waitaof(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let wanted = WaitFor::parse(args)?;
    if ctx.node.status().following.is_some() {
        return Err(ClientError::fixed(
            "ERR WAITAOF cannot be used with replica instances. Please also note that writes to replicas are \
             just local and are not propagated.",
        ));
    }
    wait_for_own(ctx, wanted)
}

fn wait_for_own(ctx: &mut Ctx<'_>, wanted: WaitFor) -> Result<Answer, ClientError> {
    let map = &ctx.node.map;
    if ctx.session.written.forget_elsewhere(|table, slot| map.role(table, slot).is_primary()) {
        return Err(ClientError::WRITTEN_ELSEWHERE);
    }
    // Without slots, only replicas of all of them would count, and a cluster may have none.
    let own = || map.assigned().filter(|_| ctx.node.slot_copies.is_some()).map(|assigned| assigned.own());
    Ok(wait_for(wanted, ctx.session.written.slots().cloned().or_else(own)))
}

/// `haypile-wait slots wait ...`: the slots are those of the selected table.
fn wait_for_node(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let (table, wanted) = (ctx.session.table, WaitFor::parse(&args.part(2, args.len() - 2))?);
    let count = ctx.node.map.assigned().and_then(|assigned| assigned.slots(table));
    let slots = set::parse(args.get(1), count.ok_or(ClientError::WRITTEN_ELSEWHERE)?);
    Ok(wait_for(wanted, Some(TableSlots::from([(table, slots.map_err(|_| ClientError::SYNTAX)?)]))))
}

/// Asks the cores where their logs end, then the replication thread how many replicas of these slots have
/// that much. `None`: of all slots.
fn wait_for(wanted: WaitFor, slots: Option<TableSlots>) -> Answer {
    let WaitFor { durable, replicas, timeout_ms } = wanted;
    cores::log_ends().then(move |ctx, ends| {
        let (client, upto) = (ctx.session.id, ends.concat());
        let request = ReplicationRequest::Wait { client, upto, slots, durable, replicas, timeout_ms };
        Ok(replication_request(ctx, request))
    })
}

/// `haypile-follow VERSION WHO [HOST [EXTRA...]]`. WHO is the replica's own port, for INFO and ROLE, or says
/// that it is a change capture. HOST is empty if the replica is reached at the address that it connects from.
fn attach_replica(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let mut extras = Extras::default();
    (4..args.len()).for_each(|at| extras.note(args.get(at)));
    if args.get(1) != haypile_replication::protocol::PROTOCOL.to_string().as_bytes() {
        return Err(ClientError::new(format!(
            "ERR this node speaks version {} of the replication protocol",
            haypile_replication::protocol::PROTOCOL
        )));
    }
    let peer = Subscriber::parse(args.get(2)).ok_or(ClientError::NOT_INTEGER)?;
    // It would get as far as the first such record, and serve a part of the data.
    if matches!(peer, Subscriber::Node { .. }) && !extras.pages && haypile_base::paging::has_stored() {
        return Err(ClientError::fixed(
            "ERR this node has sorted sets in pages, which the replica cannot read: upgrade the replica",
        ));
    }
    if matches!(peer, Subscriber::Node { .. }) && !(4..args.len()).any(|at| args.is(at, KEEPS_UNPREPARED)) {
        ctx.node.published.iter().for_each(|published| published.set_earlier_peers(true));
    }
    ctx.session.follower_extras = extras;
    if args.len() == 4 || args.len() > 4 && !args.get(3).is_empty() {
        // The host becomes part of lines in INFO.
        let host = std::str::from_utf8(args.get(3)).ok();
        let host =
            host.filter(|host| !host.is_empty() && host.chars().all(|c| c.is_ascii_graphic() && c != ','));
        let host = host.ok_or(ClientError::fixed("ERR Invalid replica host"))?;
        ctx.session.follower_host = Some(host.to_owned());
    }
    Ok(Answer::Follower(peer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_engine::scheduler::messages::CoreRequest;
    use haypile_replication::protocol::status::{Link, PrimaryLinkStatus, ReplicaStatus, SlotCounts, Status};

    #[test]
    fn replicaof_is_a_request_to_the_replication_thread() {
        let mut bench = Bench::new();
        let lane = bench.node.replication_lane();
        let Ok(Answer::AskOne(to, CoreRequest::Replication(request), _)) =
            bench.answer("REPLICAOF 10.0.0.1 6379")
        else {
            panic!("it is asked")
        };
        assert_eq!(to, lane);
        let (client, host) = (bench.session.id, "10.0.0.1".into());
        assert_eq!(request, ReplicationRequest::Follow { client, host, port: 6379, force: false });
        let Ok(Answer::AskOne(_, CoreRequest::Replication(request), _)) = bench.answer("SLAVEOF no ONE")
        else {
            panic!("it is asked")
        };
        assert_eq!(request, ReplicationRequest::FollowNobody);
        for (call, error) in [
            ("REPLICAOF a 0", "ERR Invalid master port"),
            ("REPLICAOF a 70000", "ERR Invalid master port"),
            ("REPLICAOF a b", "ERR Invalid master port"),
            ("SLAVEOF a 1 now", "ERR syntax error"),
            ("WAIT a 1", "ERR value is not an integer or out of range"),
            ("WAIT 1 9223372036854775807", "ERR timeout is out of range"),
            ("WAIT 1 -1", "ERR timeout is negative"),
            ("WAITAOF 2 0 0", "ERR value is out of range, value must between 0 and 1"),
        ] {
            assert_eq!(bench.run(call), format!("-{error}"), "{call}");
        }
    }

    #[test]
    fn role_is_reported_as_in_redis() {
        let mut bench = Bench::new();
        let replica =
            ReplicaStatus { ip: "10.0.0.9".into(), port: 9221, offset: 7, ..ReplicaStatus::default() };
        bench.set_status(Status { followers: vec![replica], offset: 9, ..Status::default() });
        assert_eq!(bench.run("ROLE"), "[master, :9, [[10.0.0.9, 9221, 7]]]");
        let capture =
            ReplicaStatus { ip: "10.0.0.8".into(), port: 50_000, offset: 7, ..ReplicaStatus::default() };
        bench.set_status(Status { captures: vec![capture], offset: 9, ..Status::default() });
        assert_eq!(bench.run("ROLE"), "[master, :9, []]", "a capture is no replica");
        let mut follow = |version: u32, word: &str| bench.run(&format!("HAYPILE-FOLLOW {version} {word}"));
        let version = haypile_replication::protocol::PROTOCOL;
        assert_eq!(follow(version, "9221"), "replica 9221");
        assert_eq!(follow(version, "capture-now"), "replica capture-now");
        for word in ["70000", "captures"] {
            assert_eq!(follow(version, word), "-ERR value is not an integer or out of range");
        }
        assert!(follow(version + 1, "9221").starts_with("-ERR this node speaks version "));
        let upstream = PrimaryLinkStatus {
            host: "h".into(),
            port: 1,
            link: Link::Connected,
            offset: 5,
            ..PrimaryLinkStatus::default()
        };
        bench.set_status(Status { following: Some(upstream.clone()), ..Status::default() });
        assert_eq!(bench.run("ROLE"), "[slave, h, :1, connected, :5]");
        let in_slots = |primary| {
            let links = vec![(upstream.clone(), 3)];
            let slots = Some(SlotCounts { primary, followed: 3, links, ..SlotCounts::default() });
            Status { slots, offset: 9, ..Status::default() }
        };
        bench.set_status(in_slots(0));
        assert_eq!(bench.run("ROLE"), "[slave, h, :1, connected, :5]", "it writes nothing");
        bench.set_status(in_slots(1));
        assert_eq!(bench.run("ROLE"), "[master, :9, []]");
        bench.set_status(Status { following: Some(upstream.clone()), ..Status::default() });
        assert!(bench.answer("WAIT 0 0").is_err());
    }
}
