//! The assignment: the tables of a node in sharding mode, and the node's role for each of their slots.
//!
//! It is stored as a TOML file in the data directory (`src/haypile/server/FORMAT.md`). This module does no
//! I/O, and does not know how slots move between nodes.

use crate::slot::set::{self, SlotSet, TableSlots};
use crate::slot::{Slot, SlotHash, TableId};
use crate::util::versioned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// Another node: the address at which it serves clients.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Peer {
    /// Reads `host:port`.
    pub fn parse(text: &str) -> Option<Peer> {
        let (host, port) = text.rsplit_once(':')?;
        let port = port.parse().ok().filter(|port| *port > 0)?;
        (!host.is_empty()).then(|| Peer { host: host.into(), port })
    }

    /// Another port of the same node.
    pub fn with_port_moved(&self, by: i32) -> Peer {
        let port = (i32::from(self.port) + by).clamp(1, i32::from(u16::MAX)) as u16;
        Peer { host: self.host.clone(), port }
    }
}

/// This node's role for one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The node does not have the slot.
    #[default]
    Absent,
    /// The slot was moved from here to the peer.
    Moved(Arc<Peer>),
    Primary,
    /// This node is a replica of the slot, and the peer is its primary.
    Follows(Arc<Peer>),
    /// The slot is being moved to the peer, which may be its primary already. The data is still here.
    Leaving(Arc<Peer>),
}

impl Role {
    /// The node has the slot's data.
    pub fn is_here(&self) -> bool {
        matches!(self, Role::Primary | Role::Follows(_) | Role::Leaving(_))
    }

    /// The node accepts writes for the slot.
    pub fn is_primary(&self) -> bool {
        matches!(self, Role::Primary)
    }
}

/// All tables of a node in sharding mode, each with the node's role for every slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment(BTreeMap<TableId, Box<[Role]>>);

/// The role for a slot of an unknown table.
static ABSENT: Role = Role::Absent;

impl Assignment {
    /// Adds a table, of whose slots the node has none yet.
    pub fn add_table(&mut self, table: TableId, slots: u16) {
        let none = vec![Role::Absent; usize::from(slots)].into();
        let before = self.0.insert(table, none);
        assert!(before.is_none(), "a table is added once");
    }

    pub fn remove_table(&mut self, table: TableId) {
        self.0.remove(&table);
    }

