//! Sets of slots: their text form (`1,4-6`), and set operations over several tables.

use super::{Slot, TableId};
use std::collections::{BTreeMap, BTreeSet};

/// Slots of one table.
pub type SlotSet = BTreeSet<Slot>;

/// Slots of several tables. No table has an empty set.
pub type TableSlots = BTreeMap<TableId, SlotSet>;

/// Why a text is not a set of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoSlots {
    /// It is not of the form `3`, `5-9` or `1,4-6`.
    Syntax,
    /// It names a slot that no table of this size has.
    OutOfRange,
}

/// Reads `3`, `5-9` or `1,4-6`: slots below `count`.
pub fn parse(text: &[u8], count: u16) -> Result<SlotSet, NoSlots> {
    let text = std::str::from_utf8(text).map_err(|_| NoSlots::Syntax)?;
    let number = |text: &str| {
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        // Too many digits for an integer are out of range, not a syntax error.
        digits.then(|| text.parse().unwrap_or(u64::MAX)).ok_or(NoSlots::Syntax)
    };
    let mut slots = SlotSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (number(first)?, number(last)?);
        if first > last {
            return Err(NoSlots::Syntax);
        }
        if last >= u64::from(count) {
            return Err(NoSlots::OutOfRange);
        }
        slots.extend((first as u16..=last as u16).map(Slot));
    }
    Ok(slots)
}

/// The text for a set, as `parse` reads it, with neighbours as ranges.
pub fn shown(slots: &SlotSet) -> String {
    let shown = ranges(slots).into_iter().map(|(first, last)| match first == last {
        true => first.0.to_string(),
        false => format!("{}-{}", first.0, last.0),
    });
    shown.collect::<Vec<_>>().join(",")
}

/// The runs of neighbouring slots: first and last of each.
pub fn ranges(slots: &SlotSet) -> Vec<(Slot, Slot)> {
    let mut ranges: Vec<(Slot, Slot)> = Vec::new();
    for &slot in slots {
        match ranges.last_mut() {
            Some((_, last)) if last.0 + 1 == slot.0 => *last = slot,
            _ => ranges.push((slot, slot)),
        }
    }
    ranges
}

/// All slots of a table with `count` slots.
pub fn all(count: u16) -> SlotSet {
    (0..count).map(Slot).collect()
}

/// Whether a slot of a table is in the set.
pub fn holds(tables: &TableSlots, table: TableId, slot: Slot) -> bool {
    tables.get(&table).is_some_and(|slots| slots.contains(&slot))
}

/// Whether the two sets have a slot in common.
pub fn meet(a: &TableSlots, b: &TableSlots) -> bool {
    a.iter().any(|(table, slots)| b.get(table).is_some_and(|other| !slots.is_disjoint(other)))
}

/// The number of slots in all tables.
pub fn count(tables: &TableSlots) -> usize {
    tables.values().map(SlotSet::len).sum()
}

/// Every slot, with its table.
pub fn each(tables: &TableSlots) -> impl Iterator<Item = (TableId, Slot)> + Clone {
    tables.iter().flat_map(|(table, slots)| slots.iter().map(move |slot| (*table, *slot)))
}

pub fn of(slots: impl IntoIterator<Item = (TableId, Slot)>) -> TableSlots {
    let mut tables = TableSlots::new();
    for (table, slot) in slots {
        tables.entry(table).or_default().insert(slot);
    }
    tables
}

pub fn add(tables: &mut TableSlots, table: TableId, slots: &SlotSet) {
    if !slots.is_empty() {
        tables.entry(table).or_default().extend(slots);
    }
}

/// The slots that are in either.
pub fn union(a: &TableSlots, b: &TableSlots) -> TableSlots {
    let mut either = a.clone();
    b.iter().for_each(|(table, slots)| add(&mut either, *table, slots));
    either
}

/// The slots that are in both.
pub fn common(a: &TableSlots, b: &TableSlots) -> TableSlots {
    without(a, &without(a, b))
}

/// The text for slots of several tables: those of table 0 as `shown` has them, others behind the number of their table,
/// like `0-9 2:0-3,7`.
pub fn shown_all(tables: &TableSlots) -> String {
    let shown = tables.iter().map(|(table, slots)| match table.0 {
        0 => shown(slots),
        table => format!("{table}:{}", shown(slots)),
    });
    shown.collect::<Vec<_>>().join(" ")
}

