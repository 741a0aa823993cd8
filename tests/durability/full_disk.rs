//! A full disk: writes are refused and reads go on, nodes tell each other, and everything heals when there is room.

use haypile_tests::disks::SmallDisk;
use haypile_tests::harness::{Client, Options, Server, Value, haypile_binary};
use haypile_tests::nodes::{assert_same, eventually, info, info_text, is_up, pk, replicate};
use haypile_tests::{args, nodes};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const FILL_BYTES: usize = 20_000;

fn fill_value(at: usize) -> Vec<u8> {
    (0..FILL_BYTES).map(|byte| (byte * 31 + at * 17) as u8).collect()
}

fn set(client: &mut Client, at: usize) -> Value {
    client.must(&args!["SET", format!("fill:{at}"), fill_value(at)])
}

fn check_filled(client: &mut Client, count: usize) {
    for at in 0..count {
        let found = client.must(&args!["GET", format!("fill:{at}")]);
        assert!(found == Value::Bulk(fill_value(at)), "fill:{at} of {count} is lost");
    }
}

fn set_until_refused(client: &mut Client, count: &mut usize) {
    let refused = loop {
        assert!(*count < 10_000, "a small disk holds no 200 MB");
        match set(client, *count) {
            reply if reply == Value::ok() => *count += 1,
            reply => break reply.error_text().to_owned(),
        }
    };
    assert!(refused.starts_with("ERR no space left on the disk"), "{refused}");
}

