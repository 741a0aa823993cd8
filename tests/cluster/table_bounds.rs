//! A table's own bound on the disk: a tenant that exceeds it, and others that suffer from it.

use haypile_tests::args;
use haypile_tests::filling::{MIB, OOM, each, existing, fill, fill_until_oom, noise, peak};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;

const VALUE_BYTES: usize = 20_000;
/// A bound of 24 MiB with its eighth, and a little for the commands that are under way.
const CEILING_BYTES: u64 = 28 * MIB;

/// A cluster with a table of 24 MiB, and a client of that table.
fn with_tenant() -> (Cluster, Client) {
    let cluster = Cluster::start(3, &Options::shards(2).memory_budget("1GiB"));
    cluster.must("table add tenant --max-disk-bytes 24MiB");
    for node in &cluster.nodes {
        eventually("the node knows its share", || node.client().info_text().contains("table1:"));
    }
    let tenant = tenant_of(&cluster);
    (cluster, tenant)
}

fn tenant_of(cluster: &Cluster) -> Client {
    let mut tenant = cluster.nodes[0].client();
    assert_eq!(tenant.ask("SELECT 1"), Value::ok());
    tenant
}

fn used_bytes(node: &Server) -> u64 {
    let info = node.client().info_text();
    let (_, rest) = info.split_once("table1:used_data_bytes=").expect("the table has a bound");
    rest.split(',').next().unwrap().parse().unwrap()
}

#[test]
fn no_kind_of_write_takes_a_table_far_above_its_bound() {
    const SCRIPT: &str = "return redis.call('set', KEYS[1], ARGV[1])";
    let pairs = |number: usize, keys: usize| {
        (number * keys..(number + 1) * keys).flat_map(|key| args![format!("k{key}"), noise(key, VALUE_BYTES)])
    };
    let (cluster, mut tenant) = with_tenant();
    for (words, keys) in [(args!["MSET"], 20), (args!["MSET"], 100), (args!["EVAL", SCRIPT, "1"], 1)] {
        let write = |number| words.iter().cloned().chain(pairs(number, keys)).collect();
        for reply in each(&mut tenant, 0..2000 / keys, write) {
            assert!(reply == Value::ok() || reply.error_text().starts_with(OOM), "{reply:?}");
        }
        let bytes = (existing(&mut tenant, "k", 0..2000) * VALUE_BYTES) as u64;
        assert!((18 * MIB..=CEILING_BYTES).contains(&bytes), "{bytes} bytes, {keys} keys at a time");
        assert_eq!(tenant.ask("FLUSHDB"), Value::ok());
        for node in &cluster.nodes {
            eventually("the table is empty", || {
                // FLUSHDB keeps the decisions of recent transactions, and they count with the blocks that they lie in.
                used_bytes(node) < 2 * VALUE_BYTES as u64
            });
        }
        assert_eq!(existing(&mut tenant, "k", 0..2000), 0);
    }
}

#[test]
fn a_fast_writer_waits_for_eviction_and_is_not_refused_for_what_compresses() {
    let (cluster, mut tenant) = with_tenant();
    let zeros = each(&mut tenant, 0..3000, |key| args!["SET", format!("zeros{key}"), [0; VALUE_BYTES]]);
    assert!(zeros.iter().all(|reply| *reply == Value::ok()));
    assert_eq!(tenant.ask("FLUSHDB"), Value::ok());
    for node in &cluster.nodes {
        assert_eq!(node.client().ask("CONFIG SET maxmemory-policy allkeys-lru"), Value::ok());
    }
    let stored_bytes = || (tenant_of(&cluster).ask("KEYS *").items().len() * VALUE_BYTES) as u64;
    let most = peak(stored_bytes, || fill(&mut tenant, "k", 0..3500, VALUE_BYTES, &[]));
    assert!(most <= CEILING_BYTES, "{most} bytes");
}

#[test]
fn a_table_keeps_its_keys_beside_one_that_compresses_well() {
    let (cluster, mut tenant) = with_tenant();
    for node in &cluster.nodes {
        assert_eq!(node.client().ask("CONFIG SET maxmemory-policy allkeys-lru"), Value::ok());
    }
    let zeros = |key| args!["SETRANGE", format!("zeros{key}"), "59999", "0"];
    assert!(each(&mut cluster.nodes[0].client(), 0..3000, zeros).iter().all(|reply| reply.int().is_some()));
    fill(&mut tenant, "k", 0..1500, VALUE_BYTES, &[]);
    let mut bytes = 0;
    eventually("keys are evicted", || {
        bytes = (existing(&mut tenant, "k", 0..1500) * VALUE_BYTES) as u64;
        bytes < 26 * MIB
    });
    fill(&mut tenant, "k", 1500..2000, VALUE_BYTES, &[]);
    bytes = bytes.min((existing(&mut tenant, "k", 0..2000) * VALUE_BYTES) as u64);
    assert!(bytes >= 20 * MIB, "{bytes} bytes");
}

#[test]
fn a_cache_that_is_emptied_while_it_evicts_refuses_nothing() {
    let (cluster, mut tenant) = with_tenant();
    for node in &cluster.nodes {
        assert_eq!(node.client().ask("CONFIG SET maxmemory-policy allkeys-lru"), Value::ok());
    }
    for _ in 0..3 {
        fill(&mut tenant, "k", 0..1800, VALUE_BYTES, &[]);
        assert_eq!(tenant.ask("FLUSHDB"), Value::ok());
    }
    fill(&mut tenant, "k", 0..500, VALUE_BYTES, &[]);
}

