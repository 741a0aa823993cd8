//! Asks another node what it has of this node's data. A start asks before it sets a shard aside, and the recovery asks
//! before it takes records. Both ask in the same way, so that no shard is given up for a copy that is then rejected.

use crate::common::wire::Wire;
use dial::refusal::Refusal;
use haypile_base::config::Config;
use haypile_base::node_id::NodeId;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::slot::{Slot, SlotHash};
use haypile_engine::routing::placement::Placement;
use haypile_engine::scheduler::incomplete::Incomplete;
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_io::peer::{PeerNode, is_own_address};
use haypile_replication::protocol::PROTOCOL;
use haypile_replication::protocol::handshake::{CaptureMode, RECOVERS, Subscriber as Greeting, TEMPORARY};
use haypile_replication::protocol::wire::{Identity, Message, SlotCounts, Subscribe};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;
use tokio::time::timeout;

/// How long a node may take to send its positions.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// What a replica says of itself.
pub(super) struct Answer {
    pub positions: Vec<SlotPosition>,
    pub incomplete: Incomplete,
    /// It has had no other primary since it last had all of this node's data.
    pub is_sure: bool,
    /// Those of `Asker::set_aside` of which it has a whole copy from this node. The others have no position above.
    pub copied: TableSlots,
    is_sharded: bool,
}

/// Internal: a node that asks others about its slots.
#[doc(hidden)]
pub struct Asker {
    pub(super) config: Arc<Config>,
    pub(super) own: Identity,
    /// None outside sharding mode.
    pub(super) slots: Option<TableSlots>,
    /// Those of `slots` that are set aside.
    pub(super) set_aside: TableSlots,
}

impl Asker {
    /// Internal: for a node that does not run yet, and would set these slots aside. None outside sharding mode.
    #[doc(hidden)]
    pub fn before_start(
        config: &Config,
        (id, placement): (&str, &Placement),
        slots: Option<TableSlots>,
    ) -> Result<Asker, String> {
        let own = Identity {
            placement: placement.clone(),
            tables: config.databases,
            crc16: config.slots() == SlotHash::Crc16,
            node: NodeId::try_from(id.as_bytes()).map_err(|_| "this node has no valid id")?,
            // It asks as a capture, whose tables do not matter.
            slot_counts: SlotCounts::new(),
        };
        let set_aside = slots.clone().unwrap_or_default();
        Ok(Asker { config: Arc::new(config.clone()), own, slots, set_aside })
    }

    /// Internal: the slots that a replica can give back. Outside sharding mode none are named, and it has all unless this
    /// fails. Blocks.
    #[doc(hidden)]
    pub fn copied_by_replica(&self, replica: &Peer) -> Result<TableSlots, String> {
        block_on(self.about_set_aside(replica)).map(|answer| answer.copied)
    }

    /// Internal: in sharding mode, the slots that their primary can send again. Blocks.
    #[doc(hidden)]
    pub fn offered_by_primary(&self, primary: &Peer) -> Result<TableSlots, String> {
        block_on(soon(self.ask_primary(primary)))
    }

    /// None if it is no replica of this node any more.
    pub(super) async fn about_records(&self, replica: &Peer) -> Result<Option<Answer>, String> {
        soon(self.ask_replica(replica)).await
    }

    /// Fails for a replica that cannot stand in for what was set aside.
    pub(super) async fn about_set_aside(&self, replica: &Peer) -> Result<Answer, String> {
        match self.about_records(replica).await? {
            None => Err("it is no replica of this node any more".into()),
            Some(answer) if answer.incomplete.is_node() => Err("it is in a full sync".into()),
            Some(answer) if answer.is_sharded && self.slots.is_none() => {
                Err("it is in sharding mode, and may have only some slots".into())
            }
            Some(answer) => Ok(answer),
        }
    }

    async fn ask_primary(&self, primary: &Peer) -> io::Result<TableSlots> {
        let mut node = PeerNode::connect(&self.config, &primary.host, primary.port).await?;
        let info = node.ask(&["INFO", "replication"]).await?.map_err(io::Error::other)?;
        // A primary that is loading does not know yet what it has, so it is asked again later.
        let (_, missing) = self.subscribe(node, false).await?;
        Ok(whole(&self.set_aside, &missing, &incomplete(&info)?))
    }

    async fn ask_replica(&self, replica: &Peer) -> io::Result<Option<Answer>> {
        let mut node = PeerNode::connect(&self.config, &replica.host, replica.port).await?;
        let info = node.ask(&["INFO", "replication"]).await?.map_err(io::Error::other)?;
        let primary = field(&info, "master_replid:");
        // In sharding mode a replica does not report the ids of its primaries.
        let is_ours = self.slots.is_some() || self.own.node == primary.as_bytes();
        // A replica that has restarted and not reached a primary yet reports its own id.
        let is_replica = is_ours || node.node_id().await? == primary.as_bytes();
        if !field(&info, "role:").contains("slave") || !is_replica {
            return Ok(None);
        }
        let followed = self.followed_from_here(&mut node).await?;
        let (mut positions, missing) = self.subscribe(node, true).await?;
        let incomplete = incomplete(&info)?;
        let copied = whole(&followed, &missing, &incomplete);
        // No record is left here by which another history could be told from this node's.
        let doubtful = set::without(&self.set_aside, &copied);
        let slots = self.own.placement.slots();
        positions.retain(|at| at.slot.0 < slots && !set::holds(&doubtful, at.table, at.slot));
        let is_sure = is_ours && field(&info, "is_eligible_for_master_election:") == "true";
        let is_sharded = !field(&info, "slots_followed:").is_empty();
        Ok(Some(Answer { positions, incomplete, is_sure, copied, is_sharded }))
    }

