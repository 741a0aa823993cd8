//! Restarts on the same directory: the data must still be there, and the directory keeps its number of shards.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use std::time::{Duration, Instant};

fn fill(client: &mut Client) {
    for at in 0..2_000 {
        assert_eq!(client.ask(&format!("SET key:{at} {at}")), Value::ok());
    }
    assert_eq!(client.must(&args!["SET", "long", vec![b'x'; 200_000]]), Value::ok());
    assert_eq!(client.must(&args!["MSET", "twice", "short", "twice", vec![b'y'; 70_000]]), Value::ok());
    assert_eq!(client.ask("SET lives v EXAT 33177117420"), Value::ok());
    assert_eq!(client.ask("SET dies v PX 1"), Value::ok());
    assert_eq!(client.ask("DEL key:7"), Value::Int(1));
    assert_eq!(client.ask("SELECT 3"), Value::ok());
    assert_eq!(client.ask("SET other v"), Value::ok());
}

fn check(client: &mut Client) {
    for at in (0..2_000).filter(|at| *at != 7) {
        assert_eq!(client.ask(&format!("GET key:{at}")), Value::bulk(at.to_string()));
    }
    assert_eq!(client.ask("GET key:7"), Value::NilBulk);
    assert_eq!(client.must(&args!["GET", "long"]), Value::Bulk(vec![b'x'; 200_000]));
    assert_eq!(client.must(&args!["GET", "twice"]), Value::Bulk(vec![b'y'; 70_000]));
    assert_eq!(client.ask("EXPIRETIME lives"), Value::Int(33177117420));
    assert_eq!(client.ask("EXISTS dies other"), Value::Int(0));
    assert_eq!(client.ask("KEYS *").items().len(), 2_002);
    assert_eq!(client.ask("SELECT 3"), Value::ok());
    assert_eq!(client.ask("KEYS *"), Value::Array(vec![Value::bulk("other")]));
}

/// Each restart is done twice, so that the second one reads what the first recovery wrote.
#[test]
fn a_stop_or_a_kill_keeps_everything() {
    for shards in [1, 2, 4] {
        let mut server = Server::start(Options::shards(shards));
        fill(&mut server.client());
        server.terminate();
        server.restart();
        check(&mut server.client());
        server.kill9();
        server.restart();
        check(&mut server.client());
        server.kill9();
        server.restart();
        check(&mut server.client());
    }
}

/// The old value is stored in pieces. If a version were used twice, they would show where the new value has
/// zeros.
#[test]
fn a_swapped_key_shows_nothing_of_its_former_lives() {
    for restarts in [false, true] {
        let mut server = Server::start(Options::shards(2));
        let mut client = server.client();
        assert_eq!(client.ask("SET other{k} v"), Value::ok());
        assert_eq!(client.must(&args!["SET", "{k}", vec![b'x'; 100_000]]), Value::ok());
        assert_eq!(client.ask("SET {k} short"), Value::ok());
        assert_eq!(client.ask("SWAPDB 0 1"), Value::ok());
        if restarts {
            server.kill9();
            server.restart();
            client = server.client();
        }
        assert_eq!(client.ask("SELECT 1"), Value::ok());
        assert_eq!(client.ask("SETRANGE {k} 90000 z"), Value::Int(90_001));
        assert_eq!(client.ask("GETRANGE {k} 20000 20003"), Value::bulk("\0\0\0\0"));
    }
}

/// Versions count up with the records of a slot. One that was ahead of these would come again, with its members.
#[test]
fn a_set_that_was_made_between_two_swaps_does_not_come_back() {
    let mut server = Server::start(Options::shards(1));
    let mut client = server.client();
    let add = |round: usize| {
        let members = (0..200).map(|member| format!("{round}:{member}").into_bytes());
        args!["SADD", "k"].into_iter().chain(members).collect::<Vec<_>>()
    };
    (0..20).for_each(|_| assert_eq!(client.ask("SET k v"), Value::ok()));
    client.ask("MULTI");
    client.ask("SWAPDB 0 1");
    client.must(&add(0));
    client.ask("SWAPDB 0 1");
    assert_eq!(client.ask("EXEC"), Value::Array(vec![Value::ok(), Value::Int(200), Value::ok()]));
    // An orderly stop brings everything into files.
    server.terminate();
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("SELECT 1"), Value::ok());
    for round in 1..=10 {
        assert_eq!(client.ask("DEL k"), Value::Int(1));
        assert_eq!(client.must(&add(round)), Value::Int(200));
    }
    server.terminate();
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("SELECT 1"), Value::ok());
    assert_eq!(client.ask("SMEMBERS k").items().len(), 200);
}

