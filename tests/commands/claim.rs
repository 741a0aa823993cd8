//! XREADGROUP with CLAIM, whose replies depend on time: the same commands on haypile and on Redis 8.8.

use crate::json::shown;
use haypile_tests::harness::{Client, Options, Server, Value};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use std::time::{Duration, Instant};

/// A reply in which the idle time of each entry only says whether it is 0.
fn without_idle_times(reply: &Value) -> Value {
    match reply.items() {
        [] => reply.clone(),
        [id, other, Value::Int(idle_ms), deliveries] => {
            Value::Array(vec![id.clone(), other.clone(), Value::Bool(*idle_ms > 0), deliveries.clone()])
        }
        items => Value::Array(items.iter().map(without_idle_times).collect()),
    }
}

#[test]
fn differential_xreadgroup_with_claim() {
    let Some(redis) = Options::redis_8() else { return };
    let servers = [Options::shards(2), redis].map(Server::start);
    let (mut clients, mut random) = (servers.each_ref().map(Server::client), StdRng::seed_from_u64(8));
    let mut both = |line: &str| {
        // Of entries that were delivered in the same millisecond, Redis knows the order, and haypile does not.
        std::thread::sleep(Duration::from_millis(3));
        let [ours, theirs] = clients.each_mut().map(|client| shown(&without_idle_times(&client.ask(line))));
        assert_eq!(ours, theirs, "{line}");
    };
    both("XGROUP CREATE s g 0 MKSTREAM");
    for claim in ["x", "-1"] {
        both(&format!("XREADGROUP GROUP g c CLAIM {claim} STREAMS s >"));
    }
    both("XREAD CLAIM 1 STREAMS s 0");
    for step in 1..500 {
        let (id, consumer) = (step - random.random_range(0..step.min(20)), random.random_range(0..3));
        match random.random_range(0..12) {
            0..4 => both(&format!("XADD s {step} f v")),
            4 => both(&format!("XACK s g {id}")),
            5 => both(&format!("XDEL s {id}")),
            6 => {
                both(&format!("XNACK s g FAIL IDS 1 {id}"));
                both(&format!("XREADGROUP GROUP g c{consumer} COUNT 1 CLAIM 1000000 STREAMS s >"));
            }
            7 => both("XPENDING s g"),
            kind => {
                let options = ["CLAIM 1000000", "CLAIM 1", "CLAIM 0 NOACK", "CLAIM 0"][kind - 8];
                both(&format!("XREADGROUP GROUP g c{consumer} COUNT 1 {options} STREAMS s >"));
            }
        }
    }
    both("XADD s 1000 f v");
    both("XREADGROUP GROUP g last CLAIM 0 STREAMS s >");
    both("XREADGROUP GROUP g last CLAIM 0 COUNT 1 STREAMS s 999");
}

#[test]
fn a_blocked_reader_claims_an_entry_when_it_has_been_idle_long_enough() {
    let server = Server::start(Options::shards(2));
    let mut client = server.client();
    let read =
        |client: &mut Client, options: &str| client.ask(&format!("XREADGROUP GROUP g {options} STREAMS s >"));
    client.ask("XGROUP CREATE s g 0 MKSTREAM");
    client.ask("XADD s 1 f v");
    let began = Instant::now();
    read(&mut client, "first");
    assert!(read(&mut client, "second CLAIM 60000 BLOCK 1100").is_nil());
    let reply = read(&mut client, "second CLAIM 2500 BLOCK 0");
    assert_eq!(shown(&without_idle_times(&reply)), "((s ((1-0 (f v) #true :1))))");
    assert!(began.elapsed() >= Duration::from_millis(2_490));
}
