//! Settles hand-overs whose reply was lost, by asking the other node until it says who owns the slots.
//!
//! The other node had all the data when this one gave up the slots, and may have become their primary at any
//! moment since. So such a move is never undone, only finished. Until then neither node serves the slots.

use super::roles::Roles;
use crate::common::cores::Cores;
use haypile_base::limits;
use haypile_base::slot::assignment::{Peer, Role};
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::slot::{Slot, TableId};
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_io::peer::{PeerNode, is_own_address};
use haypile_replication::protocol::position::{Position, Positions};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{sleep, timeout};

/// Slots that the other node is asked about at once: its answer must fit what `PeerNode` accepts.
const ASKED_AT_ONCE: usize = 64;

/// Settles slots until the process stops.
pub async fn settle(cores: &Cores, roles: &Roles) {
    let mut changes = cores.slot_changes();
    loop {
        changes.mark_unchanged();
        let leaving = roles.assigned().leaving();
        if leaving.is_empty() {
            roles.note_unsettled(BTreeMap::new());
            changes.changed().await.expect("the cores outlive this task");
            continue;
        }
        let mut unsettled = BTreeMap::new();
        for (peer, of_peer) in leaving {
            let settled = HandOver { cores, roles, peer: &peer }.settle(&of_peer).await;
            if let Err(why) = settled {
                unsettled.insert(peer, why);
            }
        }
        roles.note_unsettled(unsettled);
        sleep(limits::SLOT_HOLD_PAUSE).await;
    }
}

/// The state of a slot on the other node.
#[derive(Debug, PartialEq, Eq)]
struct RemoteSlot {
    /// The primary that it replicates from. None if it is the primary itself.
    primary: Option<Peer>,
    /// The position of its last record. Nodes report only the counter part of the term.
    index: u64,
    term_counter: u64,
}

/// The hand-over to one node.
struct HandOver<'h> {
    cores: &'h Cores,
    roles: &'h Roles,
    peer: &'h Arc<Peer>,
}

impl HandOver<'_> {
    /// # Errors
    /// Why some of the slots are not settled.
    async fn settle(&self, slots: &TableSlots) -> Result<(), String> {
        let (config, peer) = (self.cores.config(), self.peer);
        let connecting =
            timeout(limits::SLOT_HAND_OVER_WAIT, PeerNode::connect(&config, &peer.host, peer.port));
        let there = connecting.await.map_err(|_| "it does not answer".to_owned())?;
        let mut there = there.map_err(|error| error.to_string())?;
        let own = there.own_address(&config).map_err(|error| error.to_string())?;
        let positions: Positions = self.cores.positions().await.into_iter().collect();
        let mut hindrance = Ok(());
        for (table, slots) in slots {
            let all: Vec<Slot> = slots.iter().copied().collect();
            let (mut taken, mut to_take) = (SlotSet::new(), SlotSet::new());
            for some in all.chunks(ASKED_AT_ONCE) {
                let states = self.ask(&mut there, *table, &some.iter().copied().collect()).await?;
                for slot in some {
                    let has = positions.get((*table, *slot));
                    match self.is_taken(states.get(slot), has, &own) {
                        Ok(true) => drop(taken.insert(*slot)),
                        Ok(false) => drop(to_take.insert(*slot)),
                        Err(why) => hindrance = Err(format!("slot {} of table {}: {why}", slot.0, table.0)),
                    }
                }
            }
            self.finish(&mut there, *table, taken, to_take).await?;
        }
        hindrance
    }

    /// What the other node says of these slots. It leaves out those that it does not have.
    async fn ask(
        &self,
        there: &mut PeerNode,
        table: TableId,
        slots: &SlotSet,
    ) -> Result<BTreeMap<Slot, RemoteSlot>, String> {
        let which = format!("db{}:{}", table.0, set::shown(slots));
        let said =
            there.ask_within(limits::SLOT_HAND_OVER_WAIT, &["pkcluster", "info", "slot", &which]).await;
        let text = said.map_err(|error| error.to_string())?.map_err(|why| format!("it answers: {why}"))?;
        Ok(text.split("\r\n\r\n").filter_map(parse).collect())
    }

    /// Whether the other node has become the slot's primary. False means that it is this node's replica, and
    /// can be promoted.
    fn is_taken(&self, there: Option<&RemoteSlot>, has: Position, own: &Peer) -> Result<bool, String> {
        let there = there.ok_or("it no longer has it")?;
        if (there.term_counter, there.index) < (has.term >> TERM_CHANCE_BITS, has.index) {
            return Err("it lacks records that this node has".into());
        }
        match &there.primary {
            None => Ok(true),
            Some(of) if of == own || is_own_address(&self.cores.config(), of) => Ok(false),
            Some(of) => Err(format!("it is a replica of {of} there")),
        }
    }

    /// Makes the other node the primary where it is not, and gives up this node's data.
    async fn finish(
        &self,
        there: &mut PeerNode,
        table: TableId,
        mut taken: SlotSet,
        mut to_take: SlotSet,
    ) -> Result<(), String> {
        let change = self.roles.changes.begin().await.ok_or("other slots are changing")?;
        let mut next = (*self.roles.assigned()).clone();
        let leaving = Role::Leaving(self.peer.clone());
        // They may have been given another role meanwhile.
        for slots in [&mut taken, &mut to_take] {
            slots.retain(|slot| *next.role(table, *slot) == leaving);
        }
        if !to_take.is_empty() {
            let words = take_over(table, &to_take);
            let said = there.ask_within(limits::SLOT_HAND_OVER_WAIT, &words).await;
            said.map_err(|error| error.to_string())?.map_err(|why| format!("it answers: {why}"))?;
            taken.extend(to_take);
        }
        if taken.is_empty() {
            return Ok(());
        }
        next.set(table, &taken, &Role::Moved(self.peer.clone()));
        self.roles.assign(&change, next, &TableSlots::new()).await?;
        let slots = set::shown(&taken);
        tracing::info!(table = table.0, slots, to = %self.peer, "the other node is their primary: slots moved");
        Ok(())
    }
}

