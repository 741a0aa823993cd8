//! A cluster of haypile. Its registry names the primaries, and a node forwards what is not its own any more. A node outside
//! a cluster, which is always a target, counts as the only primary.

use super::loss::Copies;
use super::primary::{self, Address, Primary, Replies, Request};
use super::{Answer, Failures, Role, Side, Topology};
use crate::tools::migrate::mirror::feed::{Protocol, Subscription};
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::{Info, KeyValue};
use crate::tools::migrate::source::redis::full_value;
use crate::tools::migrate::target::by_key::{DbKey, KeyRouter, Step, StepFailure};
use dial::access::Server;
use dial::client::Reply;
use dial::refusal::NO_DATABASE;
use haypile_base::slot::set;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_cluster::cli::ClusterArgs;
use haypile_cluster::view::View;
use std::collections::{BTreeSet, HashMap};

pub struct Haypile {
    role: Role,
    /// None outside a cluster.
    view: Option<View>,
    /// Only of a source.
    copies: Option<Copies>,
    /// The epoch, the tables and the nodes for which the rest was read.
    map: String,
    tables: Vec<u32>,
    hashes: HashMap<TableId, SlotHash>,
    primaries: Vec<Primary>,
    /// For each slot, the index of its primary.
    owners: HashMap<(TableId, Slot), usize>,
    subscriptions: Vec<Subscription>,
    router: KeyRouter,
}

impl Haypile {
    pub fn open(of: &ClusterArgs, role: Role) -> Result<Haypile, String> {
        let mut cluster = Haypile::new(role, Some(View::open(of)?));
        cluster.look()?;
        Ok(cluster)
    }

    pub fn open_node(server: &Server) -> Result<Haypile, String> {
        let mut primary = Primary::new(server.clone());
        if Info::parse(&primary.info("server")?).field("haypile_version").is_empty() {
            return Err(format!("{server} is no node of haypile"));
        }
        let mut parameter = |name| {
            let reply = primary.ask(0, &["CONFIG", "GET", name])?;
            Ok::<_, String>(reply.items().get(1).map_or_default(Reply::text))
        };
        if !parameter("cluster")?.is_empty() {
            return Err(format!("{server} is in a cluster: use `haypile cluster import`"));
        }
        let databases =
            parameter("databases")?.parse().map_err(|_| format!("{server} names no databases"))?;
        let (tables, router) = ((0..databases).collect(), KeyRouter::new(&[server.clone()].into()));
        let mut node =
            Haypile { tables, primaries: vec![primary], router, ..Haypile::new(Role::Target, None) };
        node.look()?;
        Ok(node)
    }

    fn new(role: Role, view: Option<View>) -> Haypile {
        let (map, tables, hashes, primaries, owners, subscriptions) = Default::default();
        let (copies, router) = ((role == Role::Source).then(Copies::default), KeyRouter::new(&[].into()));
        Haypile { role, view, copies, map, tables, hashes, primaries, owners, subscriptions, router }
    }

    fn read_map(&mut self) -> Result<(), Ended> {
        let Some(view) = &self.view else { return Ok(()) };
        let now = view.now().map_err(Ended::Lost)?;
        let nodes: Vec<String> = now.nodes.iter().map(ToString::to_string).collect();
        let map = format!("{} {:?} {nodes:?}", now.epoch, now.tables);
        if map == self.map {
            return Ok(());
        }
        let (hashes, placed) = (view.hashes().map_err(Ended::Lost)?, view.placed().map_err(Ended::Lost)?);
        self.copies.as_mut().map_or(Ok(()), |copies| copies.check(view.map().map_err(Ended::Lost)?))?;
        if hashes.is_empty()
            || placed.primaries.len() != hashes.values().map(|hash| usize::from(hash.slots())).sum::<usize>()
        {
            return Err(Ended::Lost("some slots have no primary: `haypile cluster status` says why".into()));
        }
        (self.primaries, self.owners, self.subscriptions) = Default::default();
        for node in placed.primaries.values().collect::<BTreeSet<_>>() {
            let slots = || placed.primaries.iter().filter(|(_, of)| *of == node).map(|(slot, _)| *slot);
            let server = placed.nodes[*node].clone();
            self.owners.extend(slots().map(|slot| (slot, self.primaries.len())));
            self.primaries.push(Primary::new(server.clone()));
            self.subscriptions.push(Subscription { server, protocol: Protocol::Capture(set::of(slots())) });
        }
        self.router = KeyRouter::new(&self.primaries.iter().map(|primary| primary.server.clone()).collect());
        self.tables = hashes.keys().map(|table| table.0).collect();
        (self.map, self.hashes) = (map, hashes);
        Ok(())
    }

