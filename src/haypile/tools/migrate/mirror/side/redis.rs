//! A Redis Cluster, whose masters are found from one address and whose redirections are followed. A single Redis is
//! treated as one master with all slots.

use super::cluster_nodes::{self, Node, SLOTS};
use super::loss::{keys_lost, slots_lost, still_runs};
use super::primary::{self, Address, Primary, Replies, Request, lacks_database};
use super::{Answer, Failures, Role, Side, Topology};
use crate::tools::migrate::compare;
use crate::tools::migrate::mirror::feed::{Protocol, Subscription};
use crate::tools::migrate::source::VALUE_MAX_BYTES;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::{Info, KeyValue, lacks_command};
use crate::tools::migrate::target::by_key::{DbKey, Step};
use dial::access::Server;
use dial::client::Reply;
use dial::refusal::{Refusal, redirection};
use haypile_base::slot::SlotHash;
use haypile_commands::types::dump::{self, Reader};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::time::Duration;

const REDIRECTIONS_MAX: usize = 3;
/// How long a node may take to name the others.
const NODES_WAIT: Duration = Duration::from_secs(5);
/// A key with a shorter TTL may expire before the command behind PTTL has run.
const MARGIN_MS: i64 = 1_000;

struct Master {
    node: Node,
    /// Its last INFO.
    info: Option<Info>,
}

/// The process that has the keys of a slot.
struct Holder {
    server: Server,
    node_id: String,
    run_id: String,
    replid: String,
}

pub struct Redis {
    role: Role,
    /// How a source's writes are followed.
    protocol: Protocol,
    /// The server that the operator has named.
    named: Server,
    is_cluster: bool,
    /// All nodes, replicas too: any of them can name the masters.
    known: Vec<Node>,
    /// Both in the same order.
    masters: Vec<Master>,
    primaries: Vec<Primary>,
    /// For each slot, the index of its master.
    owners: Vec<Option<usize>>,
    /// For each slot of a source, the last master that has answered.
    holders: Vec<Option<Rc<Holder>>>,
    /// By id, the master that a node has replicated, until it answers as a master itself.
    replicated: BTreeMap<String, String>,
}

impl Redis {
    pub fn open(named: Server, role: Role, protocol: Protocol) -> Result<Redis, String> {
        let mut first = Primary::new(named.clone());
        let info = Info::parse(&first.info("default")?);
        // SCAN and keyspace events came with 2.8, and CLIENT PAUSE WRITE with 6.2.
        let (major, minor) = if protocol == Protocol::Events { (2, 8) } else { (6, 2) };
        let is_other = ["haypile_version", "pika_version"].iter().any(|name| !info.field(name).is_empty());
        if is_other || info.version("redis_version") < (major, minor) {
            return Err(format!("{named} is neither a Redis {major}.{minor} or later nor a Valkey"));
        }
        let is_cluster = info.is_redis_cluster();
        let known = if is_cluster { nodes_at(&mut first)? } else { Vec::new() };
        let (masters, primaries, owners) = (Vec::new(), Vec::new(), vec![None; SLOTS]);
        let (holders, replicated) = (vec![None; SLOTS], BTreeMap::new());
        let mut redis = Redis {
            role,
            protocol,
            named,
            is_cluster,
            known,
            masters,
            primaries,
            owners,
            holders,
            replicated,
        };
        redis.look()?;
        Ok(redis)
    }

    /// Stays the same as long as the same processes have the same slots.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for Master { node, info } in self.masters.iter().filter(|master| !master.node.slots.is_empty()) {
            (info.as_ref().map(|info| info.field("run_id")), node.epoch, &node.slots).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// They are no keys, so no scan finds them.
    pub fn search_indexes(&mut self) -> Result<BTreeSet<String>, String> {
        let mut names = BTreeSet::new();
        for primary in &mut self.primaries {
            match primary.ask(0, &["FT._LIST"]) {
                Err(why) if lacks_command(&why) => {}
                listed => names.extend(listed?.items().iter().map(Reply::text)),
            }
        }
        Ok(names)
    }

    fn server_of(&self, node: &Node) -> Server {
        let host = [&node.hostname, &node.ip].into_iter().find(|host| !host.is_empty());
        self.named.beside(host.unwrap_or(&self.named.host), node.port)
    }

