//! Eviction: a directory that outgrows its bound or wastes it, keys that the policy should have kept, and evictions
//! that a replica, a subscriber or a restart misses.

use haypile_tests::args;
use haypile_tests::filling::{MIB, OOM, disk_bytes, each, existing, fill, fill_until_oom, noise, peak};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{assert_same, eventually, is_up, replicate};
use std::ops::Range;

/// About 4,000 of them fit one shard.
const VALUE_BYTES: usize = 10_000;

fn options(shards: u16, mib: u64, policy: &str) -> Options {
    Options::shards(shards).with(&["--max-disk-bytes", &format!("{mib}MiB"), "--maxmemory-policy", policy])
}

/// For tests that measure how many keys stay. With invariants on, up to two fifths fewer do.
fn cache(policy: &str) -> (Server, Client) {
    let server = Server::start(options(1, 64, policy).measured());
    let client = server.client();
    (server, client)
}

fn read(client: &mut Client, prefix: &str, numbers: Range<usize>) {
    each(client, numbers, |number| args!["STRLEN", format!("{prefix}{number}")]);
}

fn evictions_when_quiet(client: &mut Client) -> u64 {
    let mut evicted = 0;
    eventually("eviction ends", || {
        std::thread::sleep(std::time::Duration::from_millis(1500));
        std::mem::replace(&mut evicted, client.info("evicted_keys")) == evicted
    });
    evicted
}

/// Writes so many times the bound to a primary with a replica.
fn overflow(mib: u64, times: u64, bytes: usize) {
    let [mut primary, replica] = [(); 2].map(|()| Server::start(options(2, mib, "allkeys-lru")));
    replicate(&replica, &primary);
    eventually("the link is up", || is_up(&replica));
    let (mut client, keys, dirs) =
        (primary.client(), (times * mib * MIB) as usize / bytes, [&primary, &replica].map(Server::data_dir));
    let most = peak(
        || disk_bytes(&dirs[0]).max(disk_bytes(&dirs[1])),
        || fill(&mut client, "k", 0..keys, bytes, &[]),
    );
    evictions_when_quiet(&mut client);
    // A compaction corrects the size of the data, and keys could go while the two nodes are compared.
    assert_eq!(client.ask("CONFIG SET maxmemory-policy noeviction"), Value::ok());
    let evicted = evictions_when_quiet(&mut client);
    let (live_bytes, now) = (((keys - evicted as usize) * bytes) as u64, disk_bytes(&dirs[0]));
    let share = |bytes: u64| bytes as f64 / (mib * MIB) as f64;
    println!("of the bound: peak {:.2}, now {:.2}, live {:.2}", share(most), share(now), share(live_bytes));
    assert!(share(most) <= 1.05 && live_bytes >= now * 6 / 10 && share(live_bytes) >= 0.5);
    assert_same(&replica, &primary);
    let kept = existing(&mut client, "k", 0..keys);
    assert_eq!(kept + evicted as usize, keys);
    assert_eq!(existing(&mut client, "k", keys - kept / 3..keys), kept / 3, "the newest keys stay");
    primary.kill9();
    // A start estimates the size of the data anew, and may find it above the limit.
    primary.options = options(2, mib, "noeviction");
    primary.restart();
    assert_eq!([&primary, &replica].map(|node| existing(&mut node.client(), "k", 0..keys)), [kept; 2]);
}

#[test]
fn a_cache_stays_within_its_bound_and_its_replica_has_the_same_keys() {
    overflow(128, 1, VALUE_BYTES);
}

#[test]
#[ignore = "long"]
fn ten_times_the_bound_is_written() {
    overflow(128, 10, 1000);
}

#[test]
fn lru_keeps_what_is_read_and_lrm_what_is_written() {
    for (policy, keeps_read) in [("allkeys-lru", true), ("allkeys-lrm", false)] {
        let (_server, mut client) = cache(policy);
        fill(&mut client, "read", 0..200, VALUE_BYTES, &[]);
        for from in (0..9000).step_by(500) {
            fill(&mut client, "k", from..from + 500, VALUE_BYTES, &[]);
            fill(&mut client, "written", 0..50, VALUE_BYTES, &[]);
            read(&mut client, "read", 0..200);
        }
        let kept = existing(&mut client, "read", 0..200);
        assert!(if keeps_read { kept == 200 } else { kept < 40 }, "{policy} has kept {kept}");
        assert_eq!(existing(&mut client, "written", 0..50), 50);
        assert!(
            client.ask("OBJECT FREQ written0").error_text().contains("LFU maxmemory policy is not selected")
        );
    }
}