    pub fn tables(&self) -> impl Iterator<Item = TableId> + '_ {
        self.0.keys().copied()
    }

    /// The number of a table's slots.
    pub fn slots(&self, table: TableId) -> Option<u16> {
        self.0.get(&table).map(|roles| roles.len() as u16)
    }

    /// The hash from a table's keys to its slots. `default` is the node's own hash, which also applies to
    /// unknown tables.
    pub fn hash_of(&self, table: TableId, default: SlotHash) -> SlotHash {
        match default {
            SlotHash::Crc32 { .. } => self.slots(table).map_or(default, |slots| SlotHash::Crc32 { slots }),
            SlotHash::Crc16 => default,
        }
    }

    pub fn role(&self, table: TableId, slot: Slot) -> &Role {
        self.0.get(&table).and_then(|roles| roles.get(usize::from(slot.0))).unwrap_or(&ABSENT)
    }

    /// Sets the role for slots of a table, which must have them.
    pub fn set(&mut self, table: TableId, slots: &SlotSet, role: &Role) {
        let roles = self.0.get_mut(&table).expect("the caller has checked that the table exists");
        for slot in slots {
            roles[usize::from(slot.0)] = role.clone();
        }
    }

    /// As `set`, in several tables.
    pub fn set_all(&mut self, slots: &TableSlots, role: &Role) {
        slots.iter().for_each(|(table, slots)| self.set(*table, slots, role));
    }

    /// Every slot of every table, in order.
    pub fn iter(&self) -> impl Iterator<Item = (TableId, Slot, &Role)> {
        self.0.iter().flat_map(|(table, roles)| {
            roles.iter().enumerate().map(move |(slot, role)| (*table, Slot(slot as u16), role))
        })
    }

    /// The slots whose role satisfies `wanted`.
    pub fn with(&self, wanted: impl Fn(&Role) -> bool) -> TableSlots {
        set::of(self.iter().filter(|(.., role)| wanted(role)).map(|(table, slot, _)| (table, slot)))
    }

    /// The slots whose data is here.
    pub fn here(&self) -> TableSlots {
        self.with(Role::is_here)
    }

    /// The slots of which this node is the primary.
    pub fn own(&self) -> TableSlots {
        self.with(Role::is_primary)
    }

    /// Whether changing to `next` makes this node stop being the primary of a slot, or stop having one.
    pub fn loses_by(&self, next: &Assignment) -> bool {
        self.iter().any(|(table, slot, role)| {
            let then = next.role(table, slot);
            role.is_primary() && !then.is_primary() || role.is_here() && !then.is_here()
        })
    }

    /// The assignment of a cluster node after a restart: it knows which data it has, but not which node is
    /// the primary. `own` is its address.
    pub fn undecided(&self, own: &Arc<Peer>) -> Assignment {
        let undecided = |role: &Role| match role {
            Role::Primary => Role::Leaving(own.clone()),
            Role::Follows(peer) => Role::Leaving(peer.clone()),
            role => role.clone(),
        };
        Assignment(self.0.iter().map(|(id, roles)| (*id, roles.iter().map(undecided).collect())).collect())
    }

    /// The assignment of a restored node: it is the primary of all slots that it has. It must not replicate
    /// from the peers of the node that was backed up.
    pub fn alone(&self) -> Assignment {
        let alone = |role: &Role| if role.is_here() { Role::Primary } else { Role::Absent };
        Assignment(self.0.iter().map(|(id, roles)| (*id, roles.iter().map(alone).collect())).collect())
    }

    /// The slots that are replicated from other nodes, by node.
    pub fn replicated(&self) -> BTreeMap<Arc<Peer>, TableSlots> {
        self.by_peer(|role| if let Role::Follows(peer) = role { Some(peer) } else { None })
    }

    /// The slots that are being moved to other nodes, by node.
    pub fn leaving(&self) -> BTreeMap<Arc<Peer>, TableSlots> {
        self.by_peer(|role| if let Role::Leaving(peer) = role { Some(peer) } else { None })
    }

    fn by_peer(&self, peer_of: impl Fn(&Role) -> Option<&Arc<Peer>>) -> BTreeMap<Arc<Peer>, TableSlots> {
        let mut all: BTreeMap<Arc<Peer>, TableSlots> = BTreeMap::new();
        for (table, slot, role) in self.iter() {
            if let Some(peer) = peer_of(role) {
                all.entry(peer.clone()).or_default().entry(table).or_default().insert(slot);
            }
        }
        all
    }

    /// The text of the file.
    pub fn to_toml(&self) -> String {
        let (primary, follows, leaving) = (self.own(), self.replicated(), self.leaving());
        let moved = self.by_peer(|role| if let Role::Moved(peer) = role { Some(peer) } else { None });
        let tables = self.0.iter().map(|(table, roles)| StoredTable {
            id: table.0,
            slots: roles.len() as u16,
            primary: primary.get(table).map(set::shown).unwrap_or_default(),
            follows: stored_peers(&follows, *table),
            moved: stored_peers(&moved, *table),
            leaving: stored_peers(&leaving, *table),
        });
        let kept = AssignmentFile { format: FORMAT, table: tables.collect() };
        toml::to_string(&kept).expect("plain tables can be written")
    }

    /// Reads what `to_toml` has written. The error says what is wrong with the text.
    pub fn from_toml(text: &str) -> Result<Assignment, String> {
        let kept: AssignmentFile = versioned::from_toml(text, FORMAT)?;
        let mut assignment = Assignment::default();
        for table in kept.table {
            let id = TableId(table.id);
            if assignment.slots(id).is_some() {
                return Err(format!("table {} stands there twice", table.id));
            }
            assignment.add_table(id, table.slots);
            let mut named = BTreeSet::new();
            let mut put = |slots: &str, role: Role| {
                let slots = match slots {
                    "" => SlotSet::new(),
                    slots => set::parse(slots.as_bytes(), table.slots)
                        .map_err(|_| format!("{slots:?} names no slots of table {}", table.id))?,
                };
                if slots.iter().any(|slot| !named.insert(*slot)) {
                    return Err(format!("a slot of table {} stands there twice", table.id));
                }
                assignment.set(id, &slots, &role);
                Ok(())
            };
            put(&table.primary, Role::Primary)?;
            let peer =
                |text: &str| Peer::parse(text).map(Arc::new).ok_or(format!("{text:?} is no host:port"));
            for of in &table.follows {
                put(&of.slots, Role::Follows(peer(&of.peer)?))?;
            }
            for of in &table.leaving {
                put(&of.slots, Role::Leaving(peer(&of.peer)?))?;
            }
            for of in &table.moved {
                put(&of.slots, Role::Moved(peer(&of.peer)?))?;
            }
        }
        Ok(assignment)
    }
}