    /// The masters that have not failed. The node that is asked changes, because one that is cut off has old news.
    fn find_masters(&mut self) -> Result<Vec<Node>, String> {
        if !self.is_cluster {
            let mut node = Node::default();
            node.port = self.named.port;
            node.slots.push(0..=SLOTS - 1);
            return Ok(vec![node]);
        }
        fastrand::shuffle(&mut self.known);
        self.known.sort_by_key(|node| (node.is("fail") || node.is("fail?"), node.slots.is_empty()));
        let mut asked = self.known.clone().into_iter();
        self.known = asked
            .find_map(|node| self.view_of(&node))
            .ok_or("none of its nodes names a master with slots")?;
        let is_master = |node: &&Node| {
            node.is("master") && !["fail", "handshake", "noaddr"].iter().any(|flag| node.is(flag))
        };
        let mut masters: Vec<Node> = self.known.iter().filter(is_master).cloned().collect();
        masters.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(masters)
    }

    /// None if the node does not answer, or has left the cluster.
    fn view_of(&mut self, node: &Node) -> Option<Vec<Node>> {
        let server = self.server_of(node);
        let reply = match self.ask_at(&server.to_string(), 0, &[b"CLUSTER", b"NODES"]) {
            Ok(reply) => reply,
            Err(_) => server.client(NODES_WAIT).ok()?.ask(&["CLUSTER", "NODES"]).ok()?,
        };
        let nodes = cluster_nodes::parse(&reply.text()).ok()?;
        let is_same = nodes.iter().any(|own| own.is("myself") && own.id == node.id);
        (is_same && nodes.iter().any(|node| !node.slots.is_empty())).then_some(nodes)
    }

    /// Keeps the connections to those that were masters before.
    fn set_masters(&mut self, mut nodes: Vec<Node>) {
        let mut before: Vec<_> = self.masters.drain(..).zip(self.primaries.drain(..)).collect();
        // A failed master is remembered until another has its slots, since it may come back empty.
        nodes.extend(self.known.iter().filter(|node| node.is("fail") && !node.slots.is_empty()).cloned());
        for node in nodes {
            let mut primary = Primary::new(self.server_of(&node));
            let mut info = None;
            if let Some(at) = before.iter().position(|(master, _)| master.node.id == node.id) {
                let (master, connected) = before.swap_remove(at);
                info = master.info;
                if connected.address == primary.address {
                    primary = connected;
                }
            }
            self.masters.push(Master { node, info });
            self.primaries.push(primary);
        }
    }

    /// Asks a master about itself, since the others hear of its changes later. Returns its part of the version.
    fn check(&mut self, at: usize) -> Result<String, Ended> {
        let (master, primary) = (&mut self.masters[at], &mut self.primaries[at]);
        let address = primary.address.clone();
        if master.node.is("fail") {
            return Err(Ended::Lost(format!("{address} has failed")));
        }
        let text = primary.info("default").map_err(Ended::Lost)?;
        if !text.contains("# Keyspace") {
            return Err(Ended::Failed(format!(
                "the INFO of {address} does not say which databases have keys"
            )));
        }
        let info = Info::parse(&text);
        if info.field("role") != "master" {
            if !self.is_cluster {
                // The name of a managed service soon leads to the new master.
                *primary = Primary::new(primary.server.clone());
            }
            return Err(Ended::Lost(format!("{address} is a replica")));
        }
        let before = master.info.as_ref().unwrap_or(&info);
        let evicted = |info: &Info| info.field("evicted_keys").parse::<u64>().unwrap_or(0);
        match self.role {
            Role::Source
                if before.field("run_id") != info.field("run_id")
                    && !master.node.slots.is_empty()
                    && !has_taken_over(&info, before) =>
            {
                return Err(keys_lost(&format!("{address} has been restarted without a failover")));
            }
            Role::Target if evicted(&info) > evicted(before) => {
                return Err(Ended::Failed(format!("{address} evicts keys: raise its maxmemory")));
            }
            Role::Source | Role::Target => {}
        }
        // A source that begins another history closes the replication link, which is noticed anyway.
        let history =
            info.field(if self.role == Role::Target { "master_replid" } else { "run_id" }).to_owned();
        master.info = Some(info);
        if self.is_cluster {
            let mut nodes = nodes_at(primary).map_err(Ended::Lost)?.into_iter();
            let own = nodes.find(|node| node.is("myself") && node.id == master.node.id);
            let own = own.ok_or_else(|| Ended::Lost(format!("another node answers at {address}")))?;
            (master.node.epoch, master.node.slots, master.node.open) = (own.epoch, own.slots, own.open);
        }
        let Node { epoch, slots, open, .. } = &master.node;
        Ok(format!("{address} {history} {} {epoch} {slots:?} {open:?}\n", primary.losses()))
    }

