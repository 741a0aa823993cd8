//! The connections to the nodes of one cluster, which several threads share.

use crate::cluster_backup::nodes::{Login, Node, in_parallel};
use bytes::{Bytes, BytesMut};
use haypile_base::limits::cluster_backup::IDLE_MAX;
use haypile_base::limits::standby::{ANSWER_WAIT, BATCH_BYTES};
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::util::locked;
use haypile_cluster::entries::from_json;
use haypile_cluster::map::Map;
use haypile_control::cluster_backup::blocks;
use haypile_control::cluster_backup::items::{Item, Items};
use haypile_control::cluster_backup::messages::{Request, Response, SourceRequest, StandbyRequest};
use haypile_replication::protocol::position::{Position, SlotName};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// A copy that takes longer to sync is not waited for while the others are enough.
const COPY_WAIT: Duration = Duration::from_millis(500);
const SILENT_FOR: Duration = Duration::from_secs(5);
const POLL_PAUSE_MIN: Duration = Duration::from_millis(5);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(200);

pub type Positions = BTreeMap<SlotName, Position>;

pub struct Site {
    login: Login,
    /// By id.
    pub addresses: BTreeMap<String, String>,
    /// For what is read from it. 0: no limit.
    pub bytes_per_second: u64,
    /// Until when that limit is used up.
    paid_until: Mutex<Instant>,
    idle: Mutex<BTreeMap<String, Vec<Node>>>,
    /// When each node has last failed to say its positions.
    silent: Mutex<BTreeMap<String, Instant>>,
}

/// How far the copies of some slots are.
pub struct Copies {
    /// The nodes that have answered, and so have synced all that they had.
    pub synced: BTreeSet<String>,
    /// No failover can drop any of the positions.
    pub have_majority: bool,
    /// The primary of some slot is at another position.
    pub have_moved_on: bool,
}

impl Site {
    pub fn new(login: Login, addresses: BTreeMap<String, String>) -> Site {
        let (paid_until, idle, silent) = (Mutex::new(Instant::now()), Mutex::default(), Mutex::default());
        Site { login, addresses, bytes_per_second: 0, paid_until, idle, silent }
    }

    /// Lends a connection to a node, on which each answer may take so long.
    pub fn with<T, E: From<String>>(
        &self,
        (id, patience): (&str, Duration),
        work: impl FnOnce(&mut Node) -> Result<T, E>,
    ) -> Result<T, E> {
        let address = self.addresses.get(id).ok_or_else(|| format!("the node {id} has left its cluster"))?;
        let idle = locked(&self.idle).get_mut(id).and_then(Vec::pop);
        let connect = || Node::connect(&self.login, Some(id), address, patience.min(ANSWER_WAIT));
        let mut node = idle.map_or_else(connect, Ok)?;
        node.set_patience(patience)?;
        let done = work(&mut node);
        if node.is_connected() {
            locked(&self.idle).entry(id.into()).or_default().push(node);
        }
        done
    }

    pub fn ask(
        &self,
        id: &str,
        request: StandbyRequest,
        payload: &[u8],
    ) -> Result<(Response, Bytes), String> {
        self.with((id, ANSWER_WAIT), |node| node.ask(&Request::Standby(request), payload))
    }

    /// For an answer that may take up to `longest`. A second connection finds out whether the node is still there.
    pub fn ask_patiently(
        &self,
        (id, longest): (&str, Duration),
        request: &Request,
        payload: &[u8],
    ) -> Result<(Response, Bytes), String> {
        let (began, ping) = (Instant::now(), Request::Is(id.into()));
        self.with((id, ANSWER_WAIT), |second| {
            self.with((id, ANSWER_WAIT), |node| {
                node.send(request, payload)?;
                node.receive_while(|| began.elapsed() < longest && second.ask(&ping, &[]).is_ok())
            })
        })
    }

