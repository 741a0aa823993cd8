//! A replica's lag in time: one that stays 0 while the replica stands still, or counts time without writes.

use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::{eventually, info, metrics, replicate};
use std::time::Instant;

#[test]
fn the_lag_is_the_age_of_the_oldest_write_that_a_replica_lacks() {
    let [primary, replica] = [2, 1].map(|shards| Server::start(Options::shards(shards)));
    let mut client = primary.client();
    replicate(&replica, &primary);
    assert_eq!((client.ask("SET a 1"), client.ask("WAIT 1 0")), (Value::ok(), Value::Int(1)));
    replica.signal("STOP");
    eventually("it is silent", || !info(&primary, "slave0").ends_with("lag=0"));
    eventually("it lacks nothing", || client.info("replica0_lag_ms") == 0);
    let began = Instant::now();
    eventually("it lags", || client.ask("INCR b").int().is_some() && client.info("replica0_lag_ms") >= 500);
    let page = metrics(&primary);
    let line = page.lines().find(|line| line.starts_with("haypile_follower_behind_seconds{"));
    let seconds: f64 = line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).expect("it has a number");
    assert!((0.5..began.elapsed().as_secs_f64() + 0.002).contains(&seconds), "{seconds}");
    for name in ["haypile_follower_behind_records{", "haypile_follower_behind_bytes{"] {
        eventually(name, || {
            metrics(&primary).lines().any(|line| line.starts_with(name) && !line.ends_with(" 0"))
        });
    }
    replica.signal("CONT");
    eventually("it has caught up", || client.info_text().contains("replica0_lag_ms:0\r"));
}
