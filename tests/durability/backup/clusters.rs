//! A cluster's backup in a bucket.

use super::faults::{ends, program};
use super::store::{Fault, Store};
use haypile_tests::args;
use haypile_tests::harness::Options;
use haypile_tests::nodes::cluster::Cluster;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

#[test]
fn a_restore_does_not_ask_for_each_slot() {
    let start = || Cluster::start(1, &Options::shards(1).with(&["--cluster-copies", "1"]));
    let (store, old, new) = (Store::start(), start(), start());
    let writes: Vec<_> =
        (0..20_000).map(|key| args!["SET", key.to_string(), format!("{key:0100x}")]).collect();
    old.nodes[0].client().must_all(&writes);
    ends(program(&store, &["cluster", "backup", "s3://bucket/shop"]).env("HAYPILE_CLUSTER", &old.url), true);
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = requests.clone();
    store.rule(move |_| {
        counted.fetch_add(1, Relaxed);
        Fault::Served
    });
    ends(program(&store, &["cluster", "restore", "s3://bucket/shop"]).env("HAYPILE_CLUSTER", &new.url), true);
    eprintln!("{requests:?} requests for {} objects", store.keys("").len());
    assert!(requests.load(Relaxed) < 30, "{requests:?}");
    let reads: Vec<_> = writes.iter().map(|write| args!["GET", write[1]]).collect();
    let values = new.nodes[0].client().must_all(&reads);
    assert!(values.iter().zip(&writes).all(|(value, write)| value.bytes() == Some(&write[2][..])));
}