#[test]
fn lfu_keeps_frequent_keys_through_a_scan_and_random_keeps_some_of_all() {
    let (_server, mut client) = cache("allkeys-lfu");
    fill(&mut client, "often", 0..200, VALUE_BYTES, &[]);
    fill(&mut client, "k", 0..3000, VALUE_BYTES, &[]);
    (0..100).for_each(|_| read(&mut client, "often", 0..200));
    assert!(client.ask("OBJECT FREQ often0").int() > client.ask("OBJECT FREQ k2999").int());
    fill(&mut client, "k", 3000..10_000, VALUE_BYTES, &[]);
    assert_eq!(existing(&mut client, "often", 0..200), 200);
    assert!(existing(&mut client, "k", 0..1000) < 200);

    assert_eq!(client.ask("CONFIG SET maxmemory-policy allkeys-random"), Value::ok());
    fill(&mut client, "new", 0..3000, VALUE_BYTES, &[]);
    let kept = [existing(&mut client, "often", 0..200), existing(&mut client, "new", 0..200)];
    assert!(kept.iter().all(|kept| (30..170).contains(kept)), "{kept:?}");
}

#[test]
fn volatile_policies_evict_only_keys_that_expire() {
    let (_server, mut client) = cache("volatile-ttl");
    fill(&mut client, "lasting", 0..1500, VALUE_BYTES, &[]);
    fill(&mut client, "late", 0..500, VALUE_BYTES, &["EX", "90000"]);
    fill(&mut client, "persisted", 0..300, VALUE_BYTES, &["EX", "1000"]);
    fill(&mut client, "soon", 0..500, VALUE_BYTES, &["EX", "9000"]);
    each(&mut client, 0..300, |number| args!["PERSIST", format!("persisted{number}")]);
    fill(&mut client, "soon", 500..4000, VALUE_BYTES, &["EX", "9000"]);
    assert_eq!(existing(&mut client, "late", 0..500), 500);
    for policy in ["volatile-lru", "volatile-lfu", "volatile-lrm", "volatile-random"] {
        assert_eq!(client.ask(&format!("CONFIG SET maxmemory-policy {policy}")), Value::ok());
        let before = client.info("evicted_keys");
        fill(&mut client, policy, 0..700, VALUE_BYTES, &["EX", "9000"]);
        eventually("it evicts", || client.info("evicted_keys") > before + 300);
    }
    let keys = fill_until_oom(&mut client, "k", VALUE_BYTES);
    let kept = [("lasting", 1500), ("persisted", 300), ("k", keys)]
        .map(|(name, all)| existing(&mut client, name, 0..all));
    assert_eq!(kept, [1500, 300, keys]);
    assert!(keys > 1800, "only {keys} keys have replaced those that expire");
    each(&mut client, 0..1500, |number| args!["EXPIRE", format!("lasting{number}"), "9000"]);
    eventually("there is something to evict again", || client.ask("SET new 1") == Value::ok());
}

/// Sets so many counters, which have no TTL.
fn count(client: &mut Client, counters: usize) {
    for from in (0..counters).step_by(1000) {
        let pairs =
            (from..counters.min(from + 1000)).flat_map(|number| args![format!("counter{number}"), "1"]);
        assert_eq!(client.must(&args!["MSET"].into_iter().chain(pairs).collect::<Vec<_>>()), Value::ok());
    }
}

