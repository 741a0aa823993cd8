//! Each fast path must be invisible. A server that has it and one that is started without it (`HAYPILE_WITHOUT`) get the
//! same random pipelines, and must give the same replies and hold the same data, also after a crash and a clean restart.
//! Each test also shows that the switch had an effect.

use crate::instructions::{Commands, costs};
use crate::{cold_reads, name_tables, write_batches};
use fastrand::Rng;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server};
use haypile_tests::nodes::{contents, eventually};

type Command = Vec<Vec<u8>>;

/// A server with a fast path, and one without it.
struct Pair {
    servers: [Server; 2],
    clients: [Client; 2],
}

impl Pair {
    fn start(fast_path: &str, options: Options) -> Pair {
        let servers = [options.clone(), options.without(fast_path)].map(Server::start);
        Pair { clients: servers.each_ref().map(Server::client), servers }
    }

    fn compare(&mut self, commands: &[Command]) {
        name_tables::compare(&mut self.clients, commands);
    }

    fn restart(&mut self, stop: fn(&mut Server)) {
        for server in &mut self.servers {
            stop(server);
            server.restart();
        }
        self.clients = self.servers.each_ref().map(Server::client);
    }

    fn assert_same_data(&mut self) {
        let expected = contents(&self.servers[1]);
        assert!(!expected.is_empty());
        let assert_as_expected = |server: &Server, when: &str| {
            let found = contents(server);
            let differs = expected.keys().chain(found.keys()).find(|key| found.get(key) != expected.get(key));
            assert_eq!(differs.map(|(_, name)| name.escape_ascii().to_string()), None, "{when}");
        };
        assert_as_expected(&self.servers[0], "before a restart");
        self.restart(Server::kill9);
        self.servers.iter().for_each(|server| assert_as_expected(server, "after a crash"));
        self.restart(Server::terminate);
        self.servers.iter().for_each(|server| assert_as_expected(server, "after a clean restart"));
    }
}

/// For the fast paths that change nothing but the work of a core.
fn assert_saves_instructions(fast_path: &str, commands: Commands) {
    let [with, without] = [Options::shards(1), Options::shards(1).without(fast_path)]
        .map(|options| costs(options, &[commands])[0]);
    assert!(with * 102 < without * 100, "{with} instructions with {fast_path}, {without} without");
}

/// Commands of all types, mostly on one key. Expiry times are absolute, since the servers get them at different moments.
fn pipeline(random: &mut Rng, key: &str) -> Vec<Command> {
    let absolute = |command: Command| match &command[0][..] {
        b"EXPIRE" => args!["EXPIREAT", command[1], write_batches::ENDS],
        _ => command,
    };
    write_batches::pipeline(random, key).into_iter().map(absolute).collect()
}

fn log_records(client: &mut Client) -> u64 {
    let text = client.info_text();
    let fields = text.split([',', '\r']).filter_map(|field| field.strip_prefix("written_lsn="));
    fields.map(|lsn| lsn.parse::<u64>().expect("a number")).sum()
}

#[test]
fn write_batches_change_no_result() {
    let (mut pair, mut random) =
        (Pair::start("write-batch", Options::shards(2).without("time-slices")), Rng::with_seed(41));
    for _ in 0..1_000 {
        let key = random.u32(..3).to_string();
        pair.compare(&pipeline(&mut random, &key));
    }
    let [with, without] = pair.clients.each_mut().map(log_records);
    assert!(with + 500 < without, "{with} records with write batches, {without} without");
    pair.assert_same_data();
}

