//! Connections blocked on keys of a shard: BLPOP, XREAD BLOCK and the like.
//!
//! When a key is written, those who wait for a value of its new type are woken and run their commands again. At a list
//! or sorted set only the first is woken, and the next when that one is served or gone, so clients are served in the
//! order they came. So are those who read a stream for the same consumer group; all others at a stream are woken. Knows no
//! command.

use super::call::ClientId;
use crate::slot::TableId;
use crate::store::row::Kind;
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A key, and the type of value that is awaited there. Who waits for a list has no use for being woken by a sorted set,
/// and would keep the wake-up from those who have.
type Place = (TableId, Bytes, Kind);

/// What a connection waits for.
#[derive(Clone, Debug)]
pub struct Awaited {
    pub kind: Kind,
    /// At a stream: the consumer group that it reads for.
    pub group: Option<Bytes>,
}

/// Those at a place who wait for the same, by number: in the order they came.
type Queue = BTreeMap<u64, Waiter>;

struct Waiter {
    client: ClientId,
    /// Woken, and its command has not reported back yet.
    woken: bool,
    /// The key was written again since it was woken, or the one before it has gone.
    again: bool,
}

impl Waiter {
    /// Has it look: now, or once more when it has reported back.
    fn look(&mut self, deleted: bool, wake: &mut Vec<Woken>) {
        if self.woken {
            self.again = true;
        } else {
            self.woken = true;
            wake.push(Woken { client: self.client, deleted });
        }
    }
}

/// Where one connection waits.
struct Registration {
    /// Its number at each of the places.
    number: u64,
    group: Option<Bytes>,
    places: Vec<Place>,
}

#[derive(Default)]
pub struct Waiters {
    /// By consumer group, where there are any.
    by_place: FxHashMap<Place, BTreeMap<Option<Bytes>, Queue>>,
    by_client: FxHashMap<ClientId, Registration>,
    last_number: u64,
    /// Connections to wake at the end of the turn, in this order.
    wake: Vec<Woken>,
    /// Tables of which slots were adopted in this turn.
    adopted: Vec<TableId>,
}

/// A connection that is to look again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Woken {
    pub client: ClientId,
    /// Because a key was deleted, or its table has got other keys.
    pub deleted: bool,
}

impl Waiters {
    pub fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    /// Registers a connection for such values at these keys, in addition to those it has.
    pub fn add_for(&mut self, client: ClientId, awaited: Awaited, keys: Vec<(TableId, Bytes)>) {
        self.last_number += 1;
        let Awaited { kind, group } = awaited;
        let new = || Registration { number: self.last_number, group, places: Vec::new() };
        let registration = self.by_client.entry(client).or_insert_with(new);
        for (table, name) in keys {
            let place = (table, name, kind);
            let queues = self.by_place.entry(place.clone()).or_default();
            let waiters = queues.entry(registration.group.clone()).or_default();
            // A command may name a key twice.
            if let Entry::Vacant(vacant) = waiters.entry(registration.number) {
                vacant.insert(Waiter { client, woken: false, again: false });
                registration.places.push(place);
            }
        }
    }

    /// A key was written: wakes those who wait for a value of this type.
    pub fn written(&mut self, table: TableId, name: &[u8], kind: Kind) {
        if self.by_client.is_empty() {
            return;
        }
        if matches!(kind, Kind::List | Kind::SortedSet) {
            self.wake_at(&(table, Bytes::copy_from_slice(name), kind), false);
        }
        // If it is no stream any more, XREADGROUP has lost its group and answers that.
        self.wake_at(&(table, Bytes::copy_from_slice(name), Kind::Stream), false);
    }

    /// A key was deleted: XREADGROUP has lost its group.
    pub fn deleted(&mut self, table: TableId, name: &[u8]) {
        if !self.by_client.is_empty() {
            self.wake_at(&(table, Bytes::copy_from_slice(name), Kind::Stream), true);
        }
    }

    fn wake_at(&mut self, place: &Place, deleted: bool) {
        let Some(queues) = self.by_place.get_mut(place) else { return };
        for (group, waiters) in queues {
            let all = place.2 == Kind::Stream && deleted || !takes_turns(place, group);
            let reached = if all { waiters.len() } else { 1 };
            waiters.values_mut().take(reached).for_each(|waiter| waiter.look(deleted, &mut self.wake));
        }
    }