    /// Begins a read.
    pub fn read<'s>(
        &'s self,
        id: &'s str,
        request: StandbyRequest,
        payload: &[u8],
    ) -> Result<Read<'s>, String> {
        let mut read =
            Read { site: self, node: id, stream: None, blocks: BytesMut::new(), items: Items::default() };
        read.take(self.ask(id, request, payload)?).map(|()| read)
    }

    /// Waits until so many bytes fit the limit.
    fn pay(&self, bytes: usize) {
        let Some(due_us) = (bytes as u64 * 1_000_000).checked_div(self.bytes_per_second) else { return };
        let mut paid_until = locked(&self.paid_until);
        *paid_until = Instant::now().max(*paid_until) + Duration::from_micros(due_us);
        let early = paid_until.saturating_duration_since(Instant::now());
        drop(paid_until);
        sleep(early);
    }

    /// Has the nodes read the registry, and returns the failures of those that do not serve by this map yet.
    pub fn await_map(&self, map: &Map) -> Vec<String> {
        let request = Request::Standby(StandbyRequest::AwaitMap(map.epoch()));
        let all = in_parallel(self.addresses.keys(), |id| {
            let is_needed = map.led_by(id) > 0;
            let asked = self
                .with((id, if is_needed { ANSWER_WAIT } else { COPY_WAIT }), |node| node.ask(&request, &[]));
            asked.err().filter(|_| is_needed)
        });
        all.into_iter().flatten().collect()
    }

    /// The slots that are damaged on their primaries and not healed, as far as these answer.
    pub fn damaged(&self) -> TableSlots {
        let request = Request::Standby(StandbyRequest::Damaged);
        let ask = |id: &String| self.with((id, COPY_WAIT), |node| node.ask(&request, &[]));
        in_parallel(self.addresses.keys(), ask).into_iter().fold(
            TableSlots::new(),
            |all, answer| match answer {
                Ok((Response::Damaged(slots), _)) => set::union(&all, &slots),
                other => {
                    tracing::debug!(why = other.err(), "a node does not say whether it is damaged");
                    all
                }
            },
        )
    }

    /// Has the nodes sync their logs, until most members of each slot have its position, or for so long.
    pub fn await_copies(
        &self,
        map: &Map,
        wanted: &Positions,
        wait: Duration,
        is_only_writer: bool,
    ) -> Copies {
        let (began, mut pause) = (Instant::now(), POLL_PAUSE_MIN);
        let members: BTreeSet<&String> = map.groups().flat_map(|(group, _)| &group.members).collect();
        loop {
            let patience = began.elapsed().clamp(COPY_WAIT, ANSWER_WAIT);
            let is_silent =
                |id: &String| locked(&self.silent).get(id).is_some_and(|at| at.elapsed() < SILENT_FOR);
            let asked = members.iter().filter(|id| pause > POLL_PAUSE_MIN || !is_silent(id));
            let all = in_parallel(asked, |id| Some(((*id).clone(), self.positions(id, patience)?)));
            let copies = Copies::of(map, wanted, &all.into_iter().flatten().collect());
            if copies.have_majority || is_only_writer && copies.have_moved_on || began.elapsed() > wait {
                return copies;
            }
            sleep(pause);
            pause = POLL_PAUSE_MAX.min(2 * pause);
        }
    }

    fn positions(&self, id: &str, patience: Duration) -> Option<Positions> {
        let ask =
            |node: &mut Node| node.ask(&Request::Positions, &[]).and_then(|(_, all)| node.positions(all));
        let positions = self.with((id, patience), ask);
        match &positions {
            Ok(_) => drop(locked(&self.silent).remove(id)),
            Err(why) => {
                tracing::debug!(why, "a copy does not count for a standby's round");
                locked(&self.silent).insert(id.into(), Instant::now());
            }
        }
        positions.ok()
    }
}

impl Copies {
    fn of(map: &Map, wanted: &Positions, all: &BTreeMap<String, Positions>) -> Copies {
        let mut copies =
            Copies { synced: all.keys().cloned().collect(), have_majority: true, have_moved_on: false };
        for (group, slots) in map.groups() {
            for (name, at) in slots.iter().filter_map(|slot| wanted.get_key_value(&(group.table, *slot))) {
                let of = |id: &String| {
                    all.get(id).map(|positions| positions.get(name).copied().unwrap_or_default())
                };
                let has =
                    |id: &&String| of(id).is_some_and(|its| its.term == at.term && its.index >= at.index);
                // A witness has no records. It stands in for a member that is away, as it does for writes.
                let stands_in = group.witness.is_some() && group.members.iter().any(|id| of(id).is_none());
                let count = group.members.iter().filter(has).count() + usize::from(stands_in);
                copies.have_majority &= 2 * count > group.members.len();
                copies.have_moved_on |= of(&group.primary).is_some_and(|its| its != *at);
            }
        }
        copies
    }
}

