//! A cluster of haypile. Its registry names the primaries, and a node forwards what is not its own any more.

use super::loss::Copies;
use super::primary::{self, Address, Primary, Replies, Request};
use super::{Answer, Failures, Role, Side, Topology};
use crate::tools::migrate::mirror::feed::{Protocol, Subscription};
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::{Info, KeyValue};
use crate::tools::migrate::source::redis::full_value;
use crate::tools::migrate::target::by_key::{DbKey, KeyRouter, Step, StepFailure};
use dial::client::Reply;
use dial::refusal::NO_DATABASE;
use haypile_base::slot::set;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_cluster::cli::ClusterArgs;
use haypile_cluster::view::View;
use std::collections::{BTreeSet, HashMap};

pub struct Haypile {
    role: Role,
    view: View,
    /// Only of a source.
    copies: Option<Copies>,
    /// The epoch, the tables and the nodes for which the rest was read.
    map: String,
    hashes: HashMap<TableId, SlotHash>,
    primaries: Vec<Primary>,
    /// For each slot, the index of its primary.
    owners: HashMap<(TableId, Slot), usize>,
    subscriptions: Vec<Subscription>,
    router: KeyRouter,
}

impl Haypile {
    pub fn open(of: &ClusterArgs, role: Role) -> Result<Haypile, String> {
        let (view, copies) = (View::open(of)?, (role == Role::Source).then(|| Copies::open(of)).transpose()?);
        let (map, hashes, primaries, owners, subscriptions) = Default::default();
        let router = KeyRouter::new(&[].into());
        let mut cluster =
            Haypile { role, view, copies, map, hashes, primaries, owners, subscriptions, router };
        cluster.look().map_err(Ended::why)?;
        Ok(cluster)
    }

    fn read_map(&mut self) -> Result<(), Ended> {
        let now = self.view.now().map_err(Ended::Lost)?;
        let nodes: Vec<String> = now.nodes.iter().map(ToString::to_string).collect();
        let map = format!("{} {:?} {nodes:?}", now.epoch, now.tables);
        if map == self.map {
            return Ok(());
        }
        let (hashes, placed) =
            (self.view.hashes().map_err(Ended::Lost)?, self.view.placed().map_err(Ended::Lost)?);
        self.copies.as_mut().map_or(Ok(()), Copies::check)?;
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
        "the cluster"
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
        self.hashes.keys().map(|table| (self.primaries[0].address.clone(), table.0)).collect()
    }

    fn tells_expiry(&self) -> bool {
        true
    }

    fn ask(&mut self, requests: &[Request<'_>]) -> Vec<Result<Answer, String>> {
        let owners: Vec<_> = requests.iter().map(|request| self.owner(request.name)).collect();
        let routed: Vec<_> = owners.iter().copied().zip(requests).collect();
        let replies = primary::send(&mut self.primaries, &routed);
        let answer = |(replies, owner): (Replies, Option<usize>)| {
            answer(replies, &self.primaries[owner.ok_or(NO_DATABASE)?])
        };
        replies.into_iter().zip(owners).map(answer).collect()
    }

    fn store(&mut self, values: &[(&DbKey, &KeyValue)], skips: bool) -> Result<Failures, String> {
        store(&mut self.router, values, skips)
    }

    fn replay(&mut self, steps: &[Step]) -> Vec<DbKey> {
        self.router.run(steps).into_iter().map(|(name, _)| name).collect()
    }
}

pub(super) fn answer(replies: Replies, from: &Primary) -> Result<Answer, String> {
    let replies = replies?.into_iter().map(Reply::into_result).collect::<Result<_, _>>()?;
    Ok(Answer { replies, from: from.address.clone(), offset: 0 })
}

pub(super) fn store(
    router: &mut KeyRouter,
    values: &[(&DbKey, &KeyValue)],
    skips: bool,
) -> Result<Failures, String> {
    let mut steps = Vec::new();
    for (name, value) in values {
        full_value::replace(name, value, skips, |step| steps.push(step))?;
    }
    let failures = router.run(&steps).into_iter().map(|(name, failure)| match failure {
        StepFailure::Doubt(why) => (name, why),
        StepFailure::Taken => (name, "it exists already".to_owned()),
    });
    Ok(failures.collect())
}