    /// Tables have got other keys, or none: whoever waits for a key in them looks again.
    pub fn replaced(&mut self, tables: &[TableId]) {
        let places: Vec<Place> =
            self.by_place.keys().filter(|(table, ..)| tables.contains(table)).cloned().collect();
        places.iter().for_each(|place| self.wake_at(place, true));
    }

    /// As `replaced`, but once at the end of the turn: thousands of slots may come in it.
    pub fn adopted(&mut self, table: TableId) {
        if !self.is_empty() && !self.adopted.contains(&table) {
            self.adopted.push(table);
        }
    }

    /// A woken connection has found nothing. It is woken again at once if its key was written meanwhile.
    pub fn keep_waiting(&mut self, client: ClientId) {
        let Some(Registration { number, group, places }) = self.by_client.get(&client) else { return };
        for place in places {
            let waiters = self.by_place.get_mut(place).and_then(|queues| queues.get_mut(group));
            let waiter = waiters.and_then(|waiters| waiters.get_mut(number));
            let waiter = waiter.expect("a connection is at each of its places");
            waiter.woken = std::mem::take(&mut waiter.again);
            if waiter.woken {
                self.wake.push(Woken { client, deleted: false });
            }
        }
    }

    /// Removes a connection. Where it was the first the next one looks, because there may be something left. That it
    /// was not woken there says nothing: a report that it keeps waiting may have crossed a later wake-up.
    pub fn remove(&mut self, client: ClientId) {
        let Some(Registration { number, group, places }) = self.by_client.remove(&client) else { return };
        for place in places {
            let Some(queues) = self.by_place.get_mut(&place) else { continue };
            let Some(waiters) = queues.get_mut(&group) else { continue };
            let was_first = waiters.first_key_value().is_some_and(|(first, _)| *first == number);
            waiters.remove(&number);
            match waiters.values_mut().next() {
                None => {
                    queues.remove(&group);
                    if queues.is_empty() {
                        self.by_place.remove(&place);
                    }
                }
                Some(first) if was_first && takes_turns(&place, &group) => first.look(false, &mut self.wake),
                Some(_) => {}
            }
        }
    }

    pub fn take_woken(&mut self) -> Vec<Woken> {
        if !self.adopted.is_empty() {
            let tables = std::mem::take(&mut self.adopted);
            self.replaced(&tables);
        }
        std::mem::take(&mut self.wake)
    }
}

