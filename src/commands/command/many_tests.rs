//! Tests that a command on many entries gives what one command for each of them gives, and of what it costs.

use super::tests::Server;
use haypile_base::resp::reply::Reply;

/// Runs `command` with batches of entries on one server and with single entries on another, and compares the
/// replies to `reads` after each batch.
fn compare(command: &str, reads: &[&str], mut entry: impl FnMut() -> String) {
    let (mut at_once, mut singly) = (Server::default(), Server::default());
    for count in [2, 20, 50, 50, 50, 700, 50, 1500] {
        let entries: Vec<_> = (0..count).map(|_| entry()).collect();
        let mut sum = 0;
        for entry in &entries {
            let Reply::Int(number) = singly.run(&format!("{command} {entry}")) else { panic!("{entry}") };
            sum = if command.starts_with("LPUSH") { number } else { sum + number };
        }
        at_once.int(&format!("{command} {}", entries.join(" ")), sum);
        for read in reads {
            assert_eq!(at_once.run(read), singly.run(read), "{read} after {count}");
        }
    }
}

#[test]
fn members_are_added_at_once() {
    let mut random = fastrand::Rng::with_seed(1);
    let reads =
        ["ZRANGE k 0 -1 WITHSCORES", "ZRANGE k 600 610", "ZCOUNT k 20 70", "ZRANK k m7", "OBJECT ENCODING k"];
    for command in ["ZADD k", "ZADD k CH", "ZADD k NX", "ZADD k GT CH"] {
        compare(command, &reads, || format!("{} m{}", random.u32(..100), random.u32(..3000)));
    }
}

#[test]
fn fields_are_set_at_once() {
    let mut random = fastrand::Rng::with_seed(2);
    for (fields, longest) in [(30, 10), (5000, 10), (5000, 200)] {
        let entry = || format!("f{} {}", random.u32(..fields), "v".repeat(random.usize(1..longest)));
        compare("HSET k", &["HGETALL k", "OBJECT ENCODING k"], entry);
    }
}

#[test]
fn items_are_pushed_at_once() {
    let mut random = fastrand::Rng::with_seed(3);
    compare("LPUSH k", &["LRANGE k 0 -1"], || random.u32(..).to_string().repeat(random.usize(1..20)));
}

#[test]
fn new_members_read_each_bucket_once() {
    let mut server = Server::default();
    let members =
        |numbers: std::ops::Range<u32>| numbers.map(|at| format!(" {at} m{at}")).collect::<String>();
    server.int(&format!("ZADD z{}", members(0..200)), 200);
    let before = server.memory.element_reads;
    server.int(&format!("ZADD z{}", members(200..250)), 50);
    assert_eq!(server.memory.element_reads - before, 50 + 2);
}

#[test]
fn a_trim_within_the_ends_reads_no_chunk() {
    let mut server = Server::default();
    let item = |at: u32| format!("{at:0100}");
    server.int(&format!("RPUSH l {}", (0..306).map(item).collect::<Vec<_>>().join(" ")), 306);
    let before = server.memory.element_reads;
    server.ok("LTRIM l 1 -2");
    assert_eq!(server.memory.element_reads, before);
    server.ok("LTRIM l 99 199");
    let left = (100..=200).map(|at| Reply::text(&item(at))).collect();
    assert_eq!(server.run("LRANGE l 0 -1"), Reply::Array(left));
}