/// Writes must get a clear error, reads must continue, and writes must work again when there is space.
fn disk_fills(budget: &'static str, shards: u16) {
    // Declared first, so that it is unmounted after the server has stopped.
    // What is made free holds all that may be in memory, and only in the log: it has to come into files first.
    let Some(disk) = SmallDisk::mount(64, 32) else { return };
    let options = Options::shards(shards).memory_budget(budget);
    let options = options.with(&["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "64MiB"]);
    let mut server = Server::start_on(&disk.data(), options);
    let mut client = server.client();
    let (mut count, large) = (0, vec![b'x'; 3 << 20]);
    let mut kept = b"small".to_vec();
    assert_eq!(client.must(&args!["SET", "large", &kept]), Value::ok());
    // A value that exceeds a turn's writes is refused too, and its key keeps its old value. Compactions may have made room
    // for it meanwhile.
    let refused = loop {
        set_until_refused(&mut client, &mut count);
        match client.must(&args!["SET", "large", &large]) {
            reply if reply == Value::ok() => kept.clone_from(&large),
            reply => break reply.error_text(),
        }
    };
    println!("{budget}, {shards} shards: {count} values fit");
    assert!(refused.starts_with("ERR no space left on the disk"), "{refused}");
    assert!(client.ask("GET large") == Value::Bulk(kept), "it has another value");
    // A flush that ends between the refusal and INFO makes room again.
    eventually("INFO says that it is full", || {
        set_until_refused(&mut client, &mut count);
        client.ask("INFO persistence").said().contains("aof_last_write_status:err")
    });
    check_filled(&mut client, count);
    assert!(server.alive());
    // It starts without a free byte too.
    server.kill9();
    disk.fill();
    server.restart();
    let mut client = server.client();
    check_filled(&mut client, count);
    set_until_refused(&mut client, &mut count);
    disk.make_room();
    // Each shard looks for room once a second, for its log and for its files separately. So one write that is taken says
    // nothing about the next.
    eventually("it heals", || {
        let taken = (count..count + 21).take_while(|at| set(&mut client, *at) == Value::ok()).count();
        count += taken;
        taken == 21
    });
    check_filled(&mut client, count);
    server.kill9();
    server.restart();
    check_filled(&mut server.client(), count);
}

#[test]
fn a_full_disk_refuses_writes_and_heals() {
    // With this budget, both memtables together are smaller than the room that is made.
    disk_fills("144MiB", 1);
}

/// As above, with memtables so small that RocksDB also runs out of space.
#[test]
fn a_full_disk_under_rocksdb_refuses_writes_and_heals() {
    disk_fills("64MiB", 2);
}

/// Commands that read, and what they must answer, whatever room there is.
fn check_reads(client: &mut Client) {
    assert_eq!(client.ask("SUNION set other").items().len(), 3);
    assert_eq!(client.ask("SORT list"), Value::Array(["1", "2", "3"].map(Value::bulk).to_vec()));
    assert_eq!(client.ask("KEYS [slo]*").items().len(), 3);
    let mut cursor = String::from("0");
    let mut seen = 0;
    loop {
        let page = client.ask(&format!("SCAN {cursor} COUNT 1000"));
        assert_eq!(page.items().len(), 2, "{page:?}");
        seen += page.items()[1].items().len();
        cursor = page.items()[0].said();
        if cursor == "0" {
            break;
        }
    }
    assert!(seen >= 2_003, "{seen} keys");
}

/// Another program takes the last byte. All that reads goes on, and what is deleted makes room.
#[test]
fn without_a_byte_left_reads_go_on_and_deletions_make_room() {
    let Some(disk) = SmallDisk::mount(256, 1) else { return };
    let options = Options::shards(2).memory_budget("64MiB");
    let options = options.with(&["--binlog-segment-bytes", "16MiB", "--binlog-retention-bytes", "16MiB"]);
    let server = Server::start_on(&disk.data(), options);
    let mut client = server.client();
    for line in ["SADD set a b", "SADD other b c", "RPUSH list 3 1 2"] {
        assert!(client.ask(line).int().is_some_and(|count| count > 1));
    }
    set_random(&mut client, 0..2_000, FILL_BYTES);
    // RocksDB writes out what it has begun: where that fails, it refuses reads over snapshots until it has recovered.
    std::thread::sleep(Duration::from_secs(1));
    disk.fill();
    let refused = (2_000..10_000).find_map(|at| {
        let reply = client.must(&args!["SET", format!("r{at}"), random_value(at, FILL_BYTES)]);
        (reply != Value::ok()).then(|| (at, reply.error_text()))
    });
    let (at, refused) = refused.expect("the disk is small");
    assert!(refused.starts_with("ERR no space left on the disk"), "{refused}");
    // Compactions may make a little room at any time, so the first ones may still pass.
    let mut done = 0;
    let refused = (at..at + 8_000).find_map(|at| {
        let set = args!["SET", format!("r{at}"), random_value(at, FILL_BYTES)];
        client.must_all(&[args!["MULTI"], args!["INCR", "done"], set]);
        match client.ask("EXEC") {
            Value::Array(_) => {
                done += 1;
                None
            }
            refused => Some(refused.error_text()),
        }
    });
    let refused = refused.expect("there is no more room");
    assert!(refused.starts_with("ERR no space left on the disk"), "{refused}");
    let counted = client
        .ask("GET done")
        .bytes()
        .map_or(0, |text| String::from_utf8_lossy(text).parse().expect("a number"));
    assert_eq!(counted, done, "nothing of a refused transaction is done");
    check_reads(&mut client);
    assert_eq!(client.ask("DEL r0"), Value::Int(1));
    assert_eq!(client.ask("DEL r1 r2 r3 r4 r5"), Value::Int(5));
    assert_eq!(client.ask("LPOP list"), Value::bulk("3"));
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    assert_eq!(client.ask("DBSIZE"), Value::Int(0));
    eventually("both shards have room again", || {
        let mut set = |at| client.must(&args!["SET", format!("new{at}"), random_value(at, FILL_BYTES)]);
        (0..10).all(|at| set(at) == Value::ok())
    });
}

/// `{low}` is on the first shard, and `{red}` on the second.
#[test]
fn scripts_and_transactions_that_only_remove_members_go_on() {
    let Some(disk) = SmallDisk::mount(256, 1) else { return };
    let server = Server::start_on(&disk.data(), Options::shards(2).with(&["--binlog-segment-bytes", "1MiB"]));
    let mut client = server.client();
    for key in ["{low}list", "{red}list"] {
        assert_eq!(client.ask(&format!("RPUSH {key} 1 2 3 4 5 6 7 8 9")), Value::Int(9));
    }
    let members = (0..5_000).flat_map(|at| args![at.to_string(), format!("member{at}")]);
    let add = Vec::from_iter(args!["ZADD", "{low}many"].into_iter().chain(members));
    assert_eq!(client.must(&add), Value::Int(5_000));
    disk.fill();
    for tag in ["{low}", "{red}"] {
        let mut set = |at| client.must(&args!["SET", format!("{tag}{at}"), random_value(at, FILL_BYTES)]);
        assert!((0..10_000).any(|at| set(at) != Value::ok()));
    }
    let eval = |script: &str, keys: &[&str]| {
        let keys = keys.iter().map(|key| key.as_bytes().to_vec());
        Vec::from_iter(args!["EVAL", script, keys.len().to_string()].into_iter().chain(keys))
    };
    let (one, both) = (["{low}list"], ["{red}list", "{low}list"]);
    let pop = "local last for _, key in ipairs(KEYS) do last = redis.call('lpop', key) end return last";
    assert_eq!(client.must(&eval(pop, &one)), Value::bulk("1"));
    assert_eq!(client.must(&eval(pop, &both)), Value::bulk("2"));
    // Too long for a turn.
    assert_eq!(client.must(&eval(&format!("for i = 1, 1e7 do end {pop}"), &one)), Value::bulk("3"));
    assert_eq!(
        client.ask("LMPOP 2 {low}list {red}list LEFT").items()[1],
        Value::Array(vec![Value::bulk("4")])
    );
    client.must_all(&[args!["MULTI"], eval(pop, &one), args!["LPOP", "{red}list"]]);
    assert_eq!(client.ask("EXEC"), Value::Array(["5", "2"].map(Value::bulk).to_vec()));
    assert_eq!(client.ask("ZREMRANGEBYSCORE {low}many 100 4099"), Value::Int(4_000));

    let is_refused = |reply: Value| reply.error_text().starts_with("ERR no space left on the disk");
    for keys in [&one[..], &both] {
        assert!(is_refused(client.must(&eval(&format!("redis.call('rpush', KEYS[1], 'x') {pop}"), keys))));
        client.must_all(&[args!["MULTI"], args!["RPUSH", keys[0], "x"], eval(pop, &one)]);
        assert!(is_refused(client.ask("EXEC")));
    }
    assert_eq!(
        [one[0], both[0]].map(|key| client.ask(&format!("LLEN {key}"))),
        [Value::Int(4), Value::Int(7)]
    );
}

/// There each overwrite needs room, also in the log's own files.
#[test]
fn a_full_disk_that_copies_on_write_ends_nothing() {
    // It writes nothing in place.
    let Some(disk) = SmallDisk::mount_file("mkfs.btrfs", 256, 16) else { return };
    let options = Options::shards(1).memory_budget("64MiB");
    let options = options.with(&["--binlog-segment-bytes", "8MiB", "--binlog-retention-bytes", "8MiB"]);
    let mut server = Server::start_on(&disk.data(), options);
    let mut client = server.client();
    let mut count = 0;
    while count < 100 {
        assert_eq!(set(&mut client, count), Value::ok());
        count += 1;
    }
    disk.fill();
    set_until_refused(&mut client, &mut count);
    check_filled(&mut client, count);
    assert!(server.alive());
    disk.make_room();
    eventually("it heals", || set(&mut client, count) == Value::ok());
    server.kill9();
    server.restart();
    check_filled(&mut server.client(), count + 1);
}

const SMALL_LOG: [&str; 4] = ["--binlog-segment-bytes", "1MiB", "--binlog-retention-bytes", "1MiB"];

/// A value that cannot be compressed.
fn random_value(at: usize, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    fastrand::Rng::with_seed(at as u64).fill(&mut value);
    value
}

fn set_random(client: &mut Client, keys: std::ops::Range<usize>, bytes: usize) {
    keys.for_each(|at| {
        assert_eq!(client.must(&args!["SET", format!("r{at}"), random_value(at, bytes)]), Value::ok())
    });
}

/// A copy that runs out of disk space begins again until there is enough; meanwhile the replica serves its old
/// data, and both nodes say what is wrong.
#[test]
fn a_replica_without_room_for_its_copy_goes_on_when_there_is_room() {
    let Some(disk) = SmallDisk::mount(112, 80) else { return };
    let primary = Server::start(Options::shards(1));
    let mut replica = Server::start_on(&disk.data(), Options::shards(1).with(&SMALL_LOG));
    set_random(&mut primary.client(), 0..2_000, FILL_BYTES);
    // The replica has its own writes in every slot, too many for a rewind by key, so all slots are copied.
    let mut client = replica.client();
    (0..4_000).for_each(|n| drop(client.must(&args!["SET", format!("own:{n}"), "v"])));
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    assert_eq!(client.ask("SET kept v"), Value::ok());
    replicate(&replica, &primary);
    eventually("the replica says why", || {
        info(&replica, "master_link_status") == "down"
            && info_text(&replica).contains("master_link_last_error:")
            && info(&replica, "master_link_last_error").to_lowercase().contains("no space left on")
    });
    eventually("the primary says why", || info_text(&primary).to_lowercase().contains("no space left on"));
    assert_eq!(client.ask("PING"), Value::Simple(b"PONG".to_vec()), "it serves");
    disk.make_room();
    assert_same(&replica, &primary);
    replica.kill9();
    replica.restart();
    assert!(nodes::contents(&replica) == nodes::contents(&primary), "it has everything on disk");
}

#[test]
fn a_replica_whose_disk_fills_is_no_healthy_one_and_goes_on_when_there_is_room() {
    replica_disk_fills(FILL_BYTES);
}

/// As above, with records that take several turns, so that one is half applied when the disk is full.
#[test]
fn a_replica_whose_disk_fills_with_large_values_goes_on_when_there_is_room() {
    replica_disk_fills(600_000);
}

/// `value_bytes`: of the values that fill it.
fn replica_disk_fills(value_bytes: usize) {
    let Some(disk) = SmallDisk::mount(96, 48) else { return };
    let primary = Server::start(Options::shards(2));
    let replica = Server::start_on(&disk.data(), Options::shards(1).with(&SMALL_LOG));
    replicate(&replica, &primary);
    eventually("it follows", || is_up(&replica));
    let mut client = primary.client();
    set_random(&mut client, 0..40_000_000 / value_bytes, value_bytes);
    let is_told = || {
        let (there, here) = (info_text(&replica), info_text(&primary));
        there.contains("master_link_status:down")
            && there.contains("master_link_last_error:no space left on the disk")
            && here.contains("state=blocked")
            && here.contains("slave0_last_error:no space left on the disk")
    };
    eventually("both say it", is_told);
    assert_eq!(client.ask("WAIT 1 200"), Value::Int(0), "it acknowledges nothing that it has not");
    // Nobody waits for the disk: it can be read, be promoted, and follow again.
    let mut promoted = replica.client();
    for at in 0..40_000_000 / value_bytes {
        assert!(promoted.ask(&format!("EXISTS r{at}")).int().is_some(), "r{at}");
    }
    assert_eq!(promoted.ask("REPLICAOF NO ONE"), Value::ok());
    assert_eq!(info(&replica, "role"), "master");
    assert_eq!(promoted.must(&args!["GET", "r0"]), Value::Bulk(random_value(0, value_bytes)));
    replicate(&replica, &primary);
    eventually("both say it again", is_told);
    disk.make_room();
    assert_same(&replica, &primary);
    eventually("the primary is told", || info(&primary, "slave0").contains("state=online"));
    assert!(!info_text(&replica).contains("no space left"));
}

#[test]
fn slots_do_not_move_to_a_full_disk() {
    let Some(disk) = SmallDisk::mount(160, 128) else { return };
    let sharded = || Options::shards(1).with(&["--instance-mode", "sharding"]);
    let source = Server::start(sharded().with(&["--repl-timeout", "3"]));
    let target = Server::start_on(&disk.data(), sharded().with(&SMALL_LOG));
    let mut client = source.client();
    assert_eq!(client.ask("PKCLUSTER ADDSLOTS 0-1023").said(), "OK");
    set_random(&mut client, 0..2_000, FILL_BYTES);
    let order = format!("MIGRATESLOT 0-1023 127.0.0.1 {}", target.port());
    let began = Instant::now();
    let answer = nodes::pk(source.address(), &order);
    println!("{answer} after {:?}", began.elapsed());
    assert!(
        answer.starts_with("ERR slots not moved: 127.0.0.1:")
            && answer.to_lowercase().contains("no space left"),
        "{answer}"
    );
    assert!(!answer.contains("could not be told"), "{answer}");
    assert!(began.elapsed() < Duration::from_secs(40));
    set_random(&mut client, 2_000..2_010, FILL_BYTES);
    for at in 0..2_010 {
        assert_eq!(client.must(&args!["GET", format!("r{at}")]), Value::Bulk(random_value(at, FILL_BYTES)));
    }
    disk.make_room();
    assert_eq!(nodes::pk(source.address(), &order), "OK");
    assert_eq!(target.client().must(&args!["GET", "r2009"]), Value::Bulk(random_value(2_009, FILL_BYTES)));
}

#[test]
fn a_move_between_shards_that_fills_the_disk_can_be_cancelled_or_ends_by_itself() {
    let Some(disk) = SmallDisk::mount(256, 1) else { return };
    let mut server = Server::start_on(&disk.data(), Options::shards(2).with(&SMALL_LOG));
    set_random(&mut server.client(), 0..2_000, FILL_BYTES);
    server.terminate();
    server.restart();
    disk.fill();
    let (address, mut client) = (server.address(), server.client());
    let moving = std::thread::spawn(move || pk(address, "MOVESLOT 0-511 1"));
    eventually("the copy waits for room", || client.ask("SET k v") != Value::ok());
    eventually("it is under way", || pk(address, "MIGRATECANCEL") == "OK");
    assert_eq!(moving.join().unwrap(), "ERR slots not moved: it was cancelled");
    assert_eq!(pk(address, "MOVESLOT 0-511 1"), "ERR slots not moved: no space left on the disk");
    disk.make_room();
    eventually("there is room", || client.ask("SET k v") == Value::ok());
    assert_eq!(pk(address, "MOVESLOT 0-511 1"), "OK");
    for at in 0..2_000 {
        assert_eq!(client.must(&args!["GET", format!("r{at}")]), Value::Bulk(random_value(at, FILL_BYTES)));
    }
    assert_eq!(client.ask("DBSIZE"), Value::Int(2_001));
}

#[test]
fn slots_move_away_from_a_full_node_that_follows_others() {
    let Some(disk) = SmallDisk::mount(160, 1) else { return };
    let sharded = || Options::shards(1).with(&["--instance-mode", "sharding"]);
    let (full, other) =
        (Server::start_on(&disk.data(), sharded().with(&SMALL_LOG)), Server::start(sharded()));
    assert_eq!(pk(full.address(), "ADDSLOTS 0-1023"), "OK");
    assert_eq!(pk(other.address(), "ADDSLOTS 512-1023"), "OK");
    assert_eq!(pk(full.address(), &format!("SLOTSSLAVEOF 127.0.0.1 {} 512-1023", other.port())), "OK");
    // In slots 469 and 660.
    let (own, followed) = ("filler", "theirs");
    assert_eq!(full.client().must(&args!["SET", own, "v"]), Value::ok());
    eventually("it follows", || info_text(&other).contains("state=online"));
    disk.fill();
    let mut client = other.client();
    eventually("what it is sent waits", || {
        assert_eq!(client.must(&args!["SET", followed, fill_value(0)]), Value::ok());
        client.info_text().contains("state=blocked")
    });
    assert_eq!(client.must(&args!["SET", followed, fill_value(1)]), Value::ok());
    assert_eq!(pk(full.address(), &format!("MIGRATESLOT 0-511 127.0.0.1 {}", other.port())), "OK");
    assert_eq!(client.must(&args!["GET", own]), Value::bulk("v"));
}

/// The first thing that an operator wants of a full node.
#[test]
fn slots_move_away_from_a_disk_without_a_block_left() {
    let disks = [SmallDisk::mount(160, 1), SmallDisk::mount_file("mkfs.ext4", 160, 1)];
    for disk in disks.into_iter().flatten() {
        let sharded = || Options::shards(1).with(&["--instance-mode", "sharding"]);
        let users = disk.dir.path().join("users.acl");
        fs::write(&users, "").expect("it is ours");
        let options = sharded().with(&SMALL_LOG).with(&["--aclfile", &users.to_string_lossy()]);
        let (source, target) = (Server::start_on(&disk.data(), options), Server::start(sharded()));
        let mut client = source.client();
        assert_eq!(client.ask("PKCLUSTER ADDSLOTS 0-1023").said(), "OK");
        set_random(&mut client, 0..1_000, FILL_BYTES);
        // What has begun to write files makes room when it is done.
        std::thread::sleep(Duration::from_secs(1));
        disk.fill();
        assert_eq!(client.ask("ACL SETUSER ann on"), Value::ok());
        assert_eq!(client.ask("ACL SAVE"), Value::ok());
        let saved = fs::read_to_string(&users).expect("it is there");
        assert!(saved.contains("user ann on"), "{saved}");
        let order = format!("MIGRATESLOT 0-1023 127.0.0.1 {}", target.port());
        assert_eq!(pk(source.address(), &order), "OK");
        let mut there = target.client();
        for at in 0..1_000 {
            assert_eq!(
                there.must(&args!["GET", format!("r{at}")]),
                Value::Bulk(random_value(at, FILL_BYTES))
            );
        }
    }
}

/// The copies answer their primary, so no other one is chosen.
#[test]
fn a_write_that_most_copies_have_no_room_for_ends() {
    let Some(disks) = [0; 2].map(|_| SmallDisk::mount(96, 1)).into_iter().collect::<Option<Vec<_>>>() else {
        return;
    };
    let place = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", place.path().display());
    let options = || {
        Options::shards(1).with(&["--cluster", &url, "--cluster-consistency", "majority"]).with(&SMALL_LOG)
    };
    let mut nodes = vec![Server::start(options())];
    nodes.extend(disks.iter().map(|disk| Server::start_on(&disk.data(), options())));
    nodes::take_writes(&nodes);
    let is_own = |key: &String| {
        let slot = crc32fast::hash(key.as_bytes()) % 1024;
        pk(nodes[0].address(), &format!("INFO slot {slot}")).contains("Role: Master")
    };
    let mut own = (0..).map(|n| format!("own{n}")).filter(is_own);
    let [key, other] = [(); 2].map(|()| own.next().expect("it is the primary of a third"));
    let write = |key: &String, bytes: usize| {
        let mut client = nodes[0].client();
        client.set_timeout(Duration::from_secs(30));
        client.call(&args!["SET", key, random_value(0, bytes)])
    };
    assert!(write(&other, 9).is_ok_and(|said| said == Value::ok()));
    disks.iter().for_each(SmallDisk::fill);
    // The logs may have room for some. The first for which there is none may have been done, so its client is disconnected.
    eventually("writes are refused", || {
        write(&key, 100_000).is_ok_and(|said| said.error_text().starts_with("CLUSTERDOWN"))
    });
    assert_eq!(nodes[0].client().must(&args!["GET", other]), Value::Bulk(random_value(0, 9)), "it is read");
    disks.iter().for_each(SmallDisk::make_room);
    eventually("writes are taken again", || write(&key, 9).is_ok_and(|said| said == Value::ok()));
}

/// Ends the freeze when it is dropped: else nobody could unmount the disk.
struct Frozen<'d>(&'d Path);

impl Frozen<'_> {
    fn new(dir: &Path) -> Frozen<'_> {
        assert!(Command::new("fsfreeze").arg("-f").arg(dir).status().expect("util-linux").success());
        Frozen(dir)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let done = Command::new("fsfreeze").arg("-u").arg(self.0).status();
        assert!(std::thread::panicking() || done.is_ok_and(|status| status.success()));
    }
}

