//! TIME in scripts and transactions, on one node and on a cluster.

use crate::distributed::all_primaries;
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
