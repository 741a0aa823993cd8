//! Clients that leave before their commands are answered, on one node and on a cluster.
//!
//! The faults looked for: a command that Redis would run is dropped; a client that has left takes an item.

use crate::distributed::{all_primaries, spread};
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::{eventually, replicate};

/// The socket is closed with replies unread, or before they come. Either way the server gets a reset.
fn all_runs(server: &Server) {
    const CLIENTS: usize = 30;
    for n in 0..CLIENTS {
        let commands = format!("SELECT 0\r\nMSET a{n} 1 bb{n} 1\r\nDEL c{n} dd{n}\r\nRPUSH ran {n}\r\n");
        server.client().write_raw(commands.as_bytes()).unwrap();
    }
    let mut admin = server.client();
    eventually("all have run", || admin.ask("LLEN ran") == Value::Int(CLIENTS as i64));
    eventually("all are gone", || admin.info("connected_clients") < CLIENTS as u64 / 2);
}

#[test]
fn all_that_a_client_has_sent_runs_though_it_reads_no_reply() {
    all_runs(&Server::start(Options::shards(2).with(&["--move-connections", "no"])));
    all_runs(&all_primaries(3, &Options::shards(2)).nodes[0]);
}

/// Sends these commands, closes its side, and returns all replies.
fn last_words(mut client: Client, commands: &str) -> String {
    client.write_raw(commands.as_bytes()).unwrap();
    client.end_writing().unwrap();
    String::from_utf8(client.read_to_close().unwrap()).unwrap()
}

#[test]
fn a_blocking_command_of_a_client_that_has_left_runs_unless_it_would_wait() {
    let (cluster, [a, b, c]) = spread(&[]);
    let node = &cluster.nodes[0];
    let mut admin = node.client();
    for (keys, list) in [(a.clone(), &a), (b.clone(), &b), (format!("{a} {b} {c}"), &c)] {
        let commands = format!("BLPOP {keys} 0\r\nINCR {b}behind\r\n");
        assert_eq!(admin.ask(&format!("RPUSH {list} job")), Value::Int(1));
        let replies = last_words(node.client(), &commands);
        assert!(replies.ends_with("job\r\n:1\r\n"), "{keys}: {replies:?}");

        assert_eq!(last_words(node.client(), &commands), "", "{keys}");
        eventually("nobody waits", || {
            cluster.nodes.iter().all(|of| of.client().info("blocked_clients") == 0)
        });
        assert_eq!(admin.ask(&format!("RPUSH {list} later")), Value::Int(1));
        assert_eq!(admin.ask(&format!("LPOP {list}")), Value::bulk("later"), "{keys}");
        assert_eq!(admin.ask(&format!("GETDEL {b}behind")), Value::bulk("1"), "{keys}");
    }
}

/// Sends these commands, and resets the connection by closing it with a reply unread.
fn reset_after(server: &Server, commands: &str) {
    let mut client = server.client();
    client.write_raw(format!("PING\r\n{commands}").as_bytes()).unwrap();
    eventually("it has a reply", || client.has_reply());
}

#[test]
fn a_client_that_has_left_can_stop_the_server() {
    let mut server = Server::start(Options::shards(2));
    reset_after(&server, "DEBUG SLEEP 0.5\r\nSET k v\r\nSHUTDOWN\r\nPING\r\n");
    assert!(server.wait_for_end().success(), "{}", server.log_tail());
}

#[test]
fn clients_that_have_left_do_not_stay_for_a_replica() {
    let primary = Server::start(Options::shards(2).with(&["--consensus-level", "1"]));
    let replica = Server::start(Options::shards(2));
    replicate(&replica, &primary);
    eventually("it takes writes", || primary.client().ask("SET k v") == Value::ok());
    replica.signal("STOP");
    (0..10).for_each(|n| reset_after(&primary, &format!("DEBUG SLEEP 0.05\r\nSET k{n} v\r\n")));
    let mut admin = primary.client();
    eventually("they are gone", || admin.info("connected_clients") <= 2);
    replica.signal("CONT");
}