/// It would go on telling the others that it is there, while its clients wait for ever.
#[test]
#[ignore = "takes a minute: make test-long"]
fn a_node_of_a_cluster_whose_disk_hangs_is_replaced() {
    let Some(disk) = SmallDisk::mount_file("mkfs.ext4", 400, 1) else { return };
    let place = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", place.path().display());
    let options = || Options::shards(1).with(&["--cluster", &url]);
    let nodes =
        [Server::start_on(&disk.data(), options()), Server::start(options()), Server::start(options())];
    nodes::take_writes(&nodes);
    let write = |at: usize| {
        let mut client = nodes[1].client();
        client.set_timeout(Duration::from_secs(90));
        (0..40).all(|key| {
            let said = client.call(&args!["SET", format!("try{key}"), at.to_string()]);
            said.is_ok_and(|said| said == Value::ok())
        })
    };
    let frozen = Frozen::new(disk.dir.path());
    eventually("others serve its slots", || write(1));
    drop(frozen);
    eventually("it serves all keys again", || nodes[0].client().ask("GET try7") == Value::bulk("1"));
    assert!(write(2));
}

/// The whole backups below a directory.
fn backups(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|path| path.join("backup.toml").exists()).collect()
}

fn haypile(words: &[&Path]) -> String {
    let output = Command::new(haypile_binary()).args(words).output().expect("the program can be run");
    let said =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
    assert!(output.status.success(), "{words:?}: {said}");
    said
}

