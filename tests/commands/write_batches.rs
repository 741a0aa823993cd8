//! Commands that change one collection or string one after the other are logged together: those of a pipeline, and those of
//! several clients in one turn. Clients must not notice.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};

/// A Unix time in seconds that no test sees.
pub const ENDS: &str = "4102444800";

/// Commands on one key, with others in between that read it, replace it or fail.
fn command(random: &mut fastrand::Rng, key: &str) -> Vec<Vec<u8>> {
    let (number, other) = (random.u32(..400).to_string(), random.u32(..400).to_string());
    let long = "x".repeat(random.usize(..200));
    let (list, set, hash, sorted, stream) =
        (format!("l{key}"), format!("s{key}"), format!("h{key}"), format!("z{key}"), format!("x{key}"));
    let string = format!("t{key}");
    match random.u32(..260) {
        0..10 => args!["LPUSH", list, number, long],
        10..25 => args!["LPUSH", list, number],
        25..33 => args!["RPUSH", list, number, long, other],
        33..40 => args!["RPUSH", list, long],
        40..55 => args!["LPOP", list],
        55..60 => args!["RPOP", list],
        60..70 => args!["RPOP", list, "2"],
        70..85 => args!["SADD", set, number, other],
        85..90 => args!["SREM", set, number],
        90..110 => args!["HSET", hash, number, long, other, "v"],
        110..115 => args!["HDEL", hash, number, other],
        115..120 => args!["HINCRBY", hash, format!("n{number}"), "7"],
        120..145 => args!["ZADD", sorted, number, other],
        145..150 => args!["ZREM", sorted, number],
        150..153 => args!["ZPOPMIN", sorted, "3"],
        153..170 => args!["XADD", stream, "MAXLEN", "300", format!("{}-*", random.u32(1..4)), "f", number],
        170..174 => args!["XDEL", stream, format!("1-{number}")],
        174..177 => args!["LRANGE", list, "0", "5"],
        177..180 => args!["ZRANK", sorted, number],
        180..183 => args!["ZRANGE", sorted, "0", "4", "WITHSCORES"],
        183..186 => args!["LPUSH", set, number],
        186..189 => args!["EXPIRE", list, "10000"],
        189..192 => args!["PERSIST", list],
        192..194 => args!["RENAME", format!("l{other}"), list],
        194 => args!["DEL", list],
        195 => args!["DEL", set],
        196 => args!["DEL", sorted],
        197 => args!["HLEN", hash],
        198 => args!["XLEN", stream],
        200..212 => args!["SET", string, number],
        212..216 => args!["SET", string, long, "EXAT", ENDS],
        216..219 => args!["SET", string, long, "KEEPTTL", "GET"],
        219..222 => args!["SET", string, other, "NX"],
        222..230 => args!["INCRBY", string, number],
        230..236 => args!["APPEND", string, long],
        236..240 => args!["SETRANGE", string, number, other],
        // Longer than what a row holds.
        240..242 => args!["SETRANGE", string, "70000", other],
        242..245 => args!["GETSET", string, other],
        245..248 => args!["GETEX", string, "EXAT", ENDS],
        248..250 => args!["GETEX", string, "PERSIST"],
        250..253 => args!["SETBIT", string, number, "1"],
        253..255 => args!["GETDEL", string],
        255 => args!["EXPIREAT", string, ENDS],
        256 => args!["DEL", string],
        257 => args!["STRLEN", string],
        258 => args!["PFADD", string, number],
        _ => args!["LINSERT", list, "BEFORE", number, other],
    }
}

/// Mostly of commands on one key.
pub fn pipeline(random: &mut fastrand::Rng, key: &str) -> Vec<Vec<Vec<u8>>> {
    let (same, mut pipeline) = (random.f32(), Vec::<Vec<Vec<u8>>>::new());
    for _ in 0..random.usize(1..24) {
        let next = command(random, key);
        let like = |next: &Vec<Vec<u8>>| pipeline.last().is_none_or(|last| last[1] == next[1]);
        let tries = std::iter::repeat_with(|| command(random, key)).take(60).find(like);
        pipeline.push(if random.f32() < same { tries.unwrap_or(next) } else { next });
    }
    pipeline
}

