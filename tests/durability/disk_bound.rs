//! `max_disk_bytes` without eviction: a directory that outgrows it, writes that are refused for too long or not at all,
//! and data that a bound deletes. And a node without a bound whose log is out of proportion to its data.

use haypile_tests::args;
use haypile_tests::filling::{MIB, OOM, disk_bytes, each, existing, fill, fill_until_oom, noise, peak};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::eventually;

const VALUE_BYTES: usize = 20_000;

fn bounded(shards: u16) -> Server {
    Server::start(Options::shards(shards).with(&["--max-disk-bytes", &format!("{}MiB", 64 * shards)]))
}

#[test]
fn at_the_bound_only_commands_that_add_are_refused() {
    let server = bounded(2);
    let mut client = server.client();
    for line in ["RPUSH queue 1 2 3 4 5 6 7 8 9", "MSET a 1 b 2 c 3 d 4", "HSET hash f 1 g 2"] {
        assert_eq!(client.ask(line).error_text(), "");
    }
    let mut keys = 0;
    let most =
        peak(|| disk_bytes(&server.data_dir()), || keys = fill_until_oom(&mut client, "k", VALUE_BYTES));
    assert!(most <= 128 * MIB, "{most} bytes");
    assert!((keys * VALUE_BYTES) as u64 >= 128 * MIB * 57 / 100, "{keys} keys");
    // A little more, so that no compaction can free enough.
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 0"), Value::ok());
    fill(&mut client, "more", 0..50, VALUE_BYTES, &[]);
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 128MiB"), Value::ok());
    eventually("every core knows", || {
        (0..40).all(|key| client.ask(&format!("SET probe{key} 1")).error_text() == OOM)
    });

    for line in ["SET new 1", "MSET a 5 b 5 c 5 d 5", "RPUSH queue 0", "INCR a", "HSET hash h 3", "COPY a e"]
    {
        assert_eq!(client.ask(line).error_text(), OOM, "{line}");
    }
    let pipeline = client.must_all(&[args!["LPOP", "queue"], args!["LPUSH", "queue", "0"]]);
    assert_eq!((pipeline[0].said(), pipeline[1].error_text()), ("1".into(), OOM.into()));
    let block = client.must_all(&[args!["MULTI"], args!["DEL", "a"], args!["SET", "b", "5"], args!["EXEC"]]);
    assert!(block[2].error_text() == OOM && block[3].error_text().starts_with("EXECABORT"), "{block:?}");
    let falls_back = "return redis.pcall('set', KEYS[1], 1).err and redis.call('get', KEYS[1])";
    assert_eq!(client.must(&args!["EVAL", falls_back, "1", "b"]).said(), "2");
    let mut script = |text: &str| client.must(&args!["EVAL", text, "2", "queue", "hash"]).error_text();
    assert!(script("redis.call('hset', KEYS[2], 'h', 3)").starts_with(OOM));
    assert_eq!(script("#!lua\nredis.call('lpop', KEYS[1]) redis.call('hset', KEYS[2], 'h', 3)"), OOM);
    assert_eq!(script("redis.call('lpop', KEYS[1])"), "");
    assert_eq!(
        client.ask("MGET a b e new").items().iter().map(Value::said).collect::<Vec<_>>(),
        ["1", "2", "", ""]
    );
    for line in
        ["HDEL hash f", "EXPIRE a 1000", "RENAME b e", "DEL c d", "LMPOP 2 none queue LEFT", "SORT queue"]
    {
        assert_eq!(client.ask(line).error_text(), "", "{line}");
    }
    assert_eq!(client.ask("LLEN queue"), Value::Int(6));
    assert_eq!((existing(&mut client, "k", 0..keys), client.info("evicted_keys")), (keys, 0));

    each(&mut client, 0..keys / 4, |number| args!["DEL", format!("k{number}")]);
    eventually("deletions make room", || client.ask("SET new 1") == Value::ok());
    eventually("they are counted", || {
        client.info("used_data_bytes") < client.info("max_data_bytes") / 100 * 87
    });
    fill(&mut client, "again", 0..keys / 10, VALUE_BYTES, &[]);
}

