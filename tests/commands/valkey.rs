//! What haypile has from Valkey and Redis lacks. Each test also runs on Valkey 9.1.

use crate::json::{play, shown};
use haypile_tests::args;
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::eventually;

fn servers() -> impl Iterator<Item = Server> {
    [Options::shards(2)].into_iter().chain(Options::valkey_9()).map(Server::start)
}

#[test]
fn clients_are_listed_and_killed_by_valkeys_filters() {
    for server in servers() {
        let mut clients = ["me", "a", "b"].map(|name| {
            let mut client = server.client();
            play(
                &mut client,
                &format!("CLIENT SETNAME {name} => OK\nCLIENT SETINFO LIB-NAME lib-{name} => OK"),
            );
            (client.ask("CLIENT ID").int().expect("a number"), client)
        });
        let [(_, me), (id_a, a), (id_b, b)] = &mut clients;
        play(a, "SELECT 3 => OK\nCLIENT SETINFO LIB-VER 7 => OK");
        b.send(&args!["BLPOP", "none", "0"]).expect("it reads");
        let mut names = |filter: &str| {
            let list = me.ask(&format!("CLIENT LIST {filter}")).said();
            let mut names: Vec<_> = list.split(' ').filter_map(|field| field.strip_prefix("name=")).collect();
            names.sort_unstable();
            names.join(" ").trim().to_owned()
        };
        eventually("two are idle", || names("IDLE 1") == "a b");
        for (filter, expected) in [
            ("NAME a", "a"),
            ("NOT-NAME a SKIPME yes", "b"),
            ("FLAGS b", "b"),
            ("NOT-FLAGS b IP 127.0.0.1", "a me"),
            ("DB 3 LIB-VER 7", "a"),
            ("NOT-DB 3 NOT-LIB-NAME lib-me", "b"),
            ("USER default NOT-TYPE primary NOT-CAPA r", "a b me"),
            ("NOT-IP 127.0.0.1", ""),
            ("MAXAGE 1000", ""),
            (&format!("ID {id_a} {id_b} TYPE normal"), "a b"),
            (&format!("NOT-ID {id_a} {id_b}"), "me"),
        ] {
            assert_eq!(names(filter), expected, "{filter} on {:?}", server.options);
        }
        play(
            me,
            "CLIENT LIST FLAGS Z => -ERR Unknown flags found in the provided filter: Z
            CLIENT LIST IDLE 0 => -ERR idle should be greater than 0
            CLIENT LIST NOT-DB -1 => -ERR NOT-DB number should be between 0 and 15
            CLIENT LIST NOT-IDLE 1 => -ERR syntax error
            CLIENT KILL NOT-ID 0 => -ERR client-id should be greater than 0
            CLIENT KILL NAME me => :0
            CLIENT KILL FLAGS b LIB-NAME lib-b => :1",
        );
        assert!(b.read().is_err() && a.ask("PING").said() == "PONG");
    }
}

#[test]
fn the_command_log_has_large_requests_and_replies_with_their_sizes() {
    for server in servers() {
        let mut client = server.client();
        client.must(&args!["SET", "large", vec![b'x'; 2_000_000]]);
        client.must(&[args!["RPUSH", "long"], vec![b"0123456789".to_vec(); 20_000]].concat());
        play(
            &mut client,
            "CONFIG SET commandlog-request-larger-than 50 commandlog-reply-larger-than 1000 => OK",
        );
        for line in ["GET large", "GETRANGE large 0 9", "LRANGE long 0 -1", "SET small 01234567890123456789"]
        {
            client.ask(line);
        }
        let mut newest = |log: &str, count: usize| -> Vec<String> {
            let entries = client.ask(&format!("COMMANDLOG GET -1 {log}"));
            let brief = |entry: &Value| shown(&entry.items()[2]) + " " + &entry.items()[3].items()[0].said();
            entries.items().iter().map(brief).filter(|entry| !entry.contains(" CO")).take(count).collect()
        };
        assert_eq!(newest("large-reply", 9), [":340008 LRANGE", ":2000012 GET"], "{:?}", server.options);
        assert_eq!(newest("large-request", 9), [":51 SET", ":2000036 SET"], "{:?}", server.options);
        play(
            &mut client,
            "COMMANDLOG RESET large-reply => OK
            COMMANDLOG LEN large-reply => :0
            COMMANDLOG GET -2 slow => -ERR count should be greater than or equal to -1
            COMMANDLOG LEN other => -ERR type should be one of the following: slow, large-request, large-reply
            CONFIG SET slowlog-log-slower-than 0 => OK
            SLOWLOG RESET => OK
            COMMANDLOG LEN slow => :1",
        );
    }
}