/// A run of pushes or pops at one end of a list, often across chunks, and then a command that sees or disturbs that end.
fn at_one_end(random: &mut Rng) -> Vec<Command> {
    let list = format!("list:{}", random.u32(..2));
    let name = ["LPUSH", "RPUSH", "LPUSH", "RPUSH", "LPOP", "RPOP", "LPOP"][random.usize(..7)];
    let longest = [4, 60, 700][random.usize(..3)];
    let mut commands = Vec::new();
    for _ in 0..random.usize(1..80) {
        let item = random.u32(..).to_string() + &"x".repeat(random.usize(..longest));
        commands.push(if name.ends_with("POP") { args![name, list] } else { args![name, list, item] });
    }
    commands.extend(match random.u32(..12) {
        0 => Some(args!["LRANGE", list, "0", "9"]),
        1 => Some(args!["LRANGE", list, "-10", "-1"]),
        2 => Some(args!["LSET", list, "0", "replaced"]),
        3 => Some(args!["RPOP", list, "3"]),
        4 => Some(args!["LTRIM", list, "2", "-3"]),
        5 => Some(args!["LMOVE", list, list, "LEFT", "RIGHT"]),
        _ => None,
    });
    commands
}

#[test]
fn pushes_and_pops_at_list_ends_change_no_result() {
    let (mut pair, mut random) = (Pair::start("list-ends", Options::shards(1)), Rng::with_seed(42));
    for _ in 0..200 {
        pair.compare(&(0..4).flat_map(|_| at_one_end(&mut random)).collect::<Vec<_>>());
    }
    pair.assert_same_data();
    assert_saves_instructions("list-ends", |_| args!["LPUSH", "list", "xxx"]);
}

/// Commands after which those of the same pipeline must no longer, or may again, skip the checks of the dispatcher.
fn change_of_session(random: &mut Rng) -> Command {
    match random.u32(..16) {
        0..2 => args!["SELECT", random.u32(..3).to_string()],
        2 => args!["MULTI"],
        3..6 => args!["EXEC"],
        6 => args!["AUTH", "reader", "secret"],
        7..10 => args!["AUTH", "default", "any"],
        10 => args!["GET"],
        11 => args!["NOSUCH", "t0"],
        12 => args!["MGET", "t0", "t1", "t2"],
        _ => args!["get", "t1"],
    }
}

#[test]
fn the_short_way_of_plain_commands_changes_no_result() {
    let (mut pair, mut random) = (Pair::start("plain-commands", Options::shards(2)), Rng::with_seed(43));
    pair.compare(&[args!["ACL", "SETUSER", "reader", "on", ">secret", "~t*", "+@read", "+@transaction"]]);
    for _ in 0..1_000 {
        let key = random.u32(..5).to_string();
        let mut pipeline = pipeline(&mut random, &key);
        pipeline.insert(random.usize(..pipeline.len()), change_of_session(&mut random));
        pair.compare(&pipeline);
    }
    pair.assert_same_data();
    assert_saves_instructions("plain-commands", |_| args!["GET", "key"]);
}

#[test]
fn name_tables_change_no_result() {
    let options = Options::shards(1).memory_budget("128MiB").with(&["--binlog-segment-bytes", "4MiB"]);
    let (mut pair, mut random) = (Pair::start("name-tables", options), Rng::with_seed(44));
    for (round, changes) in [20_000, 2_000, 50, 50, 5_000].into_iter().enumerate() {
        pair.compare(&(0..changes).map(|_| name_tables::change(&mut random)).collect::<Vec<_>>());
        pair.clients.iter_mut().for_each(Client::begin_flush);
        pair.compare(&name_tables::reads());
        if round == 3 {
            // The last two memtables have hardly anything, so the difference is that of the tables.
            let [with, without] = pair.clients.each_mut().map(|client| client.info("memtable_bytes"));
            assert!(with > without + 50_000, "{with} bytes with name tables, {without} without");
        }
    }
    pair.assert_same_data();
}