/// Reads what `shown_all` has written.
pub fn parse_all(text: &str) -> Result<TableSlots, NoSlots> {
    // Ten bytes can name all slots of a table, so a short list from another node could fill the memory.
    const SLOTS_MAX: u64 = 1 << 24;
    let beyond_first = |run: &str| {
        let (first, last) = run.split_once('-')?;
        last.parse::<u16>().ok()?.checked_sub(first.parse().ok()?).map(u64::from)
    };
    if text.split([' ', ':', ',']).filter_map(beyond_first).sum::<u64>() > SLOTS_MAX {
        return Err(NoSlots::OutOfRange);
    }
    let mut tables = TableSlots::new();
    for part in text.split(' ').filter(|part| !part.is_empty()) {
        let (table, slots) = part.split_once(':').unwrap_or(("0", part));
        let table = TableId(table.parse().map_err(|_| NoSlots::Syntax)?);
        add(&mut tables, table, &parse(slots.as_bytes(), u16::MAX)?);
    }
    Ok(tables)
}

/// The slots of `a` that are not in `b`.
pub fn without(a: &TableSlots, b: &TableSlots) -> TableSlots {
    let rest = a.iter().map(|(table, slots)| match b.get(table) {
        Some(other) => (*table, slots - other),
        None => (*table, slots.clone()),
    });
    rest.filter(|(_, slots)| !slots.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_union_has_the_slots_of_both_sides() {
        let slots = |text| parse_all(text).expect("it names slots");
        assert_eq!(union(&slots("0-3 2:1"), &slots("3-5 7:0")), slots("0-5 2:1 7:0"));
        assert_eq!(union(&slots(""), &slots("2:1")), slots("2:1"));
    }
    use proptest::prelude::*;

    #[test]
    fn a_short_list_cannot_name_slots_that_fill_the_memory() {
        let tables: Vec<String> = (0..300).map(|table| format!("{table}:0-65534")).collect();
        assert_eq!(parse_all(&tables[..2].join(" ")).map(|slots| count(&slots)), Ok(2 * 65_535));
        assert_eq!(parse_all(&tables.join(" ")).map(drop), Err(NoSlots::OutOfRange));
    }

    #[test]
    fn slots_are_read_as_pika_reads_them() {
        let read = |text: &str| parse(text.as_bytes(), 1024).map(|slots| shown(&slots));
        assert_eq!(read("3"), Ok("3".into()));
        assert_eq!(read("5-9"), Ok("5-9".into()));
        assert_eq!(read("9,1,4-6,5-7"), Ok("1,4-7,9".into()));
        assert_eq!(read("0-1023"), Ok("0-1023".into()));
        for wrong in ["", "a", "1,", ",1", "3-", "-3", "5-3", "1-2-3", " 1", "+1", "-1"] {
            assert_eq!(read(wrong), Err(NoSlots::Syntax), "{wrong:?}");
        }
        for beyond in ["1024", "0-4000000000", "0-99999999999999999999999"] {
            assert_eq!(read(beyond), Err(NoSlots::OutOfRange), "{beyond}");
        }
        assert_eq!(parse(b"\xff", 8), Err(NoSlots::Syntax));
    }

    proptest! {
        #[test]
        fn what_is_shown_is_read_as_the_same(slots in proptest::collection::btree_set(0u16..600, 1..200)) {
            let slots: SlotSet = slots.into_iter().map(Slot).collect();
            prop_assert_eq!(parse(shown(&slots).as_bytes(), 600), Ok(slots));
        }
    }

    #[test]
    fn sets_of_tables_are_taken_from_each_other() {
        let set = |text: &str| parse(text.as_bytes(), 16).expect("it is a set");
        let a = TableSlots::from([(TableId(0), set("1-5")), (TableId(1), set("2"))]);
        let b = TableSlots::from([(TableId(0), set("4-9")), (TableId(1), set("2"))]);
        assert_eq!(without(&a, &b), TableSlots::from([(TableId(0), set("1-3"))]));
        assert!(holds(&a, TableId(1), Slot(2)) && !holds(&a, TableId(2), Slot(2)));
        assert!(meet(&a, &b) && !meet(&without(&a, &b), &b));
        assert_eq!(common(&a, &b), TableSlots::from([(TableId(0), set("4-5")), (TableId(1), set("2"))]));
        assert_eq!((count(&a), of(each(&a))), (6, a.clone()));
        assert_eq!(shown_all(&a), "1-5 1:2");
        assert_eq!((parse_all("1-5 1:2"), parse_all("")), (Ok(a), Ok(TableSlots::new())));
        assert_eq!([parse_all("x:1"), parse_all("1:")], [Err(NoSlots::Syntax), Err(NoSlots::Syntax)]);
    }
}