/// All that the keys hold.
fn contents(client: &mut Client, keys: &[String]) -> Vec<Value> {
    let reads = keys.iter().flat_map(|key| {
        [
            args!["LRANGE", format!("l{key}"), "0", "-1"],
            args!["SORT_RO", format!("s{key}"), "ALPHA"],
            args!["SCARD", format!("s{key}")],
            [
                args!["HMGET", format!("h{key}")],
                (0..400).flat_map(|at| args![at.to_string(), format!("n{at}")]).collect(),
            ]
            .concat(),
            args!["HLEN", format!("h{key}")],
            args!["ZRANGE", format!("z{key}"), "0", "-1", "WITHSCORES"],
            args!["ZCOUNT", format!("z{key}"), "50", "250"],
            args!["XRANGE", format!("x{key}"), "-", "+"],
            args!["GET", format!("t{key}")],
            args!["EXPIRETIME", format!("t{key}")],
        ]
    });
    let mut all: Vec<_> = reads.map(|read| client.call(&read).expect("the server is there")).collect();
    all.push(client.call(&args!["DBSIZE"]).expect("the server is there"));
    all
}

#[test]
fn commands_of_pipelines_act_as_single_ones() {
    let mut random = fastrand::Rng::with_seed(29);
    let mut servers = [Server::start(Options::shards(2)), Server::start(Options::shards(1))];
    let mut clients = servers.each_ref().map(Server::client);
    let keys: Vec<String> = (0..3).map(|key| key.to_string()).collect();
    for _ in 0..800 {
        let key = random.choice(&keys).expect("there are some");
        let pipeline = pipeline(&mut random, key);
        let [together, single] = &mut clients;
        together.send_all(pipeline.iter().map(Vec::as_slice)).expect("the server is there");
        for command in &pipeline {
            let right = single.call(command).expect("the server is there");
            assert_eq!(together.read().expect("the server is there"), right, "{command:?}");
        }
    }
    let [together, single] = &mut clients;
    let right = contents(single, &keys);
    assert_eq!(contents(together, &keys), right);
    servers[0].kill9();
    servers[0].restart();
    assert_eq!(contents(&mut servers[0].client(), &keys), right, "from the log");
}

/// Long members make collections large at once, and put each item of a list into a chunk of its own.
#[test]
fn what_pipelines_have_made_is_the_same_after_flushes_and_on_a_redis_replica() {
    let Some(options) = Options::redis_8() else { return };
    let seed = std::env::var("HAYPILE_SEED").map_or(33, |seed| seed.parse().expect("a number"));
    let mut random = fastrand::Rng::with_seed(seed);
    let node = Server::start(Options::shards(1).with(&["--binlog-segment-bytes", "4MiB"]));
    let [redis, replica] = [(); 2].map(|()| Server::start(options.clone().with(&["--appendonly", "no"])));
    replica.client().must(&args!["REPLICAOF", "127.0.0.1", node.port().to_string()]);
    let (mut ours, mut theirs) = (node.client(), redis.client());
    let keys: Vec<String> = (0..12).map(|key| key.to_string()).collect();
    for round in 0..6 {
        assert_eq!(ours.ask(&format!("SET round {round}")), theirs.ask(&format!("SET round {round}")));
        assert_eq!(ours.ask("WAIT 1 60000"), Value::Int(1));
        for _ in 0..300 {
            let key = random.choice(&keys).expect("there are some");
            let mut pipeline = pipeline(&mut random, key);
            for command in &mut pipeline {
                let lengthens =
                    matches!(&command[0][..], b"LPUSH" | b"RPUSH" | b"LINSERT" | b"ZADD" | b"SADD");
                if lengthens && random.u32(..3) == 0 {
                    command.last_mut().expect("it has arguments").resize(random.usize(900..6_000), b'y');
                } else if command[0] == b"XADD" {
                    command[3] = random.u32(1..20).to_string().into();
                }
            }
            let (found, right) = (ours.must_all(&pipeline), theirs.must_all(&pipeline));
            for ((found, right), command) in found.iter().zip(&right).zip(&pipeline) {
                assert!(found == right, "{:.80}", command.join(&b' ').escape_ascii().to_string());
            }
        }
        ours.begin_flush();
        assert_eq!(ours.ask("DEL filler"), Value::Int(1));
        assert_eq!(ours.ask("WAIT 1 60000"), Value::Int(1));
        let right = contents(&mut theirs, &keys);
        assert!(contents(&mut ours, &keys) == right, "after flush {round}");
        assert!(contents(&mut replica.client(), &keys) == right, "at the replica, after flush {round}");
        // They are made anew, in slots that have been written.
        for key in &keys[round % 2 * 6..][..6] {
            let delete = format!("DEL l{key} s{key} h{key} z{key} x{key} t{key}");
            assert_eq!(ours.ask(&delete), theirs.ask(&delete));
        }
    }
}