/// The items of one read.
pub struct Read<'s> {
    site: &'s Site,
    node: &'s str,
    /// None after its end.
    stream: Option<u64>,
    blocks: BytesMut,
    items: Items,
}

impl Read<'_> {
    pub fn unexpected(&self) -> String {
        format!("{}: its reply cannot be understood", self.site.addresses[self.node])
    }

    fn take(&mut self, (response, payload): (Response, Bytes)) -> Result<(), String> {
        self.stream = match response {
            Response::Stream(id) => Some(id),
            Response::Done => None,
            _ => return Err(self.unexpected()),
        };
        self.site.pay(payload.len());
        self.blocks.extend_from_slice(&payload);
        Ok(())
    }

    pub fn next_item(&mut self) -> Result<Option<Item>, String> {
        let mut began = None;
        loop {
            if let Some(item) = self.items.next() {
                return item.map(Some);
            }
            if let Some(items) = blocks::unpack((0, 0), &mut self.blocks)? {
                self.items = Items(items);
                continue;
            }
            let Some(id) = self.stream.take() else {
                return if self.blocks.is_empty() { Ok(None) } else { Err(self.unexpected()) };
            };
            if began.get_or_insert_with(Instant::now).elapsed() > IDLE_MAX {
                return Err(format!("{}: it sends no data", self.site.addresses[self.node]));
            }
            // With a limit, the bytes of a quarter of a second.
            let bytes = if self.site.bytes_per_second > 0 {
                self.site.bytes_per_second as usize / 4
            } else {
                BATCH_BYTES
            };
            self.take(self.site.ask(self.node, StandbyRequest::Next { id, bytes }, &[])?)?;
        }
    }
}

impl Drop for Read<'_> {
    fn drop(&mut self) {
        if let Some(Err(why)) = self.stream.map(|id| self.site.ask(self.node, StandbyRequest::Close(id), &[]))
        {
            tracing::debug!(why, "a node closes a read by itself, later");
        }
    }
}

/// A connection to any node of a source, which answers for the whole cluster.
pub struct Gateway {
    login: Login,
    cluster: String,
    node: Option<Node>,
}

impl Gateway {
    /// `cluster` is the id of the source.
    pub fn new(login: Login, cluster: String) -> Gateway {
        Gateway { login, cluster, node: None }
    }

    /// After a failure, the next request goes to another of these addresses.
    pub fn ask<T: DeserializeOwned>(
        &mut self,
        addresses: &[String],
        request: SourceRequest,
    ) -> Result<T, String> {
        let mut node = self.node.take().map_or_else(|| self.connect(addresses), Ok)?;
        let request = StandbyRequest::OfCluster { cluster: self.cluster.clone(), request };
        let mut block = BytesMut::from(node.ask(&Request::Standby(request), &[])?.1);
        let text = blocks::unpack((0, 0), &mut block)?.ok_or_else(|| node.unexpected())?;
        self.node = Some(node);
        from_json("the answer of the source", &text)
    }

    /// All are tried at once, since those of a lost site may not even refuse.
    fn connect(&self, addresses: &[String]) -> Result<Node, String> {
        const CONNECT_WAIT: Duration = Duration::from_secs(1);
        let ping = |address: &String| {
            let mut node = Node::connect(&self.login, None, address, CONNECT_WAIT)?;
            node.ask(&Request::Standby(StandbyRequest::AwaitMap(0)), &[])?;
            node.set_patience(2 * ANSWER_WAIT).map(|()| node)
        };
        let (mut nodes, mut failures) = (Vec::new(), BTreeSet::new());
        for node in in_parallel(BTreeSet::from_iter(addresses), ping) {
            match node {
                Ok(node) => nodes.push(node),
                Err(why) => drop(failures.insert(why)),
            }
        }
        fastrand::shuffle(&mut nodes);
        nodes.pop().ok_or_else(|| Vec::from_iter(failures).join("; "))
    }
}
