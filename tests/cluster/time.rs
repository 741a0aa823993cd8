//! TIME in scripts and transactions, on one node and on a cluster.

use crate::distributed::{all_primaries, spread_with};
use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use std::collections::BTreeSet;
use std::thread;

/// A rate limiter with a sliding window, which names each request by its time.
const LIMITER: &str = "local now = redis.call('TIME')
    if redis.call('ZCARD', KEYS[1]) >= 100 then return 0 end
    redis.call('ZADD', KEYS[1], now[1], now[1] .. '.' .. now[2])
    return 1";

fn no_two_see_the_same_time(nodes: &[Server]) {
    let requests = vec![args!["EVAL", LIMITER, "1", "window"]; 500];
    let admitted: i64 = thread::scope(|scope| {
        let send = |mut client: haypile_tests::harness::Client| client.must_all(&requests);
        let clients = nodes.iter().cycle().take(4).map(Server::client);
        let threads: Vec<_> = clients.map(|client| scope.spawn(move || send(client))).collect();
        threads.into_iter().flat_map(|of| of.join().unwrap()).map(|reply| reply.int().unwrap()).sum()
    });
    assert_eq!(admitted, 100);

    let transaction = [args!["MULTI"], args!["TIME"], args!["INCR", "k"], args!["TIME"], args!["EXEC"]];
    let replies = nodes[0].client().must_all(&vec![transaction; 200].concat());
    let mut times = BTreeSet::new();
    for reply in replies.iter().filter(|reply| matches!(reply, Value::Array(_))) {
        assert_eq!(reply.items()[0], reply.items()[2], "the time stands still in a transaction");
        times.insert(format!("{:?}", reply.items()[0]));
    }
    assert_eq!(times.len(), 200);
}

#[test]
fn a_rate_limiter_admits_as_many_as_its_limit() {
    no_two_see_the_same_time(&[Server::start(Options::shards(2))]);
    no_two_see_the_same_time(&all_primaries(3, &Options::shards(2)).nodes);
}

/// With another clock, a node would give other multiples of the number of nodes, but the same remainder.
#[test]
fn no_node_gives_a_time_that_another_could_give_by_its_clock() {
    let (cluster, [a, b, _]) = spread_with(&Options::shards(1));
    let script = "local now = redis.call('TIME') redis.call('SET', KEYS[1], 1) return now";
    let requests = vec![args!["EVAL", script, "2", a, b]; 50];
    let remainders = |node: &Server| -> BTreeSet<u64> {
        let part = |reply: &Value, at: usize| reply.items()[at].said().parse::<u64>().unwrap();
        let replies = node.client().must_all(&requests);
        replies.iter().map(|reply| (part(reply, 0) * 1_000_000 + part(reply, 1)) % 3).collect()
    };
    let mut all: Vec<u64> = cluster.nodes.iter().flat_map(remainders).collect();
    all.sort_unstable();
    assert_eq!(all, [0, 1, 2]);
}
