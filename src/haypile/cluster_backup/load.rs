//! Sends the slots of a restore to their primaries. The positions on the nodes say what is done, so it can be interrupted
//! anywhere, and slots may move meanwhile.

use super::cut::RETRY_AFTER;
use super::moment::Data;
use super::nodes::{ANSWER_WAIT, Failure, Login, Node, in_parallel};
use haypile_base::limits::cluster_backup::{CHUNK_BYTES, IDLE_MAX, STALL_MAX};
use haypile_base::util::progress::Progress;
use haypile_cluster::cli::ClusterArgs;
use haypile_cluster::subcommands::restore::{Plan, Target};
use haypile_control::cluster_backup::items::{Item, put_entry};
use haypile_control::cluster_backup::messages::Request;
use haypile_replication::protocol::position::{Position, SlotName};
use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// About so much is sent again after an interruption, for each node.
const ADOPT_BYTES: usize = 128 << 20;
/// A node may have to flush before it answers.
const LOAD_WAIT: Duration = Duration::from_secs(120);

/// A node's connection and its positions, by its id.
type Members = BTreeMap<String, Result<(Node, BTreeMap<SlotName, Position>), String>>;

/// Asks the nodes that have copies of these tables.
pub fn members(target: &Target, plan: &Plan, login: &Login) -> Result<Members, String> {
    let (addresses, groups) =
        (target.addresses()?, plan.keys().flat_map(|table| target.map().groups_of(*table)));
    let ask = |id: &String| {
        let address = addresses.get(id).ok_or_else(|| format!("the node {id} has left the cluster"))?;
        let mut node = Node::connect(login, Some(id), address, ANSWER_WAIT)?;
        node.set_patience(LOAD_WAIT)?;
        let (_, payload) = node.ask(&Request::Positions, &[])?;
        node.positions(payload).map(|positions| (node, positions))
    };
    let ids: BTreeSet<_> = groups.flat_map(|(group, _)| &group.members).collect();
    Ok(in_parallel(ids, |id| (id.clone(), ask(id))).into_iter().collect())
}

pub struct Loader<'l> {
    pub of: &'l ClusterArgs,
    pub login: &'l Login,
    pub plan: &'l Plan,
    pub data: &'l Data<'l>,
    /// A slot with this index or a higher one is restored.
    pub index: u64,
    pub progress: Progress,
}

impl Loader<'_> {
    /// Opens the tables when all their copies are restored.
    pub fn run(&self) -> Result<(), String> {
        let (mut least, mut progressed, mut failing_since) = (usize::MAX, Instant::now(), None);
        loop {
            let mut lacking = usize::MAX;
            let step = self.step(&mut lacking);
            if lacking < least {
                (least, progressed, failing_since) = (lacking, Instant::now(), None);
            }
            match step {
                Ok(()) if lacking == 0 => return Ok(()),
                Ok(()) if progressed.elapsed() < IDLE_MAX => failing_since = None,
                Ok(()) => {
                    return Err(
                        "replicas do not copy the restored slots: `haypile cluster status` says why".into()
                    );
                }
                Err(Failure::Node(_))
                    if failing_since.get_or_insert_with(Instant::now).elapsed() < STALL_MAX => {}
                Err(Failure::Node(why) | Failure::Other(why)) => return Err(why),
            }
            sleep(RETRY_AFTER);
        }
    }

    /// `lacking` becomes the number of copies of slots that were not restored before.
    fn step(&self, lacking: &mut usize) -> Result<(), Failure> {
        let target = Target::read(self.of).map_err(Failure::Node)?;
        if self
            .plan
            .keys()
            .any(|table| target.map().restore_of(*table).is_none_or(|restore| restore.index != self.index))
        {
            return Err(Failure::Other(
                "another process has ended this restore, or removed its table".into(),
            ));
        }
        let (members, mut unloaded) =
            (members(&target, self.plan, self.login)?, BTreeMap::<&String, Vec<_>>::new());
        *lacking = 0;
        for (group, slots) in self.plan.keys().flat_map(|table| target.map().groups_of(*table)) {
            for name in slots.iter().map(|slot| (group.table, *slot)) {
                let has = |id: &String| {
                    members[id]
                        .as_ref()
                        .is_ok_and(|(_, all)| all.get(&name).is_some_and(|at| at.index >= self.index))
                };
                *lacking += group.members.iter().filter(|id| !has(id)).count();
                if !has(&group.primary) {
                    unloaded.entry(&group.primary).or_default().push(name);
                }
            }
        }
        if *lacking == 0 {
            return target.finish(self.plan).map_err(Failure::Node);
        }
        let mut results = in_parallel(members, |(id, member)| {
            let (mut node, _) = member.map_err(Failure::Node)?;
            unloaded.get(&id).map_or(Ok(()), |slots| self.load(&mut node, slots))
        });
        results.sort_by_key(|result| !matches!(result, Err(Failure::Other(_))));
        results.into_iter().collect()
    }

    fn load(&self, node: &mut Node, slots: &[SlotName]) -> Result<(), Failure> {
        let id = node.open(&Request::BeginLoad { index: self.index }).map_err(Failure::Node)?;
        let mut ask = |request: Request, items: Vec<u8>| {
            self.progress.add(items.len() as u64);
            node.ask(&request, &items).map(|_| items.len()).map_err(Failure::Node)
        };
        let (mut items, mut sent_bytes) = (Vec::new(), 0);
        for &(table, slot) in slots {
            Item::Slot((table, slot), Position::default()).put(&mut items);
            let mut entries = self.data.entries((self.plan[&table].number, slot))?;
            while let Some(((element, key), value)) = entries.next_entry()? {
                put_entry(&mut items, element, &key, Some(&value));
                if items.len() >= CHUNK_BYTES {
                    sent_bytes += ask(Request::Load(id), std::mem::take(&mut items))?;
                }
            }
            if sent_bytes >= ADOPT_BYTES || slots.last() == Some(&(table, slot)) {
                ask(Request::Load(id), std::mem::take(&mut items))?;
                ask(Request::Adopt(id), Vec::new())?;
                sent_bytes = 0;
            }
        }
        Ok(())
    }
}