/// FLUSHALL deletes no single keys, but must survive a restart all the same.
#[test]
fn what_was_flushed_stays_away() {
    for flush in ["FLUSHALL", "FLUSHDB"] {
        let mut server = Server::start(Options::shards(2));
        let mut client = server.client();
        assert_eq!(client.ask("SET a 1"), Value::ok());
        assert_eq!(client.ask("SET b 1"), Value::ok());
        assert_eq!(client.ask(flush), Value::ok());
        assert_eq!(client.ask("SET b 2"), Value::ok());
        server.kill9();
        server.restart();
        let mut client = server.client();
        assert_eq!(client.ask("KEYS *"), Value::Array(vec![Value::bulk("b")]), "{flush}");
        assert_eq!(client.ask("GET b"), Value::bulk("2"));
    }
}

/// Shards can be added at a start, but never removed.
#[test]
fn shards_are_added_by_a_start_and_keys_stay_where_they_are() {
    let mut server = Server::start(Options::shards(2));
    let mut client = server.client();
    for n in 0..200 {
        assert_eq!(client.ask(&format!("SET k{n} {n}")), Value::ok());
    }
    server.kill9();
    (server.options.shards, server.options.cores) = (5, 2);
    server.restart();
    let mut client = server.client();
    for n in 0..200 {
        assert_eq!(client.ask(&format!("GET k{n}")), Value::bulk(n.to_string()), "k{n}");
    }
    assert_eq!(client.ask("DBSIZE"), Value::Int(200));
    assert_eq!(client.ask("MSET k0 a k1 b k2 c k3 d"), Value::ok());
    server.terminate();
    server.options.shards = 4;
    let (status, said) = server.run_second();
    assert!(!status.success() && said.contains("has 5 shards, not 4"), "{status}: {said}");
    // Without the option, the server uses the existing number of shards.
    server.options.shards = 0;
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("MGET k0 k3 k4"), Value::Array(["a", "d", "4"].map(Value::bulk).to_vec()));
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    assert_eq!(client.ask("DBSIZE"), Value::Int(0));
}

/// As in Redis. Otherwise nobody would see them, not even FLUSHALL.
#[test]
fn a_start_with_too_few_databases_for_the_keys_is_refused() {
    let mut server = Server::start(Options::shards(2));
    let mut client = server.client();
    for line in ["SELECT 7", "SET a v", "SELECT 9", "SET b v"] {
        assert_eq!(client.ask(line), Value::ok());
    }
    server.terminate();
    let databases = |count: &str| vec!["--databases".to_owned(), count.to_owned()];
    server.options.extra = databases("4");
    let said = server.refused_restart();
    assert!(said.contains("database 9 has keys: start with --databases 10"), "{said}");
    server.options.extra = databases("10");
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("SELECT 9"), Value::ok());
    assert_eq!(client.ask("DEL b"), Value::Int(1));
    server.kill9();
    server.options.extra = databases("8");
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("SELECT 7"), Value::ok());
    assert_eq!(client.ask("GET a"), Value::bulk("v"));
}