    /// Fails if a master has slots without having got their keys: see `loss`.
    fn check_holders(&mut self) -> Result<(), Ended> {
        let mut left = BTreeMap::new();
        for (Master { node, info }, primary) in self.masters.iter().zip(&self.primaries) {
            let Some(info) = info else { continue };
            let [run_id, replid] = ["run_id", "master_replid"].map(|name| info.field(name).to_owned());
            let now =
                Rc::new(Holder { server: primary.server.clone(), node_id: node.id.clone(), run_id, replid });
            let replicated = self.replicated.remove(&node.id);
            for slot in node.slots.iter().cloned().flatten() {
                if let Some(before) = self.holders[slot].replace(now.clone())
                    && before.run_id != now.run_id
                {
                    let is_to_replica = replicated.as_ref() == Some(&before.node_id);
                    left.insert((before.run_id.clone(), is_to_replica), before);
                }
            }
        }
        self.replicated
            .extend(self.known.iter().filter_map(|node| Some((node.id.clone(), node.master.clone()?))));
        for ((_, is_to_replica), holder) in left {
            let is_failover = self.infos().any(|info| info.field("master_replid2") == holder.replid);
            let has_failed = self.known.iter().any(|node| node.id == holder.node_id && node.is("fail"));
            if !is_failover && is_to_replica {
                return Err(keys_lost(&format!(
                    "a replica without a copy has taken over from {}",
                    holder.server
                )));
            }
            if !is_failover && (has_failed || !still_runs(&holder.server, &holder.run_id)) {
                return Err(slots_lost(&holder.server));
            }
        }
        Ok(())
    }

    /// Returns a slot that has two masters, if there is one.
    fn set_owners(&mut self) -> Option<usize> {
        self.owners.fill(None);
        let mut shared = None;
        for (at, master) in self.masters.iter().enumerate() {
            for slot in master.node.slots.iter().cloned().flatten() {
                shared = shared.or(self.owners[slot].replace(at).map(|_| slot));
            }
        }
        shared
    }

    /// Without a stream no offset is needed, and a key that changes between two commands is named again. Then transactions
    /// are avoided: a Redis that is out of memory refuses them, and a managed one may refuse ROLE.
    fn is_bare(&self, route: Route) -> bool {
        self.protocol == Protocol::Events && matches!(route, Route::Owner)
    }

    /// The request as a transaction, so that all of it is redirected or nothing.
    fn wrapped<'n>(&self, request: &Request<'n>, route: Route) -> Request<'n> {
        let mut all = Request::empty(request.name);
        if self.is_bare(route) {
            all.append(&request.commands, request.count);
            return all;
        }
        if let Route::Asking(_) = route {
            all.push(&["ASKING"]);
        }
        all.push(&["MULTI"]);
        all.append(&request.commands, request.count);
        if self.role == Role::Source && self.protocol == Protocol::Redis {
            all.push(&["ROLE"]);
        }
        all.push(&["EXEC"]);
        all
    }

    fn unwrapped(&self, replies: Replies, master: Option<usize>, count: usize) -> Result<Answer, String> {
        let mut replies = replies?;
        let executed = replies.last().map(Reply::items).unwrap_or_default();
        if let Some(why) = replies.iter().chain(executed).find_map(Reply::error) {
            return Err(why.to_owned());
        }
        match (replies.pop(), master) {
            (Some(Reply::Array(mut replies)), Some(master)) if replies.len() >= count => {
                let offset = replies.get(count).and_then(|role| role.items().get(1)).map_or(0, Reply::number);
                replies.truncate(count);
                Ok(Answer { replies, from: self.primaries[master].address.clone(), offset })
            }
            _ => Err("a transaction was given up".into()),
        }
    }

    /// Where to go after this error, if it is a redirection to a known master.
    fn redirected(&mut self, why: &str, name: &DbKey) -> Option<Route> {
        let address = redirection(why)?;
        let master = self.masters.iter().position(|master| master.node.is_at(address))?;
        if Refusal::of(why) == Refusal::Ask {
            return Some(Route::Asking(master));
        }
        self.owners[slot_of(name)] = Some(master);
        Some(Route::Owner)
    }

    fn infos(&self) -> impl Iterator<Item = &Info> {
        self.masters.iter().filter_map(|master| master.info.as_ref())
    }
}