/// The peers that have slots of this table.
fn stored_peers(peers: &BTreeMap<Arc<Peer>, TableSlots>, table: TableId) -> Vec<StoredPeer> {
    let of_table = peers.iter().filter_map(|(peer, tables)| Some((peer, tables.get(&table)?)));
    of_table.map(|(peer, slots)| StoredPeer { peer: peer.to_string(), slots: set::shown(slots) }).collect()
}

/// Version of the file; others are refused.
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AssignmentFile {
    format: u32,
    #[serde(default)]
    table: Vec<StoredTable>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredTable {
    id: u32,
    slots: u16,
    primary: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    follows: Vec<StoredPeer>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    moved: Vec<StoredPeer>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    leaving: Vec<StoredPeer>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPeer {
    peer: String,
    slots: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots(text: &str) -> SlotSet {
        set::parse(text.as_bytes(), 16).expect("it is a set")
    }

    fn some() -> Assignment {
        let peer = |port| Arc::new(Peer { host: "::1".into(), port });
        let mut some = Assignment::default();
        some.add_table(TableId(0), 16);
        some.add_table(TableId(3), 16);
        some.set(TableId(0), &slots("0-3,7"), &Role::Primary);
        some.set(TableId(0), &slots("4"), &Role::Follows(peer(1)));
        some.set(TableId(0), &slots("9-15"), &Role::Moved(peer(2)));
        some.set(TableId(3), &slots("6-7"), &Role::Leaving(peer(9)));
        some.set(TableId(3), &slots("5"), &Role::Follows(peer(1)));
        some
    }

    #[test]
    fn what_is_kept_is_read_as_the_same() {
        let some = some();
        assert_eq!(Assignment::from_toml(&some.to_toml()), Ok(some));
        assert_eq!(Assignment::from_toml(&Assignment::default().to_toml()), Ok(Assignment::default()));
    }

    #[test]
    fn what_no_node_has_written_is_refused() {
        let good = some().to_toml();
        for (from, to) in [
            ("format = 1", "format = 2"),
            ("0-3,7", "0-3,99"),
            ("0-3,7", "0-4,7"),
            ("id = 3", "id = 0"),
            ("::1:1", "nobody"),
            ("primary", "secondary"),
        ] {
            let bad = good.replacen(from, to, 1);
            assert_ne!(good, bad, "{from}");
            assert!(Assignment::from_toml(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_slot_is_lost_with_its_writes_or_its_data() {
        let peer = |port| Arc::new(Peer { host: "::1".into(), port });
        let loses = |at: &str, role: Role| {
            let mut next = some();
            next.set(TableId(0), &slots(at), &role);
            some().loses_by(&next)
        };
        assert!(loses("7", Role::Follows(peer(1))) && loses("7", Role::Leaving(peer(1))));
        assert!(loses("4", Role::Moved(peer(1))) && loses("4", Role::Absent));
        assert!(!loses("4", Role::Leaving(peer(1))), "a copy whose primary is gone stays");
        assert!(!loses("4", Role::Follows(peer(2))) && !loses("4", Role::Primary));
        assert!(!loses("5", Role::Primary) && !loses("9", Role::Absent));
        assert!(some().loses_by(&Assignment::default()));
    }

    #[test]
    fn slots_are_found_by_what_the_node_is_to_them() {
        let some = some();
        assert_eq!(some.own(), TableSlots::from([(TableId(0), slots("0-3,7"))]));
        let followed = some.replicated();
        let of_one = TableSlots::from([(TableId(0), slots("4")), (TableId(3), slots("5"))]);
        assert_eq!(followed.into_values().collect::<Vec<_>>(), [of_one]);
        let left = TableSlots::from([(TableId(3), slots("6-7"))]);
        assert_eq!(some.leaving().into_values().collect::<Vec<_>>(), [left]);
        assert_eq!(some.here()[&TableId(0)], slots("0-4,7"));
        assert_eq!(*some.role(TableId(9), Slot(1)), Role::Absent);
        assert_eq!(*some.role(TableId(0), Slot(99)), Role::Absent);
    }
}