#[test]
fn fast_writers_take_the_data_little_above_its_part() {
    let server =
        Server::start(Options::shards(2).memory_budget("2GiB").with(&["--max-disk-bytes", "128MiB"]));
    let write = |writer: usize| {
        let bytes = VALUE_BYTES << (2 * writer);
        let set = |number| args!["SET", format!("k{writer}-{number}"), noise(number + writer, bytes)];
        let replies = each(&mut server.client(), 0..(60 << 20) / bytes, set);
        assert!(replies.iter().all(|reply| *reply == Value::ok() || reply.error_text() == OOM));
        (replies.iter().filter(|reply| **reply == Value::ok()).count() * bytes) as u64
    };
    let mut stored = 0;
    let most = peak(
        || disk_bytes(&server.data_dir()),
        || {
            std::thread::scope(|scope| {
                let writers = [0, 1, 2, 3].map(|writer| scope.spawn(move || write(writer)));
                stored = writers.map(|writer| writer.join().unwrap()).iter().sum();
            })
        },
    );
    let limit = server.client().info("max_data_bytes");
    assert!(
        most <= 128 * MIB && stored <= limit + limit / 8,
        "{most} bytes on the disk, {stored} of {limit}"
    );
}

#[test]
fn a_consumer_script_runs_at_the_bound_but_cannot_fill_the_disk() {
    let mut server = bounded(1);
    let mut client = server.client();
    // The data must be just above its limit, and all in files. A first refusal says neither, since it is by an estimate.
    eventually("the files are measured", || client.info_text().contains("max_data_bytes"));
    let keys = client.info("max_data_bytes") as usize / VALUE_BYTES * 101 / 100;
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 0"), Value::ok());
    fill(&mut client, "k", 0..keys, VALUE_BYTES, &[]);
    server.end();
    server.restart();
    let mut client = server.client();
    eventually("it is full", || client.ask("SET new 1").error_text() == OOM);
    let scripts = ["redis.call('del', KEYS[1]) ", "#!lua flags=allow-oom\n"];
    let scripts = scripts.map(|start| format!("{start}return redis.call('set', KEYS[1], ARGV[1])"));
    let block = [args!["MULTI"], args!["EVAL", scripts[0], "1", "in_block", "1"], args!["EXEC"]];
    assert_eq!(client.must_all(&block)[2], Value::Array(vec![Value::ok()]));
    let mut run = |number: usize| {
        client.must(&args![
            "EVAL",
            scripts[number % 2],
            "1",
            format!("s{number}"),
            noise(number, VALUE_BYTES)
        ])
    };
    assert_eq!([run(0), run(1)], [Value::ok(), Value::ok()]);
    let refused = (2..1000).map(run).find(|reply| *reply != Value::ok());
    assert_eq!(refused.map(|reply| reply.error_text()), Some(OOM.into()));
}

#[test]
#[ignore = "slow: make test-long"]
fn deletions_go_on_while_other_writes_wait_for_room() {
    const KEYS: usize = 1600;
    let server = bounded(1);
    let (mut client, mut reader, mut writer) = (server.client(), server.client(), server.client());
    assert_eq!(client.ask("CONFIG SET busy-reply-threshold 100000"), Value::ok());
    fill(&mut client, "k", 0..KEYS, VALUE_BYTES, &[]);
    fill(&mut client, "other", 0..3, 1, &[]);
    // Its snapshot keeps the values in the files while they are overwritten.
    reader.send(&args!["EVAL_RO", "redis.call('get', KEYS[1]) while true do end", "1", "pin"]).unwrap();
    writer.set_timeout(std::time::Duration::from_secs(3));
    let set = |number: usize| args!["SET", format!("k{}", number % KEYS), noise(KEYS + number, VALUE_BYTES)];
    (0..4 * KEYS).find(|number| writer.call(&set(*number)).is_err()).expect("a write waits");
    client.set_timeout(std::time::Duration::from_secs(10));
    assert_eq!(client.ask("DEL other0"), Value::Int(1));
    assert_eq!(
        client.must_all(&[args!["MULTI"], args!["DEL", "other1", "other2"], args!["EXEC"]])[2].items(),
        [Value::Int(2)]
    );
    assert_eq!(client.ask("SCRIPT KILL"), Value::ok());
}