/// An operator who then does what it says must find all databases.
#[test]
fn a_first_start_in_sharding_mode_that_is_refused_costs_no_database() {
    for leaves_file in [false, true] {
        let mut server = Server::start(Options::shards(2).with(&["--databases", "32"]));
        let mut client = server.client();
        for line in ["SET first v", "SELECT 20", "SET k v"] {
            assert_eq!(client.ask(line), Value::ok());
        }
        server.terminate();
        server.options = Options::shards(2).with(&["--instance-mode", "sharding"]);
        let said = server.refused_restart();
        assert!(said.contains("database 20 has keys: start with --databases 21"), "{said}");
        if leaves_file {
            // As earlier versions did.
            let table = |id: u32| format!("[[table]]\nid = {id}\nslots = 1024\nprimary = \"0-1023\"\n\n");
            let text = format!("format = 1\n\n{}", (0..16).map(table).collect::<String>());
            std::fs::write(server.data_dir().join("slots.toml"), text).expect("the directory is writable");
        }
        server.options = Options::shards(2).with(&["--instance-mode", "sharding", "--databases", "21"]);
        for _ in 0..2 {
            server.restart();
            let mut client = server.client();
            assert_eq!(client.ask("GET first"), Value::bulk("v"));
            wait_until(|| client.ask("SELECT 20") == Value::ok());
            assert_eq!(client.ask("GET k"), Value::bulk("v"), "a file is there: {leaves_file}");
            server.terminate();
        }
    }
}

#[test]
fn shutdown_ends_the_server() {
    let mut server = Server::start(Options::shards(2));
    let mut client = server.client();
    assert_eq!(client.ask("SET k v"), Value::ok());
    client.send(&args!["SHUTDOWN"]).expect("the server reads");
    assert_eq!(client.read_to_close().expect("it is closed"), b"");
    assert!(server.wait_for_end().success(), "{}", server.log_tail());
    server.restart();
    assert_eq!(server.client().ask("GET k"), Value::bulk("v"));
}

#[test]
fn a_stop_waits_for_nobody_who_sleeps() {
    let mut server = Server::start(Options::shards(1));
    let (mut sleeper, mut other) = (server.client(), server.client());
    sleeper.send(&args!["DEBUG", "SLEEP", "500"]).expect("the server reads");
    wait_until(|| other.ask("CLIENT LIST").said().contains("cmd=debug|sleep"));
    let began = Instant::now();
    server.terminate();
    assert!(began.elapsed() < Duration::from_secs(30), "{:?}", began.elapsed());
    assert_eq!(sleeper.read().expect("a reply"), Value::ok());
}

#[test]
fn a_terminal_that_is_closed_ends_no_server() {
    let mut server = Server::start(Options::shards(1));
    server.signal("HUP");
    assert_eq!(server.client().ask("SET k v"), Value::ok());
    // Fails if it has ended otherwise.
    server.terminate();
}

/// The server's own writes and CPU time so far: bytes, and clock ticks.
fn spent(server: &Server) -> (u64, u64) {
    let read = |name: &str| {
        std::fs::read_to_string(format!("/proc/{}/{name}", server.pid())).expect("the process is there")
    };
    let io = read("io");
    let written = io.lines().find_map(|line| line.strip_prefix("wchar: ")).expect("Linux counts it");
    // The name of the process, in parentheses, may contain anything.
    let stat = read("stat");
    let fields: Vec<&str> = stat.rsplit(") ").next().expect("its name ends").split(' ').collect();
    let number = |text: &str| text.parse::<u64>().expect("a number");
    (number(written), number(fields[11]) + number(fields[12]))
}

/// A node that is ready takes writes: none of them waits until a segment of the log has been written to the disk.
#[test]
fn the_first_write_of_a_new_node_does_not_wait() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    assert_eq!(client.ask("SET one 1"), Value::ok());
    assert_eq!(client.ask("MSET one 1 home 2"), Value::ok());
    let (written, _) = spent(&server);
    assert!(written < 16 << 20, "{written} bytes were written first");
}

/// Runs commands that each write two shards, kills the server, and returns the CPU time of the next start.
fn start_after(server: &mut Server, commands: std::ops::Range<usize>) -> u64 {
    // A slot is the name's checksum modulo 1024, and the first half of them lies on the first shard.
    let name = |at: usize, shard: u32| {
        let names = (0..).map(|n| format!("k{at}-{n}"));
        names
            .into_iter()
            .find(|name| crc32fast::hash(name.as_bytes()) >> 9 & 1 == shard)
            .expect("half of them")
    };
    let mut client = server.client();
    for at in commands.step_by(500) {
        let batch: Vec<_> =
            (at..at + 500).map(|at| args!["MSET", name(at, 0), "v", name(at, 1), "v"]).collect();
        client.must_all(&batch).iter().for_each(|reply| assert_eq!(*reply, Value::ok()));
    }
    server.kill9();
    server.restart();
    spent(server).1
}