/// Whether what one of these takes is gone for the others. Else all were woken together.
fn takes_turns(place: &Place, group: &Option<Bytes>) -> bool {
    place.2 != Kind::Stream || group.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slot::CoreId;

    const LIST: Awaited = Awaited { kind: Kind::List, group: None };
    const STREAM: Awaited = Awaited { kind: Kind::Stream, group: None };

    fn client(conn: u64) -> ClientId {
        ClientId { core: CoreId(0), conn }
    }

    fn key(name: &'static str) -> (TableId, Bytes) {
        (TableId(0), Bytes::from_static(name.as_bytes()))
    }

    fn write(waiters: &mut Waiters, name: &'static str, kind: Kind) -> Vec<u64> {
        waiters.written(TableId(0), &Bytes::from_static(name.as_bytes()), kind);
        woken(waiters)
    }

    fn woken(waiters: &mut Waiters) -> Vec<u64> {
        waiters.take_woken().into_iter().map(|woken| woken.client.conn).collect()
    }

    #[test]
    fn at_a_list_one_after_the_other_is_woken() {
        let mut waiters = Waiters::default();
        waiters.add_for(client(1), LIST, vec![key("a"), key("b"), key("a")]);
        waiters.add_for(client(2), LIST, vec![key("a")]);
        assert_eq!(write(&mut waiters, "a", Kind::String), [0u64; 0]);
        assert_eq!(write(&mut waiters, "a", Kind::List), [1]);
        assert_eq!(write(&mut waiters, "a", Kind::List), [0u64; 0], "it has not looked yet");
        waiters.keep_waiting(client(1));
        assert_eq!(woken(&mut waiters), [1], "the second push");
        waiters.remove(client(1));
        assert_eq!(woken(&mut waiters), [2]);
        assert_eq!(write(&mut waiters, "b", Kind::List), [0u64; 0]);
        waiters.remove(client(2));
        assert!(waiters.is_empty() && waiters.by_place.is_empty() && waiters.take_woken().is_empty());
    }

    #[test]
    fn a_report_that_crosses_a_wake_up_keeps_nobody_asleep() {
        let mut waiters = Waiters::default();
        waiters.add_for(client(1), LIST, vec![key("a"), key("b")]);
        waiters.add_for(client(2), LIST, vec![key("b")]);
        assert_eq!(write(&mut waiters, "a", Kind::List), [1]);
        // It finds nothing at "a" any more. Before it has said so, there is something at both.
        assert_eq!(write(&mut waiters, "b", Kind::List), [1]);
        waiters.keep_waiting(client(1));
        waiters.remove(client(1));
        assert_eq!(woken(&mut waiters), [2]);
    }

    #[test]
    fn who_waits_for_another_type_keeps_no_wake_up_from_others() {
        let mut waiters = Waiters::default();
        for (conn, kind) in [(1, Kind::SortedSet), (2, Kind::Stream), (3, Kind::List), (4, Kind::SortedSet)] {
            waiters.add_for(client(conn), Awaited { kind, group: None }, vec![key("a")]);
        }
        assert_eq!(write(&mut waiters, "a", Kind::Stream), [2]);
        assert_eq!(write(&mut waiters, "a", Kind::List), [3]);
        assert_eq!(write(&mut waiters, "a", Kind::SortedSet), [1]);
        waiters.remove(client(1));
        assert_eq!(woken(&mut waiters), [4]);
    }

    #[test]
    fn who_waits_in_a_swapped_table_looks_again() {
        let mut waiters = Waiters::default();
        waiters.add_for(client(1), LIST, vec![key("a")]);
        waiters.replaced(&[TableId(1), TableId(2)]);
        assert!(waiters.take_woken().is_empty());
        waiters.replaced(&[TableId(1), TableId(0)]);
        assert_eq!(woken(&mut waiters), [1]);
    }

    #[test]
    fn of_a_consumer_group_one_after_the_other_is_woken() {
        let mut waiters = Waiters::default();
        let of =
            |group: &'static str| Awaited { group: Some(Bytes::from_static(group.as_bytes())), ..STREAM };
        for (conn, awaited) in [(1, of("g")), (2, of("g")), (3, of("h")), (4, STREAM), (5, of("g"))] {
            waiters.add_for(client(conn), awaited, vec![key("s"), key("t")]);
        }
        assert_eq!(write(&mut waiters, "s", Kind::Stream), [4, 1, 3]);
        // The first group's consumer has one of two entries. The others have found nothing.
        assert_eq!(write(&mut waiters, "s", Kind::Stream), [0u64; 0]);
        waiters.remove(client(1));
        assert_eq!(woken(&mut waiters), [2, 2], "at both streams");
        for conn in [2, 3, 4] {
            waiters.keep_waiting(client(conn));
        }
        assert_eq!(woken(&mut waiters), [3, 4], "there was another entry meanwhile");
        [3, 4].into_iter().for_each(|conn| waiters.keep_waiting(client(conn)));
        assert_eq!(write(&mut waiters, "t", Kind::Stream), [4, 2, 3], "they wait there, too");
        [2, 3, 4].into_iter().for_each(|conn| waiters.keep_waiting(client(conn)));
        waiters.deleted(TableId(0), b"s");
        assert_eq!(woken(&mut waiters), [4, 2, 5, 3], "all have lost their group");
        (2..=5).for_each(|conn| waiters.remove(client(conn)));
        assert!(waiters.is_empty() && waiters.by_place.is_empty());
    }

    /// A deletion wakes all of a group, so the next one may be looking when the first leaves.
    #[test]
    fn who_follows_the_first_looks_again_even_if_it_was_woken() {
        let mut waiters = Waiters::default();
        for conn in [1, 2] {
            let awaited = Awaited { group: Some(Bytes::from_static(b"g")), ..STREAM };
            waiters.add_for(client(conn), awaited, vec![key("s")]);
        }
        waiters.deleted(TableId(0), b"s");
        assert_eq!(woken(&mut waiters), [1, 2]);
        assert_eq!(write(&mut waiters, "s", Kind::Stream), [0u64; 0]);
        waiters.remove(client(1));
        // It has looked before there was an entry.
        waiters.keep_waiting(client(2));
        assert_eq!(woken(&mut waiters), [2]);
    }

    #[test]
    fn at_a_stream_all_are_woken() {
        let mut waiters = Waiters::default();
        waiters.add_for(client(1), STREAM, vec![key("s")]);
        waiters.add_for(client(2), STREAM, vec![key("s")]);
        assert_eq!(write(&mut waiters, "s", Kind::Stream), [1, 2]);
    }
}
