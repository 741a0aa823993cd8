//! Tests of the cluster map and of its stored form.

use super::*;
use haypile_base::util::damage::damaged;

fn nodes(count: usize) -> Vec<(String, String)> {
    (0..count).map(|node| (format!("n{node}"), "boot".into())).collect()
}

#[test]
fn slots_are_shared_out_evenly_and_copied_by_neighbours() {
    let map = Map::first(10, 3, &nodes(4), 7);
    let sizes: Vec<usize> = map.groups().map(|(_, slots)| slots.len()).collect();
    assert_eq!(sizes.iter().sum::<usize>(), 10);
    assert!(sizes.iter().all(|size| (2..=3).contains(size)), "{sizes:?}");
    for (group, _) in map.groups() {
        assert!(group.members.len() == 3 && group.has(&group.primary));
    }
    assert_eq!(map.group(FIRST, Slot(9)).members, ["n0", "n1", "n3"]);
    assert_eq!(Map::first(2, 1, &nodes(3), 7).copied_by("n1")[&FIRST].len(), 1, "fewer slots than nodes");
    assert_eq!([1, 2, 3, 4].map(nodes_for), [1, 3, 3, 5]);
    for (group, _) in Map::first(9, 2, &nodes(3), 7).groups() {
        assert_eq!(group.voters().collect::<std::collections::BTreeSet<_>>().len(), 3);
    }
}

#[test]
fn copies_are_on_different_machines_and_then_in_different_racks() {
    // Two nodes are on one machine, whatever their order, and two machines are in one rack.
    let location = |(id, start, rack): &(&str, &str, &str)| NodeLocation {
        id: (*id).into(),
        start: (*start).into(),
        rack: (*rack).into(),
    };
    let mut all = [("a", "1", "x"), ("b", "1", "x"), ("c", "2", "x"), ("d", "3", "y"), ("e", "4", "z")];
    for _ in 0..all.len() {
        all.rotate_left(1);
        let of = |nodes: &[String], what: fn(&(&str, &'static str, &'static str)) -> &'static str| {
            let locations = all.iter().filter(|(id, ..)| nodes.iter().any(|node| node == id)).map(what);
            locations.collect::<std::collections::BTreeSet<_>>().len()
        };
        for (group, _) in Map::first(20, 3, all.iter().map(location), 7).groups() {
            assert_eq!((group.members.len(), of(&group.members, |at| at.2)), (3, 3), "{group:?}");
        }
        let four = Map::first(20, 4, all.iter().map(location), 7);
        for (group, _) in four.groups() {
            assert_eq!((group.members.len(), of(&group.members, |at| at.1)), (4, 4), "{group:?}");
        }
    }
}

#[test]
fn a_change_of_some_slots_leaves_the_others() {
    let map = Map::first(9, 3, &nodes(3), 7);
    let next = ReplicaGroup { primary: "n1".into(), epoch: 5, ..map.group(FIRST, Slot(0)).clone() };
    let changed =
        map.with(5, &BTreeMap::from([((FIRST, Slot(0)), next.clone()), ((FIRST, Slot(1)), next.clone())]));
    assert_eq!((changed.epoch(), changed.group(FIRST, Slot(1))), (5, &next));
    assert_eq!(changed.group(FIRST, Slot(2)), map.group(FIRST, Slot(2)));
    assert_eq!(changed.group(FIRST, Slot(8)), map.group(FIRST, Slot(8)));
}