#[derive(Clone, Copy)]
enum Route {
    Owner,
    Asking(usize),
}

/// Whether a server was a replica of the one that answered before. A master that has restarted names its earlier history
/// too, but it has not run for as long.
fn has_taken_over(info: &Info, before: &Info) -> bool {
    let number = |info: &Info, name| info.field(name).parse::<u64>().ok();
    let now_s = |info| Some(number(info, "server_time_usec")? / 1_000_000);
    let began_s = now_s(info).zip(number(info, "uptime_in_seconds")).map(|(now, up)| now.saturating_sub(up));
    info.field("master_replid2") == before.field("master_replid")
        && began_s.is_some_and(|began_s| Some(began_s + 1) < now_s(before))
}

impl Side for Redis {
    fn name(&self) -> &'static str {
        if self.is_cluster { "the Redis Cluster" } else { "the Redis" }
    }

    fn look(&mut self) -> Result<Topology, Ended> {
        let nodes = self.find_masters().map_err(Ended::Lost)?;
        self.set_masters(nodes);
        let (mut version, mut lost) = (String::new(), None);
        for at in 0..self.masters.len() {
            match self.check(at) {
                Ok(part) => version += &part,
                // One without slots may have been replaced. If it has been given some, they are missed below.
                Err(Ended::Lost(_)) if self.masters[at].node.slots.is_empty() => self.masters[at].info = None,
                Err(Ended::Lost(why)) => lost = lost.or(Some(why)),
                Err(ended) => return Err(ended),
            }
        }
        let all = self.masters.drain(..).zip(self.primaries.drain(..));
        (self.masters, self.primaries) =
            all.filter(|(master, _)| master.info.is_some() || !master.node.slots.is_empty()).unzip();
        if self.role == Role::Source {
            self.check_holders()?;
        }
        let shared = self.set_owners().map(|slot| slot.to_string());
        let unserved =
            self.owners.iter().position(Option::is_none).map(|slot| format!("slot {slot} has no master"));
        if let Some(why) = lost.or(unserved) {
            return Err(Ended::Lost(why));
        }
        let open = self.masters.iter().find_map(|master| master.node.open.clone()).or(shared);
        Ok(Topology { version, unsettled: open.map(|slot| format!("slot {slot} is migrating")) })
    }

    fn primaries(&mut self) -> &mut [Primary] {
        &mut self.primaries
    }

    fn subscriptions(&self) -> Vec<Subscription> {
        let of = |primary: &Primary| Subscription {
            server: primary.server.clone(),
            protocol: self.protocol.clone(),
        };
        self.primaries.iter().map(of).collect()
    }

    fn reads_events(&self) -> bool {
        self.protocol == Protocol::Events
    }

    fn databases(&self) -> Vec<(Address, u32)> {
        let mut all = Vec::new();
        for (master, primary) in self.masters.iter().zip(&self.primaries) {
            let dbs = master.info.iter().flat_map(|info| info.databases().into_keys());
            all.extend(dbs.map(|db| (primary.address.clone(), db)));
        }
        all
    }

    fn tells_expiry(&self) -> bool {
        self.infos().all(|info| info.version("redis_version") >= (7, 0))
    }

    fn ask(&mut self, requests: &[Request<'_>]) -> Vec<Result<Answer, String>> {
        let mut answers: Vec<_> = requests.iter().map(|_| Err(String::new())).collect();
        let mut left: Vec<(usize, Route)> = (0..requests.len()).map(|at| (at, Route::Owner)).collect();
        for _ in 0..=REDIRECTIONS_MAX {
            let wrapped: Vec<_> =
                left.iter().map(|(at, route)| self.wrapped(&requests[*at], *route)).collect();
            let master = |(at, route): &(usize, Route)| match route {
                Route::Owner => self.owners[slot_of(requests[*at].name)],
                Route::Asking(master) => Some(*master),
            };
            let routed: Vec<_> = left.iter().map(master).zip(&wrapped).collect();
            let replies = primary::send(&mut self.primaries, &routed).into_iter().zip(routed);
            for ((at, route), (mut replies, (master, request))) in
                std::mem::take(&mut left).into_iter().zip(replies)
            {
                if self.is_bare(route) {
                    replies = replies.map(|replies| vec![Reply::Array(replies)]);
                }
                answers[at] = self.unwrapped(replies, master, requests[at].count);
                if let Err(why) = &answers[at] {
                    left.extend(self.redirected(why, request.name).map(|route| (at, route)));
                }
            }
        }
        answers
    }

    fn store(&mut self, values: &[(&DbKey, &KeyValue)], _: bool) -> Result<Failures, String> {
        let reader = self.infos().map(reader_of).min_by_key(|reader| reader.version()).unwrap_or_default();
        let mut requests = Vec::new();
        for (name, value) in values {
            let Some(payload) = &value.payload else {
                requests.push(Request::new(name, &[&b"UNLINK"[..], &name.key]));
                continue;
            };
            let payload = payload_for(reader, payload).map_err(|why| format!("key {name} {why}"))?;
            let expire_ms = value.expire_ms.unwrap_or(0).to_string();
            let words = [&b"RESTORE"[..], &name.key, expire_ms.as_bytes(), &payload, b"REPLACE", b"ABSTTL"];
            requests.push(Request::new(name, &words));
        }
        let answers = values.iter().zip(self.ask(&requests));
        let failures = answers.filter_map(|((name, value), answer)| {
            let why = answer.err().filter(|why| value.payload.is_some() || !lacks_database(why))?;
            Some(((*name).clone(), why))
        });
        Ok(failures.collect())
    }

    fn replay(&mut self, steps: &[Step]) -> Vec<DbKey> {
        let mut requests = BTreeMap::new();
        for Step { name, command, .. } in steps {
            let request = requests.entry(name).or_insert_with(|| Request::empty(name));
            request.push(&[&b"PTTL"[..], &name.key]);
            request.append(command, 1);
        }
        let requests: Vec<_> = requests.into_values().collect();
        let has_lived = |answer: &Answer| {
            answer.replies.iter().step_by(2).all(|ttl| matches!(ttl, Reply::Int(-1 | MARGIN_MS..)))
        };
        let answers = requests.iter().zip(self.ask(&requests));
        answers
            .filter(|(_, answer)| !answer.as_ref().is_ok_and(has_lived))
            .map(|(request, _)| request.name.clone())
            .collect()
    }
}