/// The command that promotes a node to the primary of slots that it replicates. It is idempotent.
pub fn take_over(table: TableId, slots: &SlotSet) -> [String; 6] {
    let (slots, table) = (set::shown(slots), table.0.to_string());
    ["pkcluster".into(), "slotsslaveof".into(), "no".into(), "one".into(), slots, table]
}

/// Reads the block of one slot in the answer to INFO SLOT.
fn parse(block: &str) -> Option<(Slot, RemoteSlot)> {
    let (slot, rest) = block.trim_start().split_once(':')?.1.split_once(") binlog_offset=")?;
    let (term_counter, rest) = rest.split_once(' ')?;
    let (index, _) = rest.split_once(',')?;
    let primary = match block.lines().find_map(|line| line.strip_prefix("  master: ")) {
        Some(peer) => Some(Peer::parse(peer.trim_end())?),
        None => None,
    };
    let there = RemoteSlot { primary, index: index.parse().ok()?, term_counter: term_counter.parse().ok()? };
    Some((Slot(slot.parse().ok()?), there))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_nodes_answer_is_read_slot_by_slot() {
        let text = "(db3:5) binlog_offset=2 17,safety_purge=none\r\n  Role: Master\r\n  connected_slaves: 1\r\n  \
                    slave[0]: 10.0.0.9:9221\r\n  replication_status: SlaveBinlogSync\r\n  lag: 0\r\n\r\n\
                    (db3:7) binlog_offset=1 4,safety_purge=none\r\n  Role: Slave\r\n  master: ::1:9221\r\n  \
                    slave status: kConnected\r\n\r\n";
        let told: Vec<_> = text.split("\r\n\r\n").filter_map(parse).collect();
        let primary = RemoteSlot { primary: None, index: 17, term_counter: 2 };
        let of = Peer { host: "::1".into(), port: 9221 };
        let replica = RemoteSlot { primary: Some(of), index: 4, term_counter: 1 };
        assert_eq!(told, [(Slot(5), primary), (Slot(7), replica)]);
        assert_eq!(
            parse("(db3:7) binlog_offset=1 4,\r\n  Role: Slave\r\n  master: nobody"),
            None,
            "unknown is not free"
        );
    }
}