    /// Those of the slots that are set aside which a node replicates from this one.
    async fn followed_from_here(&self, node: &mut PeerNode) -> io::Result<TableSlots> {
        let mut followed = TableSlots::new();
        for (table, slots) in &self.set_aside {
            let (own, which) =
                (node.own_address(&self.config)?, format!("db{}:{}", table.0, set::shown(slots)));
            let text = match node.ask(&["pkcluster", "info", "slot", which.as_str()]).await? {
                // It has no such table, or a smaller one.
                Err(why) if Refusal::of(&why) == Refusal::InvalidArgument => continue,
                said => said.map_err(io::Error::other)?,
            };
            for (slot, primary) in text.split("\r\n\r\n").filter_map(slot_and_primary) {
                if primary == own || is_own_address(&self.config, &primary) {
                    followed.entry(*table).or_default().insert(slot);
                }
            }
        }
        Ok(followed)
    }

    /// Returns the positions, and the slots that the node does not offer. A replica in sharding mode offers none that it
    /// may not have copied yet. `recovers`: it is asked as a replica, which it can answer while it is loading itself.
    async fn subscribe(
        &self,
        mut node: PeerNode,
        recovers: bool,
    ) -> io::Result<(Vec<SlotPosition>, TableSlots)> {
        let greeting = Greeting::Capture(CaptureMode::PositionsOfAll).word();
        let protocol = PROTOCOL.to_string();
        let words = ["HAYPILE-FOLLOW", protocol.as_str(), greeting.as_str(), "", TEMPORARY, RECOVERS];
        let mut greeted = node.ask(&words[..5]).await?;
        // The first releases know no further words.
        if greeted.as_ref().is_err_and(|why| Refusal::of(why).is_of_arguments()) {
            greeted = node.ask(&words[..3]).await?;
        }
        if recovers && greeted.as_ref().is_err_and(|why| Refusal::of(why) == Refusal::Loading) {
            greeted = node.ask(&words).await?;
        }
        greeted.map_err(io::Error::other)?;
        let (stream, first) = node.into_parts();
        let mut wire = Wire::new(stream, &first);
        wire.queue(&Message::Subscribe(self.subscription()));
        read_positions(&mut wire).await
    }

    fn subscription(&self) -> Subscribe {
        let Identity { placement, tables, crc16, node, slot_counts } = self.own.clone();
        let (slots_per_table, slots) = (placement.slots(), self.slots.clone());
        let (positions, rewinds) = (Vec::new(), Vec::new());
        Subscribe { tables, slots_per_table, crc16, node, slot_counts, slots, positions, rewinds }
    }
}

async fn soon<T>(asking: impl Future<Output = io::Result<T>>) -> Result<T, String> {
    let asked = timeout(ANSWER_WAIT, asking).await;
    asked.map_err(|_| "it does not answer")?.map_err(|error| error.to_string())
}

/// Before the start there is no replication thread to run it.
fn block_on<T>(asking: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = Builder::new_current_thread().enable_io().enable_time().build();
    runtime.map_err(|error| error.to_string())?.block_on(asking)
}

fn field<'i>(info: &'i str, name: &str) -> &'i str {
    info.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim()
}

fn incomplete(info: &str) -> io::Result<Incomplete> {
    Ok(match field(info, "incomplete_slots:") {
        "" => Incomplete::Nothing,
        "all" => Incomplete::Node,
        slots => Incomplete::Slots(
            set::parse_all(slots).map_err(|_| io::Error::other("its INFO is not understood"))?.into(),
        ),
    })
}

/// Those of the slots that are neither missing nor incomplete.
fn whole(slots: &TableSlots, missing: &TableSlots, incomplete: &Incomplete) -> TableSlots {
    let offered = set::without(slots, missing);
    match incomplete {
        Incomplete::Nothing => offered,
        Incomplete::Node => TableSlots::new(),
        Incomplete::Slots(incomplete) => set::without(&offered, incomplete),
    }
}

/// Reads the block of one slot in the answer to INFO SLOT. None for a slot that is not replicated: the node is its primary,
/// was never sent it (`kError`), or is handing it over (`kNoConnect`).
fn slot_and_primary(block: &str) -> Option<(Slot, Peer)> {
    let (slot, _) = block.split_once(':')?.1.split_once(')')?;
    let primary = Peer::parse(field(block, "  master: "))?;
    let is_replicated = !["kError", "kNoConnect"].contains(&field(block, "  slave status: "));
    is_replicated.then_some((Slot(slot.parse().ok()?), primary))
}

/// Reads the positions of all slots, which a new capture is sent before the first record, and the slots that are missing.
async fn read_positions(wire: &mut Wire) -> io::Result<(Vec<SlotPosition>, TableSlots)> {
    let (mut positions, mut lacked, mut streams, mut begun) = (Vec::new(), TableSlots::new(), None, 0);
    loop {
        wire.flush().map_err(io::Error::other)?;
        wire.ready().await?;
        wire.read().map_err(io::Error::other)?;
        while let Some(message) = wire.next().map_err(io::Error::other)? {
            match message {
                Message::Welcome { streams: count, missing, .. } => {
                    (streams, lacked) = (Some(count), missing)
                }
                Message::CopyBegin { slots, .. } => positions.extend(slots),
                Message::StreamFrom { .. } => begun += 1,
                Message::Refused { why } => return Err(io::Error::other(why)),
                _ => {}
            }
            if streams == Some(begun) {
                return Ok((positions, lacked));
            }
        }
    }
}