fn nodes_at(primary: &mut Primary) -> Result<Vec<Node>, String> {
    cluster_nodes::parse(&primary.ask(0, &["CLUSTER", "NODES"])?.text())
}

fn slot_of(name: &DbKey) -> usize {
    usize::from(SlotHash::Crc16.slot_of(&name.key).0)
}

fn reader_of(info: &Info) -> Reader {
    match info.version("redis_version") {
        _ if info.version("valkey_version") >= (9, 0) => Reader::Valkey9,
        version if version >= (8, 8) => Reader::Redis88,
        version if version >= (7, 4) => Reader::Redis74,
        version if version >= (7, 0) => Reader::Redis7,
        _ => Reader::Redis5,
    }
}

/// A payload of haypile in the form that this reader knows. Fails if something would be lost.
fn payload_for(reader: Reader, payload: &[u8]) -> Result<Cow<'_, [u8]>, &'static str> {
    const UNREADABLE: &str = "has a value that cannot be read";
    if payload.len() as u64 > VALUE_MAX_BYTES {
        return Err("has more than 512 MiB");
    }
    let [low, high, ..] = *payload.last_chunk::<{ dump::FOOTER_BYTES }>().ok_or(UNREADABLE)?;
    let known = if reader == Reader::Valkey9 { Reader::Redis7 } else { reader };
    if u16::from_le_bytes([low, high]) <= known.version() {
        return Ok(payload.into());
    }
    let converted = dump::encode_for(reader, &dump::decode(payload, u64::MAX).map_err(|_| UNREADABLE)?);
    let value = |payload: &[u8]| KeyValue { payload: Some(payload.to_vec()), expire_ms: None };
    match compare::is_same(&value(payload), &value(&converted), 0) {
        true => Ok(converted.into()),
        false => Err(
            "needs a newer server: expiring fields need Redis 7.4 or Valkey 9, and XNACK and XCFGSET Redis 8.8",
        ),
    }
}