#[test]
fn a_table_at_its_bound_is_refused_or_evicted_and_the_others_go_on() {
    let cluster = Cluster::three(&[]);
    assert!(cluster.tool("table add tenant --max-disk-bytes 1MiB").0.contains("at least 16 MiB"));
    cluster.must("table add tenant --max-disk-bytes 24MiB");
    assert!(cluster.must("table list").contains("at most 25165824 bytes"));
    let (mut first, mut tenant) = (cluster.nodes[0].client(), cluster.nodes[1].client());
    assert_eq!(tenant.ask("SELECT 1"), Value::ok());
    for node in &cluster.nodes {
        eventually("the node knows its share", || {
            node.client().info_text().contains("table1:used_data_bytes")
        });
    }
    fill(&mut tenant, "early", 0..900, VALUE_BYTES, &[]);
    let mut keys = 900 + fill_until_oom(&mut tenant, "k", VALUE_BYTES);
    for reply in each(&mut tenant, 0..1500, |key| args!["SET", format!("more{key}"), noise(key, VALUE_BYTES)])
    {
        assert!(reply == Value::ok() || reply.error_text() == OOM, "{reply:?}");
        keys += usize::from(reply == Value::ok());
    }
    assert!((keys * VALUE_BYTES) as u64 <= CEILING_BYTES, "{keys} keys");
    let mut probes = 0..;
    eventually("every node refuses", || {
        probes.by_ref().take(50).all(|key| tenant.ask(&format!("SET probe{key} 1")).error_text() == OOM)
    });
    fill(&mut first, "k", 0..2000, VALUE_BYTES, &[]);
    assert_eq!(existing(&mut tenant, "early", 0..900), 900);

    for node in &cluster.nodes {
        assert_eq!(node.client().ask("CONFIG SET maxmemory-policy allkeys-lru"), Value::ok());
    }
    eventually("no node refuses", || {
        (0..50).all(|key| tenant.ask(&format!("SET probe{key} 1")) == Value::ok())
    });
    fill(&mut tenant, "new", 0..1500, VALUE_BYTES, &[]);
    let mut bytes = 0;
    eventually("the table is within its bound", || {
        bytes = (tenant.ask("KEYS [^p]*").items().len() * VALUE_BYTES) as u64;
        bytes <= 26 * MIB
    });
    assert!(bytes >= 14 * MIB, "{bytes} bytes are left");
    assert_eq!(existing(&mut first, "k", 0..2000), 2000);

    cluster.must("table set tenant --max-disk-bytes 0");
    for node in &cluster.nodes {
        eventually("the bound is gone", || !node.client().info_text().contains("table1:"));
    }
    fill(&mut tenant, "last", 0..2000, VALUE_BYTES, &[]);
    assert_eq!(existing(&mut tenant, "last", 0..2000), 2000);
}

#[test]
fn nothing_is_evicted_when_the_slots_of_a_table_within_its_bound_change_hands() {
    const KEYS: usize = 2000;
    let mut cluster = Cluster::three(&["--maxmemory-policy", "allkeys-lru"]);
    cluster.must("table add tenant --max-disk-bytes 48MiB");
    let mut tenant = cluster.nodes[1].client();
    assert_eq!(tenant.ask("SELECT 1"), Value::ok());
    fill(&mut tenant, "k", 0..KEYS, VALUE_BYTES, &[]);
    // This puts the data into files.
    cluster.nodes[0].terminate();
    cluster.nodes[0].restart();
    cluster.await_served();
    for (slots, to, share) in [("0-1023", 0, 48), ("256-1023", 1, 12), ("1-255", 2, 6)] {
        cluster.must(&format!("move {slots} --table 1 --to {} --yes", cluster.nodes[to].address()));
        eventually("the first node has measured its new share", || {
            let info = cluster.nodes[0].client().info_text();
            info.contains(&format!(",max_data_bytes={}", share * MIB)) && !info.contains("used_data_bytes=0,")
        });
    }
    let mut tenant = cluster.nodes[1].client();
    assert_eq!(tenant.ask("SELECT 1"), Value::ok());
    assert_eq!(existing(&mut tenant, "k", 0..KEYS), KEYS);
}

#[test]
fn no_write_waits_in_vain_for_the_unflushed_data_of_slots_that_have_left() {
    let cluster = Cluster::start(3, &Options::shards(1).memory_budget("1GiB"));
    cluster.must("table add tenant --max-disk-bytes 16MiB");
    let give = |slots: &str, to: usize, share_bytes: u64| {
        cluster.must(&format!("move {slots} --table 1 --to {} --yes", cluster.nodes[to].address()));
        eventually("the first node knows its share", || {
            cluster.nodes[0].client().info_text().contains(&format!(",max_data_bytes={share_bytes}"))
        });
    };
    give("0-1023", 0, 16 * MIB);
    let mut tenant = tenant_of(&cluster);
    // The table must have too small a part of the memtable to have it flushed at once.
    fill(&mut cluster.nodes[0].client(), "other", 0..1500, VALUE_BYTES, &[]);
    fill(&mut tenant, "k", 0..125, VALUE_BYTES, &[]);
    give("128-1023", 1, 2 * MIB);
    tenant.set_timeout(std::time::Duration::from_secs(20));
    (0..200).for_each(|key| assert_eq!(tenant.ask(&format!("SET new{key} 1")), Value::ok()));
}