#[test]
#[ignore = "slow: make test-long"]
fn deleted_collections_and_overwritten_values_make_room() {
    let server = bounded(1);
    let mut client = server.client();
    let hash = |number: usize| {
        let fields = (0..200).flat_map(|field| args![field.to_string(), noise(200 * number + field, 200)]);
        args!["HSET", format!("h{number}")].into_iter().chain(fields).collect()
    };
    let most = peak(
        || disk_bytes(&server.data_dir()),
        || {
            assert!(each(&mut client, 0..700, hash).iter().all(|reply| *reply == Value::Int(200)));
            each(&mut client, 0..700, |number| args!["DEL", format!("h{number}")]);
            // More than twice the bound, of which less than half is ever live.
            for _ in 0..6 {
                fill(&mut client, "k", 0..1400, VALUE_BYTES, &[]);
            }
        },
    );
    assert!(most <= 64 * MIB * 105 / 100, "{most} bytes");
}

#[test]
fn rows_that_were_changed_in_part_still_count() {
    const KEYS: usize = 800;
    let server = bounded(2);
    let mut client = server.client();
    fill(&mut client, "k", 0..KEYS, VALUE_BYTES, &[]);
    for _ in 0..4 {
        each(&mut client, 0..KEYS, |number| args!["APPEND", format!("k{number}"), "more"]);
        client.begin_flush();
        std::thread::sleep(std::time::Duration::from_millis(1_500));
    }
    let used = client.info("used_data_bytes");
    assert!(used > (KEYS * VALUE_BYTES * 3 / 4) as u64, "{used}");
}

#[test]
fn a_bound_below_the_data_deletes_nothing() {
    const KEYS: usize = 6000;
    let mut server = Server::start(Options::shards(1));
    let mut client = server.client();
    fill(&mut client, "k", 0..KEYS, VALUE_BYTES, &[]);
    assert_eq!(client.ask("CONFIG SET max-disk-bytes 64MiB"), Value::ok());
    eventually("writes are refused", || client.ask("SET new 1").error_text() == OOM);
    server.kill9();
    server.options = server.options.clone().with(&["--max-disk-bytes", "64MiB"]);
    server.restart();
    let mut client = server.client();
    eventually("also after a start", || client.ask("SET new 1").error_text() == OOM);
    assert_eq!(existing(&mut client, "k", 0..KEYS), KEYS);
    let deleted = each(&mut client, 1000..KEYS, |number| args!["DEL", format!("k{number}")]);
    assert!(deleted.iter().all(|reply| *reply == Value::Int(1)));
    eventually("it shrinks", || disk_bytes(&server.data_dir()) <= 64 * MIB);
    assert_eq!(client.ask("SET new 1"), Value::ok());
    assert_eq!(client.ask("GET k999"), Value::bulk(noise(999, VALUE_BYTES)));
}

#[test]
fn a_bound_below_what_the_node_needs_is_refused() {
    let mut server = Server::prepare(Options::shards(2).with(&["--max-disk-bytes", "100MiB"]));
    let said = server.refused_restart();
    assert!(said.contains("max_disk_bytes") && said.contains("needs at least 128 MiB"), "{said}");
    server.options = Options::shards(2);
    server.restart();
    let said = server.client().ask("CONFIG SET max-disk-bytes 100MiB").error_text();
    assert!(said.contains("'max-disk-bytes'") && said.contains("needs at least 128 MiB"), "{said}");
    assert_eq!(server.client().info("max_disk_bytes"), 0);
}

#[test]
#[ignore = "slow: make test-long"]
fn without_a_bound_the_log_stays_in_proportion_to_the_data() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    fill(&mut client, "k", 0..100, 100, &[]);
    client.wait_for_first_flush();
    let nearly_empty = disk_bytes(&server.data_dir());
    assert!(nearly_empty <= 48 * MIB, "{nearly_empty} bytes");
    fill(&mut client, "k", 0..8000, 50_000, &[]);
    assert!(disk_bytes(&server.data_dir()) > 600 * MIB, "the log is kept while there is data");
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    eventually("the log goes with the data", || disk_bytes(&server.data_dir()) <= 112 * MIB);
    fill(&mut client, "k", 0..400, 50_000, &[]);
    let mut server = server;
    server.kill9();
    server.restart();
    assert_eq!(existing(&mut server.client(), "k", 0..1000), 400);
}