    /// Connects to a primary, unless another node has taken the address of a source's.
    fn info(&mut self, at: usize) -> Result<Info, String> {
        let primary = &mut self.primaries[at];
        let info = Info::parse(&primary.info("default")?);
        if self
            .copies
            .as_mut()
            .is_some_and(|copies| !copies.note_primary(&primary.server, info.field("run_id")))
        {
            primary.distrust();
            return Err(format!("the node at {} is no primary", primary.address));
        }
        if self.view.is_none() && info.field("role") != "master" {
            return Err(format!("{} is a replica", primary.address));
        }
        Ok(info)
    }

    /// A command would add a table that is missing, so a source is not asked about one.
    fn owner(&self, name: &DbKey) -> Option<usize> {
        let table = TableId(name.db);
        let owner =
            self.hashes.get(&table).and_then(|hash| self.owners.get(&(table, hash.slot_of(&name.key))));
        owner.copied().or((self.role == Role::Target).then_some(0))
    }
}

impl Side for Haypile {
    fn name(&self) -> &'static str {
        if self.view.is_some() { "the cluster" } else { "the node" }
    }

    fn look(&mut self) -> Result<Topology, Ended> {
        // Without the registry, the known primaries are still connected.
        let read = self.read_map();
        let infos: Vec<_> = (0..self.primaries.len()).map(|at| self.info(at)).collect();
        read?;
        let mut unsettled = None;
        for info in infos {
            if !matches!(info.map_err(Ended::Lost)?.field("distributed_in_doubt"), "" | "0") {
                unsettled = Some("a transaction over nodes is in doubt".to_owned());
            }
        }
        // A node that has restarted may have lost its last writes.
        let losses = self.router.losses() + self.primaries.iter().map(Primary::losses).sum::<u64>();
        Ok(Topology { version: format!("{} {losses}", self.map), unsettled })
    }

    fn primaries(&mut self) -> &mut [Primary] {
        &mut self.primaries
    }

    fn subscriptions(&self) -> Vec<Subscription> {
        self.subscriptions.clone()
    }

    fn databases(&self) -> Vec<(Address, u32)> {
        self.tables.iter().map(|table| (self.primaries[0].address.clone(), *table)).collect()
    }

    fn tells_expiry(&self) -> bool {
        true
    }

    fn ask(&mut self, requests: &[Request<'_>]) -> Vec<Result<Answer, String>> {
        let owners: Vec<_> = requests.iter().map(|request| self.owner(request.name)).collect();
        let routed: Vec<_> = owners.iter().copied().zip(requests).collect();
        let replies = primary::send(&mut self.primaries, &routed);
        let answer = |(replies, owner): (Replies, Option<usize>)| {
            let from = self.primaries[owner.ok_or(NO_DATABASE)?].address.clone();
            let replies = replies?.into_iter().map(Reply::into_result).collect::<Result<_, _>>()?;
            Ok(Answer { replies, from, offset: 0 })
        };
        replies.into_iter().zip(owners).map(answer).collect()
    }

    fn store(&mut self, values: &[(&DbKey, &KeyValue)], skips: bool) -> Result<Failures, String> {
        let mut steps = Vec::new();
        for (name, value) in values {
            full_value::replace(name, value, skips, |step| steps.push(step))?;
        }
        let failures = self.router.run(&steps).into_iter().map(|(name, failure)| match failure {
            StepFailure::Doubt(why) => (name, why),
            StepFailure::Taken => (name, "it exists already".to_owned()),
        });
        Ok(failures.collect())
    }

    fn replay(&mut self, steps: &[Step]) -> Vec<DbKey> {
        self.router.run(steps).into_iter().map(|(name, _)| name).collect()
    }
}