/// Writes more than the data's part of the bound in pages with a TTL, while 30 other pages are in use. Returns how many of
/// these are left.
fn pages_in_use_among_counters(options: Options, counters: usize) -> usize {
    const PAGE_BYTES: usize = 200_000;
    let server = Server::start(options);
    let mut client = server.client();
    count(&mut client, counters);
    fill(&mut client, "hot", 0..30, PAGE_BYTES, &["EX", "90000"]);
    let pages = 3 * client.info("max_data_bytes") as usize / 2 / PAGE_BYTES;
    for from in (0..pages).step_by(5) {
        fill(&mut client, "page", from..from + 5, PAGE_BYTES, &["EX", "9000"]);
        read(&mut client, "hot", 0..30);
    }
    eventually("eviction catches up", || client.info("evicted_keys") as usize > pages / 4);
    existing(&mut client, "hot", 0..30)
}

#[test]
fn few_pages_in_use_stay_among_many_counters() {
    assert_eq!(pages_in_use_among_counters(options(1, 64, "volatile-lru"), 150_000), 30);
}

#[test]
fn few_pages_that_expire_late_stay_among_many_counters() {
    assert_eq!(pages_in_use_among_counters(options(1, 64, "volatile-ttl"), 150_000), 30);
}

#[test]
#[ignore = "long"]
fn few_pages_in_use_stay_among_very_many_counters() {
    for policy in ["volatile-lru", "volatile-lfu", "volatile-ttl", "allkeys-lru", "allkeys-lfu"] {
        assert_eq!(pages_in_use_among_counters(options(2, 192, policy), 600_000), 30, "{policy}");
    }
}

#[test]
fn keys_in_use_stay_where_a_sample_has_few_keys_or_only_neighbours() {
    // Most slots are empty; and one slot has all keys.
    for (tag, hot, bytes) in [("", 5, 2 << 20), ("{tag}", 100, 60_000)] {
        let (_server, mut client) = cache("allkeys-lru");
        count(&mut client, 5000);
        each(&mut client, 0..5000, |number| args!["DEL", format!("counter{number}")]);
        fill(&mut client, &format!("{tag}hot"), 0..hot, bytes, &[]);
        let step = (1 << 20) / bytes + 1;
        for from in (0..(60 << 20) / bytes).step_by(step) {
            fill(&mut client, &format!("{tag}cold"), from..from + step, bytes, &[]);
            read(&mut client, &format!("{tag}hot"), 0..hot);
        }
        assert_eq!(existing(&mut client, &format!("{tag}hot"), 0..hot), hot, "{bytes} bytes each");
    }
}

#[test]
fn many_counters_in_use_stay_among_few_idle_pages() {
    const COUNTERS: usize = 5000;
    let (_server, mut client) = cache("allkeys-lru");
    count(&mut client, COUNTERS);
    let all: Vec<_> = (0..COUNTERS).map(|number| format!("counter{number}").into_bytes()).collect();
    let exists = [args!["EXISTS"], all].concat();
    for from in (0..300).step_by(10) {
        fill(&mut client, "page", from..from + 10, 200_000, &[]);
        assert_eq!(client.must(&exists), Value::Int(COUNTERS as i64), "after {from} pages");
    }
}

#[test]
fn collections_and_long_strings_are_evicted_and_subscribers_hear_of_it() {
    let (server, mut client) = cache("allkeys-lru");
    let mut subscriber = server.client();
    client.ask("CONFIG SET notify-keyspace-events Ee");
    subscriber.ask("SUBSCRIBE __keyevent@0__:evicted");
    let write = |number: usize| match number / 700 {
        0 => {
            let fields =
                (0..200).flat_map(|field| args![field.to_string(), noise(200 * number + field, 400)]);
            args!["HSET", format!("k{number}")].into_iter().chain(fields).collect()
        }
        1 => args!["SET", format!("k{number}"), noise(number, 100_000)],
        _ => args!["SET", format!("k{number}"), noise(number, 50_000)],
    };
    let most = peak(
        || disk_bytes(&server.data_dir()),
        || {
            assert!(each(&mut client, 0..2800, write).iter().all(|reply| reply.error_text().is_empty()));
        },
    );
    assert!(most <= 64 * MIB * 105 / 100, "{most} bytes");
    let evicted = client.info("evicted_keys");
    let names: Vec<String> = (0..evicted).map(|_| subscriber.read().unwrap().items()[2].said()).collect();
    assert!(
        each(&mut client, 0..names.len(), |at| args!["EXISTS", names[at]])
            .iter()
            .all(|is| *is == Value::Int(0))
    );
    let kept = existing(&mut client, "k", 0..2800);
    assert!(kept > 600, "the space of the first keys has not come back: {kept} are left");
}