#[test]
fn tables_come_and_go_and_leave_the_others() {
    let map = Map::first(9, 3, &nodes(3), 7);
    let (name, consistency, others) = ("orders".into(), "majority".into(), UnknownFields::default());
    let added = AddedTable { number: TableId(2), name, copies: 1, consistency, password: None, others };
    let with = map.with_table(4, added, &nodes(4), 8);
    assert_eq!((with.group(TableId(2), Slot(8)).members.concat(), with.led_by("n3")), ("n3".into(), 3));
    assert_eq!(set::shown_all(&with.copied_by("n0")), "0-8 2:0-1");
    assert_eq!((with.copies(TableId(2), 3), with.copies(FIRST, 3)), (1, 3));
    assert_eq!(set::count(&with.all()), 18);
    let text = serde_json::to_string(&with).expect("it is plain");
    assert_eq!(serde_json::from_str::<Map>(&text).expect("it has just been written"), with);
    let one = serde_json::to_value(&with).expect("it is plain");
    assert_eq!(one["ranges"], serde_json::to_value(&map).expect("it is plain")["ranges"], "as before tables");
    assert_eq!(with.without_table(5, TableId(2)), Map { epoch: 5, ..map });
    for (from, to) in [("\"number\":2", "\"number\":0"), ("\"slots\":\"0-1\"", "\"slots\":\"0\"")] {
        let bad = text.replacen(from, to, 1);
        assert!(bad != text && serde_json::from_str::<Map>(&bad).is_err(), "{bad}");
    }
}

#[test]
fn what_a_newer_version_has_written_stays_there() {
    let text = serde_json::to_string(&Map::first(9, 3, &nodes(3), 7)).expect("it is plain");
    let newer = text.replacen("\"epoch\"", "\"rack\":{\"b\":[1.5,null],\"a\":\"x\"},\"epoch\"", 1).replacen(
        "\"since_ms\"",
        "\"weight\":3,\"since_ms\"",
        2,
    );
    let map: Map = serde_json::from_str(&newer).expect("it is a map");
    let next = ReplicaGroup { primary: "n1".into(), epoch: 5, ..map.group(FIRST, Slot(0)).clone() };
    let next = map.with(5, &BTreeMap::from([((FIRST, Slot(0)), next)]));
    let written = serde_json::to_value(&next).expect("it is plain");
    assert_eq!(written["rack"], serde_json::json!({"a": "x", "b": [1.5, null]}));
    let weights: Vec<_> = written["ranges"].as_array().expect("it is a list").iter().collect();
    assert_eq!(weights.iter().filter(|range| range["weight"] == 3).count(), 3, "{written}");
    assert_eq!(weights.len(), 4);
}

#[test]
fn what_is_written_is_read_and_nonsense_is_refused() {
    let map = Map::first(9, 3, &nodes(3), 7);
    let text = serde_json::to_string(&map).expect("it is plain");
    assert_eq!(serde_json::from_str::<Map>(&text).expect("it has just been written"), map);
    let twice = text.replacen("\"primary\":\"n2\"", "\"primary\":\"n0\"", 1);
    let map: Map = serde_json::from_str(&twice).expect("it names each slot once");
    assert_eq!((map.led_by("n0"), &*map.group(FIRST, Slot(8)).primary), (6, "n0"));
    for (from, to) in [
        ("\"format\":1", "\"format\":2"),
        ("0-2", "0-1"),
        ("0-2", "0-3"),
        ("3-5", "3-5,9"),
        ("\"primary\":\"n0\"", "\"primary\":\"n9\""),
        ("\"epoch\":1,\"slots\"", "\"epoch\":0,\"slots\""),
        ("6-8", "many"),
    ] {
        let bad = text.replacen(from, to, 1);
        assert_ne!(text, bad, "{from}");
        assert!(serde_json::from_str::<Map>(&bad).is_err(), "{bad}");
    }
}

#[test]
fn no_damaged_map_does_harm() {
    let (name, consistency, others) = ("orders".into(), "async".into(), UnknownFields::default());
    let added = AddedTable { number: TableId(2), name, copies: 1, consistency, password: None, others };
    let maps = [
        Map::first(9, 3, &nodes(3), 7),
        Map::first(1024, 2, &nodes(4), 7),
        Map::first(9, 3, &nodes(3), 7).with_table(2, added, &nodes(3), 8),
    ];
    let valid = maps.map(|map| serde_json::to_vec(&map).expect("it is plain"));
    damaged(&valid, |text| {
        if let Ok(map) = serde_json::from_slice::<Map>(text) {
            let has_voters = |(table, slot)| map.group(table, slot).voters().count() > 0;
            assert!(set::each(&map.all()).all(has_voters));
            assert_eq!(
                serde_json::from_slice::<Map>(&serde_json::to_vec(&map).expect("it is plain")).ok(),
                Some(map)
            );
        }
    });
}