/// The disk of the backups is another one than that of the data.
#[test]
fn a_backup_for_which_there_is_no_room_says_so_and_leaves_nothing() {
    let Some(disk) = SmallDisk::mount(80, 64) else { return };
    let dumps = disk.data();
    let server = Server::start(Options::shards(2).with(&["--dump-path", &dumps.to_string_lossy()]));
    let mut client = server.client();
    // The values would fit if a late first flush had compressed them. These keys are on both shards.
    (0..30).for_each(|at| assert_eq!(set(&mut client, at), Value::ok()));
    client.wait_for_first_flush();
    (30..1_000).for_each(|at| assert_eq!(set(&mut client, at), Value::ok()));
    let said = client.ask("SAVE").error_text();
    assert!(said.to_lowercase().contains("no space left"), "{said}");
    assert_eq!(fs::read_dir(&dumps).expect("it is there").count(), 0);
    assert_eq!(set(&mut client, 1_000), Value::ok());
    disk.make_room();
    assert_eq!(client.ask("SAVE"), Value::ok());
    let [backup] = &backups(&dumps)[..] else { panic!("there is one") };
    haypile(&["backup".as_ref(), "verify".as_ref(), backup]);
    let dir = TempDir::with_prefix("haypile-restored-").expect("the temporary directory is writable");
    let data = dir.path().join("data");
    haypile(&["restore".as_ref(), backup, &data]);
    let restored = Server::start_on(&data, Options::shards(2));
    check_filled(&mut restored.client(), 1_001);
}