#[test]
fn a_value_that_cannot_fit_is_refused_and_nothing_is_evicted_for_it() {
    let server = Server::start(options(1, 64, "allkeys-lru").memory_budget("1GiB"));
    let mut client = server.client();
    fill(&mut client, "k", 0..3000, VALUE_BYTES, &[]);
    for mib in [70, 9] {
        assert_eq!(client.must(&args!["SET", "huge", vec![7; mib << 20]]).error_text(), OOM);
    }
    assert_eq!(client.must(&args!["SET", "large", noise(0, 4 << 20)]), Value::ok());
    assert_eq!((existing(&mut client, "k", 0..3000), client.info("evicted_keys")), (3000, 0));
}

#[test]
fn a_policy_in_a_redis_file_evicts_nothing_until_there_is_a_bound() {
    let file = tempfile::NamedTempFile::with_suffix(".conf").unwrap();
    std::fs::write(file.path(), "maxmemory 64mb\nmaxmemory-policy allkeys-lru\n").unwrap();
    let server = Server::start(
        Options::shards(1).memory_budget("64MiB").with(&["--config", file.path().to_str().unwrap()]),
    );
    let mut client = server.client();
    fill(&mut client, "k", 0..12_000, VALUE_BYTES, &[]);
    assert_eq!(existing(&mut client, "k", 0..12_000), 12_000);
    assert!(server.log_tail().contains("evicts nothing unless max_disk_bytes"));
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 64MiB"), Value::ok());
    eventually("it shrinks", || {
        disk_bytes(&server.data_dir()) <= 64 * MIB
            && client.info("used_data_bytes") <= client.info("max_data_bytes")
    });
    let kept = existing(&mut client, "k", 0..12_000);
    assert!(kept > 3200, "{kept} keys: what was on its way out was not counted");
}

#[test]
fn nothing_is_evicted_for_data_that_was_deleted_before_the_bound_was_set() {
    let mut server = Server::start(Options::shards(1));
    fill(&mut server.client(), "k", 0..6000, VALUE_BYTES, &[]);
    server.terminate();
    server.restart();
    let mut client = server.client();
    eventually("they are in files", || client.info("file_bytes") > 50 * MIB);
    each(&mut client, 3300..6000, |number| args!["DEL", format!("k{number}")]);
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 64MiB maxmemory-policy allkeys-lru"), Value::ok());
    eventually("the files have shrunk", || client.info("file_bytes") < 36 * MIB);
    assert_eq!((existing(&mut client, "k", 0..3300), client.info("evicted_keys")), (3300, 0));
}

#[test]
fn eviction_ends_when_the_bound_is_removed() {
    let server = Server::start(options(1, 1000, "allkeys-lru"));
    let mut client = server.client();
    fill(&mut client, "k", 0..150_000, 1000, &[]);
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 64MiB"), Value::ok());
    (0..1_000_000).find(|_| client.info("evicted_keys") > 0).expect("it evicts");
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 0"), Value::ok());
    let evicted = client.info("evicted_keys");
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert_eq!(client.info("evicted_keys"), evicted);
}

#[test]
fn a_value_that_cannot_fit_is_refused_whichever_shard_coordinates_and_may_be_renamed() {
    let server = Server::start(Options::shards(2).memory_budget("1GiB"));
    let (mut client, value) = (server.client(), vec![7; 17 << 20]);
    assert_eq!(client.must(&args!["SET", "k0", value]), Value::ok());
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 128MiB"), Value::ok());
    for key in 0..6 {
        assert_eq!(client.ask(&format!("RENAME k{key} k{}", key + 1)), Value::ok());
        let (deleted, set) = (format!("k{key}"), format!("k{}", key + 10));
        assert_eq!(client.must(&args!["SET", deleted, "1"]), Value::ok());
        let block = [args!["MULTI"], args!["DEL", deleted], args!["SET", set, value], args!["EXEC"]];
        assert_eq!(
            client.must_all(&block)[3].error_text(),
            format!("EXECABORT Transaction discarded because of: {OOM}")
        );
    }
}