/// Four times as many commands on several shards take a start about four times as long, and not sixteen times.
#[test]
#[ignore = "takes most of a minute: make test-long"]
fn a_start_does_not_slow_down_with_each_command_on_several_shards() {
    let mut server = Server::start(Options::shards(2));
    let few = start_after(&mut server, 0..20_000);
    let many = start_after(&mut server, 20_000..80_000);
    println!("a start took {few} ticks, and then {many}");
    assert!(many < 6 * few, "{few} ticks, and then {many}");
    // DBSIZE only estimates so many.
    let Value::Array(names) = server.client().ask("KEYS *") else { panic!("it answers all names") };
    assert_eq!(names.len(), 160_000);
}

fn wait_until(mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(10);
    while !holds() {
        assert!(Instant::now() < end, "it does not come");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Nil would say that the time was over; a closed connection makes clients ask again.
#[test]
fn a_blocked_command_is_not_answered_when_its_connection_ends() {
    let mut server = Server::start(Options::shards(2));
    let mut clients = ["BLPOP list 0", "XREAD BLOCK 0 STREAMS stream $", "WAIT 1 0"].map(|line| {
        let mut client = server.client();
        client.write_raw(format!("PING\r\n{line}\r\n").as_bytes()).expect("it is connected");
        assert_eq!(client.read().expect("an answer"), Value::Simple(b"PONG".to_vec()));
        client
    });
    let mut observer = server.client();
    let mut gone = server.client();
    gone.write_raw(b"WAIT 1 0\r\n").expect("it is connected");
    let connected = |observer: &mut Client| observer.ask("CLIENT LIST").said().lines().count();
    wait_until(|| connected(&mut observer) == 5);
    drop(gone);
    wait_until(|| connected(&mut observer) == 4);
    server.terminate();
    for client in &mut clients {
        assert_eq!(client.read_to_close().expect("the end"), b"");
    }
}

#[test]
fn client_reply_on_is_answered_whatever_was_before() {
    let server = Server::start(Options::shards(1));
    for before in ["SKIP", "OFF"] {
        let mut client = server.client();
        client
            .write_raw(format!("CLIENT REPLY {before}\r\nCLIENT REPLY ON\r\nPING\r\n").as_bytes())
            .expect("sent");
        assert_eq!(client.read().expect("an answer"), Value::ok());
        assert_eq!(client.read().expect("an answer"), Value::Simple(b"PONG".to_vec()));
    }
}

/// SETs of keys that are only in files count as new if a new key is written just before them.
#[test]
fn a_database_whose_keys_were_all_deleted_is_not_listed_though_it_was_overestimated() {
    let mut server = Server::start(Options::shards(1));
    let names = |of: &str| (0..2_000).map(|at| format!("{of}{at}")).collect::<Vec<_>>();
    let (old, new) = (names("old"), names("new"));
    let set = |key: &String| args!["SET", key, "v"];
    server.client().must_all(&old.iter().map(set).collect::<Vec<_>>());
    server.terminate();
    server.restart();
    let mut client = server.client();
    // Brings the filters into memory.
    assert_eq!(client.ask("EXISTS old0 old1x"), Value::Int(1));
    for (first, others) in new.iter().zip(old.chunks(20)) {
        client.must_all(&[first].into_iter().chain(others).map(set).collect::<Vec<_>>());
        std::thread::sleep(Duration::from_millis(2));
    }
    let listed = client.ask("INFO keyspace").said();
    assert!(listed.contains("db0:keys=") && !listed.contains("db0:keys=2100,"), "{listed}");
    client.must_all(&old.iter().chain(&new).map(|key| args!["DEL", key]).collect::<Vec<_>>());
    let listed = client.ask("INFO keyspace").said();
    assert!(!listed.contains("db0:"), "{listed}");
}