#[test]
fn a_backup_on_a_full_disk_of_data_harms_nothing() {
    let Some(disk) = SmallDisk::mount(96, 16) else { return };
    let options = Options::shards(1).memory_budget("64MiB");
    let server = Server::start_on(&disk.data(), options.with(&SMALL_LOG));
    let mut client = server.client();
    (0..500).for_each(|at| assert_eq!(set(&mut client, at), Value::ok()));
    let verified_backup = || {
        let [backup] = &backups(&disk.data().join("dump"))[..] else { panic!("there is one") };
        haypile(&["backup".as_ref(), "verify".as_ref(), backup]);
        backup.clone()
    };
    // A flush that ends meanwhile lets the log delete segments, and then the backup fits.
    eventually("there is no room for the end of the log", || {
        disk.fill();
        let said = client.ask("SAVE");
        if said == Value::ok() {
            fs::remove_dir_all(verified_backup()).expect("it is ours");
        }
        said.error_text().to_lowercase().contains("no space left")
    });
    check_filled(&mut client, 500);
    disk.make_room();
    eventually("it takes writes", || set(&mut server.client(), 500) == Value::ok());
    eventually("it makes a backup", || server.client().ask("SAVE") == Value::ok());
    verified_backup();
    check_filled(&mut client, 501);
}