/// Reads keys with a zipfian distribution and sets those that are missing. Returns the hit rate of the second half.
fn hit_rate(client: &mut Client, bytes: usize) -> f64 {
    const KEYS: usize = 1_000_000;
    const BATCHES: usize = 30_000;
    let sums: Vec<f64> = (1..=KEYS)
        .scan(0.0, |sum, rank| Some(*sum + (rank as f64).powf(-0.99)).inspect(|next| *sum = *next))
        .collect();
    let (mut random, mut misses) = (fastrand::Rng::with_seed(7), 0);
    for batch in 0..BATCHES {
        let keys: Vec<usize> = (0..64)
            .map(|_| random.f64() * sums[KEYS - 1])
            .map(|at| sums.partition_point(|sum| *sum < at))
            .collect();
        let found = each(client, 0..keys.len(), |at| args!["GET", format!("k{:07}", keys[at])]);
        let missing: Vec<usize> =
            keys.into_iter().zip(found).filter(|(_, value)| value.is_nil()).map(|(key, _)| key).collect();
        each(client, 0..missing.len(), |at| {
            args!["SET", format!("k{:07}", missing[at]), noise(missing[at], bytes)]
        });
        misses += if batch >= BATCHES / 2 { missing.len() } else { 0 };
    }
    1.0 - misses as f64 / (BATCHES / 2 * 64) as f64
}

#[test]
#[ignore = "long"]
fn the_hit_rate_is_that_of_a_redis_with_as_many_keys() {
    let server = Server::start(options(2, 128, "allkeys-lru"));
    let own = hit_rate(&mut server.client(), 1000);
    let keys = server.client().ask("KEYS *").items().len();
    let redis = Server::start(Options::redis_8().unwrap_or_else(Options::redis));
    let mut client = redis.client();
    // The buffer of the append-only file would count as used memory, and later make room for more keys.
    assert_eq!(client.ask("CONFIG SET appendonly no"), Value::ok());
    each(&mut client, 0..keys, |key| args!["SET", format!("f{key:07}"), noise(key, 1000)]);
    let bytes = client.info("used_memory");
    for line in
        ["FLUSHALL", "CONFIG SET maxmemory-policy allkeys-lru", &format!("CONFIG SET maxmemory {bytes}")]
    {
        assert_eq!(client.ask(line), Value::ok());
    }
    let (of_redis, redis_keys) = (hit_rate(&mut client, 1000), client.ask("DBSIZE").int().unwrap() as usize);
    println!("haypile: {own:.4} with {keys} keys; Redis: {of_redis:.4} with {redis_keys} keys");
    assert!(keys.abs_diff(redis_keys) < keys / 20 && own >= of_redis - 0.03);
}

/// The bound leaves a fixed amount of room for RocksDB's log, and does not measure the file.
#[test]
fn the_log_of_rocksdb_does_not_grow_with_flushes() {
    let (server, mut client) = cache("allkeys-lru");
    let log = || std::fs::read_to_string(server.data_dir().join("shard-000/db/LOG")).unwrap();
    let before = log().len();
    fill(&mut client, "k", 0..2000, VALUE_BYTES, &[]);
    eventually("it has flushed", || client.info("used_data_bytes") > 10 * MIB);
    assert_eq!(&log()[before..], "");
}

#[test]
fn no_write_is_refused_because_a_script_has_held_all_keys() {
    const SLOW: &str = "redis.call('scan', 0) for i = 1, 2e8 do end return redis.call('del', 'none')";
    let server = Server::start(options(1, 80, "volatile-lru"));
    let mut client = server.client();
    fill(&mut client, "k", 0..4300, VALUE_BYTES, &["EX", "9000"]);
    eventually("the data is in files", || client.info("used_data_bytes") > 40 * MIB);
    let commands = [
        args!["CONFIG", "SET", "max-disk-bytes", "64MiB"],
        args!["EVAL", SLOW, "0"],
        args!["SET", "new", "1"],
    ];
    assert_eq!(client.must_all(&commands), [Value::ok(), Value::Int(0), Value::ok()]);
    eventually("it evicts", || client.info("evicted_keys") > 100);
}