/// Sorted sets that are too large for pages are read from files, changed, and read again.
fn compare_sorted_sets(fast_path: &str, members: u32) {
    let options = Options::shards(1).with(&["--direct-reads", "yes"]);
    let (mut pair, mut random) = (Pair::start(fast_path, options), Rng::with_seed(46));
    let keys = ["a", "b", "c"];
    for key in keys {
        let scored = (0..members).flat_map(|at| args![random.u32(..1_000).to_string(), format!("name:{at}")]);
        pair.compare(&[args!["ZADD", key].into_iter().chain(scored).collect()]);
    }
    pair.restart(Server::terminate);
    pair.compare(&keys.map(|key| args!["ZRANGEBYSCORE", key, "0", "9"]));
    eventually("only one server has cached what was read", || {
        let [with, without] = pair.clients.each_mut().map(|client| client.info("hot_cache_bytes"));
        with > without + 10_000
    });
    for _ in 0..2_000 {
        let (key, name) = (keys[random.usize(..keys.len())], format!("name:{}", random.u32(..members)));
        let score = random.u32(..1_000).to_string();
        pair.compare(&[match random.u32(..6) {
            0 => args!["ZADD", key, score, name],
            1 => args!["ZREM", key, name],
            2 => args!["ZPOPMIN", key],
            3 => args!["ZRANK", key, name],
            4 => args!["ZREVRANGEBYSCORE", key, score, "-inf", "LIMIT", "0", "20"],
            _ => args!["ZRANGEBYSCORE", key, score, "+inf", "WITHSCORES", "LIMIT", "0", "20"],
        }]);
    }
    pair.assert_same_data();
}

#[test]
fn the_range_cache_changes_no_result() {
    compare_sorted_sets("range-cache", 5_000);
}

#[test]
fn the_sorted_set_cache_changes_no_result() {
    compare_sorted_sets("sorted-set-cache", 2_000);
}

/// Strings and fields of many sizes. Every other one can be compressed.
fn write_to_disk(random: &mut Rng, at: u32) -> Command {
    let most = if at % 4 < 2 { u8::MAX } else { 3 };
    let len = [10, 300, 1_000, 9_000][random.usize(..4)];
    let value: Vec<u8> = std::iter::repeat_with(|| random.u8(..=most)).take(len).collect();
    match at % 2 {
        0 => args!["SET", format!("{{key}}:{at}"), value],
        _ => args!["HSET", format!("hash:{}", at % 14), at.to_string(), value],
    }
}

fn read_from_disk(at: u32) -> Command {
    match at % 2 {
        0 => args!["GET", format!("{{key}}:{at}")],
        _ => args!["HGET", format!("hash:{}", at % 14), at.to_string()],
    }
}

/// A restart empties the caches, so that each first read of a key goes to the files.
#[test]
fn direct_reads_change_no_result() {
    const KEYS: u32 = 4_000;
    let options = Options::shards(1).memory_budget("128MiB").with(&["--direct-reads", "yes"]);
    let (mut pair, mut random) = (Pair::start("direct-reads", options), Rng::with_seed(45));
    // Later files replace and delete some of what earlier ones have.
    for step in [1, 3, 7] {
        pair.compare(&(0..KEYS).step_by(step).map(|at| write_to_disk(&mut random, at)).collect::<Vec<_>>());
        pair.compare(
            &(0..100).map(|_| args!["DEL", format!("{{key}}:{}", random.u32(..KEYS))]).collect::<Vec<_>>(),
        );
        pair.restart(Server::terminate);
    }
    let mut reads: Vec<_> = (0..KEYS + 200).map(read_from_disk).collect();
    random.shuffle(&mut reads);
    // The files were written a moment ago. Only direct reads pass by the kernel's cache once it has them.
    pair.servers.iter().flat_map(cold_reads::sorted_files).for_each(|file| drop(std::fs::read(file)));
    let before = pair.servers.each_ref().map(cold_reads::disk_bytes);
    pair.compare(&reads);
    let [with, without] = [0, 1].map(|at| cold_reads::disk_bytes(&pair.servers[at]) - before[at]);
    // Some file systems do not count what is read.
    if cold_reads::has_ring_and_disk(&pair.servers[0]) && with + without > 0 {
        assert!(with > without + u64::from(KEYS) * 1024, "{with} bytes with direct reads, {without} without");
    }
    pair.assert_same_data();
}