/// The registry's log has room of its own, however much is written to it.
#[test]
fn a_registry_on_a_full_disk_goes_on_and_leaves_the_room_to_others() {
    let disks = [SmallDisk::mount(96, 1), SmallDisk::mount_file("mkfs.ext4", 96, 1)];
    for disk in disks.into_iter().flatten() {
        let users = disk.dir.path().join("users.acl");
        fs::write(&users, "").expect("it is ours");
        let mut node = Server::prepare(Options::shards(1).with(&SMALL_LOG));
        std::os::unix::fs::symlink(disk.data(), node.data_dir()).expect("it is ours");
        let url = format!("haypile://{}/shop", node.address());
        let options = ["--cluster", &url, "--cluster-copies", "1", "--aclfile", &users.to_string_lossy()];
        node.options = node.options.clone().with(&options);
        node.restart();
        nodes::take_writes(std::slice::from_ref(&node));
        let ask = |node: &Server, ask: serde_json::Value| {
            let question = serde_json::json!({"cluster": "shop", "ask": ask}).to_string();
            node.client().must(&args!["HAYPILE-REGISTRY", question]).said()
        };
        let value = |at: usize| format!("{at:05}").repeat(10_000);
        disk.fill();
        // Three times as much as the room.
        for at in 0..60 {
            let swap = serde_json::json!({"unchanged": [], "entries": [["note", value(at)]], "lease": null});
            // On a busy disk the registry says so for a moment.
            eventually("the registry takes it", || {
                ask(&node, serde_json::json!({"Change": {"Swap": swap}})) == r#"{"Done":true}"#
            });
            disk.fill();
        }
        let room = fs::metadata(disk.data().join("room")).expect("it is there").len();
        assert!(room > 900 << 10, "{room} bytes are left");
        let mut client = node.client();
        assert_eq!(client.ask("ACL SETUSER ann on"), Value::ok());
        assert_eq!(client.ask("ACL SAVE"), Value::ok());
        node.kill9();
        node.restart();
        eventually("the registry has it all", || ask(&node, "Read".into()).contains(&value(59)));
        eventually("reads go on", || node.client().ask("GET try0") == Value::bulk("0"));
    }
}
