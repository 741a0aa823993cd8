//! Parameters at the ends of their ranges: a sum that overflows would end the process.

use haypile_base::config::{Change, Kind, PARAMS};
use haypile_tests::args;
use haypile_tests::harness::{Client, EXTREMES, Options, Server, Value, split_line};
use std::time::Duration;

/// Lets a new client use the server in ways that parameters bound: answers are refusals where they say so.
fn use_server(server: &mut Server, what: &str) {
    let mut client = Client::connect(server.address()).expect("it listens");
    client.set_timeout(Duration::from_secs(20));
    for command in ["PING", "SET k v", "GET big", "LRANGE list 0 -1", "SLOWLOG GET", "INFO", "MONITOR"] {
        let args = split_line(command).expect("words");
        // A parameter may demand that this client is disconnected.
        if client.call(&args).is_err() {
            break;
        }
    }
    std::thread::sleep(Duration::from_millis(10));
    assert!(server.alive(), "the server ended after {what}:\n{}", server.log_tail());
}

#[test]
#[ignore = "slow: make test-long"]
fn every_value_that_config_set_accepts_can_be_worked_with() {
    let mut server = Server::start(Options::shards(2));
    let mut control = server.client();
    assert_eq!(control.must(&args!["SET", "big", vec![b'x'; 4 << 20]]), Value::ok());
    assert_eq!(control.ask("RPUSH list a b c"), Value::Int(3));
    for param in PARAMS.iter().filter(|param| param.change == Change::Live) {
        let name = param.wire_names()[0];
        let Some(before) = control.ask(&format!("CONFIG GET {name}")).items().get(1).cloned() else {
            continue;
        };
        let ends = match param.kind {
            Kind::Integer { min, max } | Kind::Bytes { min, max } => {
                [min, max, max / 1000].map(|end| end.max(min).to_string()).to_vec()
            }
            _ if name == "client-output-buffer-limit" => ["0 65536 MAX", "MAX 65536 2147483647", "0 MAX 1"]
                .iter()
                .flat_map(|limit| EXTREMES.map(|extreme| format!("normal {}", limit.replace("MAX", extreme))))
                .collect(),
            _ => continue,
        };
        for value in ends {
            let set = control.must(&args!["CONFIG", "SET", name, value]);
            // More clients than there may be open files are refused.
            let may_refuse = ["client-output-buffer-limit", "maxclients"].contains(&name);
            assert!(set == Value::ok() || may_refuse, "{name} {value}: {set:?}");
            if set == Value::ok() {
                use_server(&mut server, &format!("CONFIG SET {name} {value}"));
            }
        }
        let before = before.bytes().expect("a string").to_vec();
        assert_eq!(control.must(&args!["CONFIG", "SET", name, before]), Value::ok(), "{name}");
    }
}