/// Each client sends one command, and the server finds them all at once. Returns the replies.
fn in_one_turn(server: &Server, clients: &mut [Client], commands: &[Vec<Vec<u8>>]) -> Vec<Value> {
    server.signal("STOP");
    for (client, command) in clients.iter_mut().zip(commands) {
        client.send(command).expect("the kernel takes it");
    }
    server.signal("CONT");
    clients.iter_mut().map(|client| client.read().expect("the server is there")).collect()
}

fn connected(server: &Server, count: usize) -> Vec<Client> {
    let mut clients: Vec<_> = (0..count).map(|_| server.client()).collect();
    clients.iter_mut().for_each(|client| assert_eq!(client.ask("PING").said(), "PONG"));
    clients
}

#[test]
fn pushes_of_several_clients_share_a_record_and_all_are_read() {
    const BEFORE: usize = 1000;
    let mut server = Server::start(Options::shards(1));
    let (mut control, mut clients) = (server.client(), connected(&server, 21));
    let mut items: Vec<_> = (0..BEFORE).map(|at| at.to_string()).collect();
    control.must_all(&items.iter().map(|item| args!["RPUSH", "list", item]).collect::<Vec<_>>());
    let frames = control.info("frames");
    let mut commands: Vec<_> = (0..20).map(|at| args!["RPUSH", "list", format!("of {at}")]).collect();
    commands.insert(10, args!["LRANGE", "list", "0", "-1"]);
    let mut replies = in_one_turn(&server, &mut clients, &commands);
    assert!(control.info("frames") - frames <= 5, "{}", control.info_text());

    let read = replies.remove(10);
    items.resize(BEFORE + replies.len(), String::new());
    for (at, len) in replies.iter().enumerate() {
        items[len.int().expect("a length") as usize - 1] = format!("of {at}");
    }
    let right: Vec<_> = items.iter().map(Value::bulk).collect();
    assert!(read.items().len() >= BEFORE && right.starts_with(read.items()), "{read:?}");
    server.kill9();
    server.restart();
    assert_eq!(server.client().ask("LRANGE list 0 -1").items(), right, "from the log");
}

#[test]
fn who_wants_to_hear_only_of_others_writes_does_so_in_the_same_turn() {
    let server = Server::start(Options::shards(1));
    let mut clients = connected(&server, 2);
    clients[0].must_all(&(0..1000).map(|at| args!["SADD", "set", at.to_string()]).collect::<Vec<_>>());
    clients[1].ask("HELLO 3");
    assert_eq!(clients[1].ask("CLIENT TRACKING ON BCAST NOLOOP"), Value::ok());
    let commands = [args!["SADD", "set", "theirs"], args!["SADD", "set", "own"]];
    let first = in_one_turn(&server, &mut clients, &commands).remove(1);
    let both = [first, clients[1].read().expect("a reply, and what is out of date")];
    assert!(both.iter().any(|message| matches!(message, Value::Push(_))), "{both:?}");
}
