//! Users and rights: nothing that a user may not do gets through on any way, and rights come from where the manual says.
//! Replies and texts are compared with redis-server's in dialogues/users.txt.

use haypile_tests::harness::{Client, Options, Server, Value, pretended};
use haypile_tests::{args, harness};
use std::collections::BTreeSet;
use std::fs;
use std::sync::mpsc;

/// What anybody may send.
const OPEN: [&str; 5] = ["auth", "hello", "quit", "reset", "slotsrestore-async-auth"];

fn two_cores() -> Server {
    Server::start(Options::shards(2))
}

fn login(server: &Server, user: &str) -> Client {
    let mut client = server.client();
    assert_eq!(client.ask(&format!("AUTH {user} x")), Value::ok());
    client
}

/// A call of every command and subcommand, with as many arguments as it wants. Numbers are keys, counts and all else.
fn calls(admin: &mut Client) -> Vec<Vec<Vec<u8>>> {
    let mut calls = Vec::new();
    let mut add = |row: &Value| {
        let (name, arity) = (row.items()[0].said(), row.items()[1].int().expect("a number"));
        let mut call: Vec<Vec<u8>> = name.split('|').map(|word| word.as_bytes().to_vec()).collect();
        let wanted = match &name[..] {
            "xread" => args!["xread", "streams", "1", "1"],
            "xreadgroup" => args!["xreadgroup", "group", "g", "c", "streams", "1", "1"],
            "eval" | "eval_ro" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro" => {
                args![name, "1", "1", "1"]
            }
            "slotsrestore-async" => args![name, "delete", "1"],
            _ => {
                call.resize(call.len().max(arity.unsigned_abs() as usize), b"1".to_vec());
                call
            }
        };
        calls.push(wanted);
    };
    for row in admin.ask("COMMAND").items() {
        let subcommands = row.items()[9].items();
        if subcommands.is_empty() {
            add(row);
        }
        subcommands.iter().for_each(&mut add);
    }
    assert!(calls.len() > 300, "{}", calls.len());
    calls
}

fn is_open(call: &[Vec<u8>]) -> bool {
    OPEN.iter().any(|name| call[0] == name.as_bytes())
}

#[test]
fn a_user_without_rights_runs_no_command_on_any_way() {
    let server = two_cores();
    let mut admin = server.client();
    assert_eq!(admin.ask("MSET 1 5 other 6"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER nobody on nopass ~* &*"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER caller on nopass ~* &* +eval +multi +exec +discard"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER proxy on nopass ~* &* +slotsmgrt-exec-wrapper"), Value::ok());
    let [mut nobody, mut caller, mut proxy] = ["nobody", "caller", "proxy"].map(|user| login(&server, user));
    for call in calls(&mut admin).iter().filter(|call| !is_open(call)) {
        let shown: Vec<_> = call.iter().map(|word| String::from_utf8_lossy(word)).collect();
        let direct = nobody.must(call).error_text();
        assert!(direct.starts_with("NOPERM User nobody has no permissions to run"), "{shown:?}: {direct}");
        if !["eval", "multi", "exec", "discard"].contains(&&*shown[0]) {
            assert_eq!(caller.ask("MULTI"), Value::ok());
            let queued = caller.must(call).error_text();
            assert!(queued.starts_with("NOPERM"), "{shown:?} in MULTI: {queued}");
            assert!(caller.ask("EXEC").error_text().starts_with("EXECABORT"), "{shown:?}");
        }
        let script = args!["EVAL", "return redis.call(unpack(ARGV))", "0"];
        let scripted = caller.must(&[&script[..], call].concat()).error_text();
        // What no script may run is refused before.
        let known =
            ["User caller has no permissions to run", "not allowed from script", "Unknown Redis", "BLOCK"];
        assert!(known.iter().any(|text| scripted.contains(text)), "{shown:?} in a script: {scripted:?}");
        let wrapped = proxy.must(&[&args!["SLOTSMGRT-EXEC-WRAPPER", "1"][..], call].concat());
        assert!(
            wrapped.items().get(1).is_some_and(|reply| matches!(reply, Value::Error(_))),
            "{shown:?}: {wrapped:?}"
        );
    }
    assert_eq!(admin.ask("MGET 1 other"), Value::Array(vec![Value::bulk("5"), Value::bulk("6")]));
}

#[test]
fn a_user_without_keys_reaches_none_by_any_command() {
    let server = two_cores();
    let mut admin = server.client();
    assert_eq!(admin.ask("MSET 1 5 other 6"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER keyless on nopass &* +@all"), Value::ok());
    let mut keyless = login(&server, "keyless");
    let mut without_keys = BTreeSet::new();
    for call in calls(&mut admin).iter().filter(|call| !is_open(call)) {
        let name = String::from_utf8_lossy(&call[0]).into_owned();
        let keys = admin.must(&[&args!["COMMAND", "GETKEYS"][..], call].concat());
        if !matches!(keys, Value::Array(_)) {
            let why = keys.error_text();
            assert!(why.contains("no key arguments") || call.len() < 2, "{name}: {why}");
            without_keys.insert(name);
            continue;
        }
        let refused = "No permissions to access a key";
        let direct = keyless.must(call).error_text();
        assert!(direct.contains(refused), "{name}: {direct}");
        let script = args!["EVAL", "return redis.call(unpack(ARGV))", "0"];
        let scripted = keyless.must(&[&script[..], call].concat());
        assert!(matches!(scripted, Value::Error(_)), "{name} in a script: {scripted:?}");
    }
    // These use keys that no argument names.
    for line in [
        "SLOTSDEL 1",
        "SLOTSCLEANUP 1",
        "SLOTSMGRTSLOT 127.0.0.1 1 1 1",
        "SLOTSMGRTONE-ASYNC-DUMP 1 1 1",
        "PKSCANRANGE string_with_value 0 9",
        "PKPATTERNMATCHDEL * string",
    ] {
        let said = keyless.ask(line).error_text();
        assert!(said.contains("No permissions to access a key"), "{line}: {said}");
        without_keys.remove(&line.split(' ').next().expect("a name").to_lowercase());
    }
    for name in ["get", "xread", "eval", "watch", "mget", "restore"] {
        assert!(!without_keys.contains(name), "{name} has keys");
    }
    assert_eq!(admin.ask("MGET 1 other"), Value::Array(vec![Value::bulk("5"), Value::bulk("6")]));
}

#[test]
fn a_script_may_ask_whether_its_user_may_run_a_command_without_arguments() {
    let server = two_cores();
    let mut admin = server.client();
    assert_eq!(admin.ask("ACL SETUSER ann on nopass ~a %W~w +@all"), Value::ok());
    let mut ann = login(&server, "ann");
    for call in calls(&mut admin) {
        let script = args!["EVAL", "return redis.acl_check_cmd(ARGV[1])", "0"];
        ann.must(&[&script[..], &call[..1]].concat());
    }
    assert_eq!(ann.ask("SET w get"), Value::ok(), "the value is no option");
    assert!(ann.ask("SET w x GET").error_text().starts_with("NOPERM"));
}

#[test]
fn rights_are_gone_on_all_cores_when_the_change_is_answered() {
    let server = two_cores();
    let mut admin = server.client();
    assert_eq!(admin.ask("ACL SETUSER ann on nopass ~* &* +@all"), Value::ok());
    let mut clients: Vec<Client> = (0..8).map(|_| login(&server, "ann")).collect();
    for round in 0..50 {
        assert_eq!(admin.ask("ACL SETUSER ann +get +eval"), Value::ok());
        clients.iter_mut().for_each(|client| assert_eq!(client.ask("GET k"), Value::NilBulk));
        assert_eq!(admin.ask("ACL SETUSER ann -get"), Value::ok());
        for client in &mut clients {
            // The second of a pipeline takes the short way.
            let replies = client.must_all(&[args!["SET", "k2", "v"], args!["GET", "k"], args!["DEL", "k2"]]);
            assert!(replies[1].error_text().starts_with("NOPERM"), "round {round}: {replies:?}");
            let scripted = client.must(&args!["EVAL", "return redis.call('get', KEYS[1])", "1", "k"]);
            assert!(scripted.error_text().contains("ACL failure in script"), "{scripted:?}");
        }
    }
    assert_eq!(admin.ask("ACL DELUSER ann"), Value::Int(1));
    for client in &mut clients {
        assert!(client.call(&args!["PING"]).is_err(), "it is still connected");
    }
}

#[test]
fn a_client_that_waits_ends_with_its_rights() {
    let server = two_cores();
    let mut admin = server.client();
    assert_eq!(admin.ask("ACL SETUSER ann on nopass ~* &* +@all"), Value::ok());
    let mut waiting = login(&server, "ann");
    waiting.send(&args!["BLPOP", "list", "0"]).expect("the server reads");
    while admin.info("blocked_clients") == 0 {}
    assert_eq!(admin.ask("ACL SETUSER ann -blpop"), Value::ok());
    let refused = waiting.read().expect("it is answered").error_text();
    assert!(refused.starts_with("NOPERM"), "{refused}");
    waiting.send(&args!["BRPOP", "list", "0"]).expect("the server reads");
    while admin.info("blocked_clients") == 0 {}
    assert_eq!(admin.ask("ACL DELUSER ann"), Value::Int(1));
    assert_eq!(waiting.read_to_close().expect("it is disconnected"), b"");
    assert_eq!(admin.ask("RPUSH list x"), Value::Int(1));
    assert_eq!(admin.ask("LLEN list"), Value::Int(1), "nobody has taken it");
}

#[test]
fn a_subscriber_that_takes_its_own_channel_away_is_answered_and_then_closed() {
    let server = two_cores();
    assert_eq!(server.client().ask("ACL SETUSER ann on nopass &news +@all"), Value::ok());
    let mut ann = login(&server, "ann");
    ann.ask("HELLO 3");
    ann.ask("SUBSCRIBE news");
    assert_eq!(ann.ask("ACL SETUSER ann resetchannels"), Value::ok());
    assert!(ann.read().is_err());
}

/// As in Redis 7.4 and Valkey. Redis 8.8 runs the command.
#[test]
fn a_queued_command_is_refused_if_its_key_has_been_taken_away() {
    let server = two_cores();
    assert_eq!(server.client().ask("ACL SETUSER ann on nopass ~a +@all"), Value::ok());
    let mut ann = login(&server, "ann");
    assert_eq!(passed(&mut ann, &["MULTI", "SET a 1"]), "++");
    assert_eq!(server.client().ask("ACL SETUSER ann resetkeys"), Value::ok());
    assert!(ann.ask("EXEC").items()[0].error_text().ends_with("no permission to touch the specified keys"));
}

#[test]
fn passwords_are_shown_nowhere() {
    let server = Server::start(Options::shards(1).with(&["--slowlog-log-slower-than", "0"]));
    let (mut admin, mut watcher) = (server.client(), server.client());
    assert_eq!(watcher.ask("MONITOR"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER ann on >hunter2 ~* &* +@all -flushall"), Value::ok());
    let mut ann = server.client();
    for line in
        ["AUTH ann hunter2", "HELLO 2 AUTH ann hunter2", "AUTH ann hunter2x", "CONFIG SET masterauth hunter2"]
    {
        ann.ask(line);
    }
    assert_eq!(ann.ask("CONFIG GET masterauth").items()[1], Value::bulk("(redacted)"));
    for line in ["SLOWLOG GET 100", "CLIENT LIST", "ACL LIST", "ACL LOG", "CONFIG GET *", "INFO everything"] {
        let shown = harness::render(&ann.ask(line));
        assert!(!shown.contains("hunter2"), "{line}: {shown}");
    }
    ann.ask("ECHO end");
    let mut lines = String::new();
    while !lines.contains("\"end\"") {
        lines += &watcher.read().expect("a line").said();
    }
    assert!(!lines.contains("hunter2") && !server.log_tail().contains("hunter2"), "{lines}");
}

/// What the log of refused commands says, without what differs by time and place.
fn refused(server: &Server) -> Vec<Vec<String>> {
    let mut admin = server.client();
    for line in ["ACL LOG RESET", "ACL SETUSER ann on nopass ~a &c +@all -set"] {
        assert_eq!(admin.ask(line), Value::ok());
    }
    let mut ann = login(server, "ann");
    for line in [
        "SET a 1",
        "SET b 1",
        "GET b",
        "GET b",
        "PUBLISH d x",
        "CONFIG NOPE",
        "MULTI",
        "GET b",
        "EXEC",
        "AUTH ann2 x",
        "AUTH bob x",
        "HELLO 3 AUTH bob x",
    ] {
        ann.ask(line);
    }
    ann.must(&args!["EVAL", "redis.pcall('get', 'b') return redis.pcall('set', 'a', 1)", "0"]);
    for line in ["MULTI", "INCR a"] {
        ann.ask(line);
    }
    assert_eq!(admin.ask("ACL SETUSER ann -incr -config|get"), Value::ok());
    for line in ["EXEC", "CONFIG GET port"] {
        ann.ask(line);
    }
    let log = admin.ask("ACL LOG 100");
    let texts = |entry: &Value| {
        let facts = entry.items();
        let client = facts[13].said();
        assert!(client.contains(" user=ann") && client.starts_with("id="), "{client}");
        let age: f64 = facts[11].said().parse().expect("seconds");
        assert!((0.0..60.0).contains(&age), "{age}");
        let count = facts[1].int().expect("a number").to_string();
        let command = client.split(' ').find(|field| field.starts_with("cmd=")).expect("a field").to_owned();
        [3, 5, 7, 9].iter().map(|at| facts[*at].said()).chain([count, command]).collect()
    };
    let entries = log.items().iter().map(texts).collect();
    assert_eq!(admin.ask("ACL LOG 1").items().len(), 1);
    entries
}

#[test]
fn what_is_refused_is_logged_as_by_redis() {
    let ours = refused(&two_cores());
    assert!(ours.len() > 5, "{ours:?}");
    let commands: Vec<_> = ours.iter().map(|entry| &entry[5][4..]).collect();
    assert_eq!(commands[..6], ["config|get", "exec", "eval", "eval", "hello", "auth"]);
    if let Some(redis) = Options::redis_8() {
        assert_eq!(ours, refused(&Server::start(redis)));
    }
}

/// Starts a server with this configuration file.
fn with_file(name: &str, text: &str) -> (tempfile::TempDir, Server) {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join(name);
    fs::write(&path, text.replace("DIR", &dir.path().to_string_lossy())).expect("it is writable");
    let server = Server::prepare(Options::shards(1).with(&["--config", &path.to_string_lossy()]));
    (dir, server)
}

#[test]
fn users_come_from_a_configuration_and_are_kept_in_it() {
    let toml = "requirepass = \"root\"\nusers = [\"ann on >pw ~app:* +@read\", \"bob off\"]\n";
    let redis = "requirepass root\nuser ann on >pw ~app:* +@read\nuser bob off\n";
    let pika = "requirepass : root\nuser : ann on >pw ~app:* +@read\nuser : bob off\n";
    for (name, text) in [("a.toml", toml), ("a.conf", redis), ("pika.conf", pika)] {
        let (dir, mut server) = with_file(name, text);
        server.restart();
        let mut ann = server.client();
        assert!(ann.ask("GET app:a").error_text().starts_with("NOAUTH"), "{name}");
        assert_eq!(ann.ask("AUTH ann pw"), Value::ok(), "{name}");
        assert_eq!(ann.ask("GET app:a"), Value::NilBulk);
        assert!(ann.ask("GET b").error_text().starts_with("NOPERM"));
        assert!(ann.ask("CONFIG GET requirepass").error_text().starts_with("NOPERM"));
        let mut admin = server.client();
        for line in ["AUTH root", "ACL SETUSER carl on >new +ping", "CONFIG REWRITE"] {
            assert_eq!(admin.ask(line), Value::ok(), "{name}: {line}");
        }
        assert_eq!(admin.ask("ACL DELUSER bob"), Value::Int(1));
        assert_eq!(admin.ask("CONFIG REWRITE"), Value::ok());
        let written = fs::read_to_string(dir.path().join(name)).expect("the file");
        assert!(!written.contains("pw") && !written.contains(">new"), "{written}");
        let before = admin.ask("ACL LIST");
        server.terminate();
        server.restart();
        let mut admin = server.client();
        assert_eq!(admin.ask("AUTH root"), Value::ok());
        assert_eq!(admin.ask("ACL LIST"), before, "{name}: {written}");
        assert_eq!(server.client().ask("AUTH carl new"), Value::ok());
    }
}

#[test]
fn users_are_loaded_from_a_file_of_their_own_and_saved_there() {
    let (dir, mut server) = with_file("a.toml", "aclfile = \"DIR/users.acl\"\nrequirepass = \"root\"\n");
    assert!(server.refused_restart().contains("users.acl"));
    let file = dir.path().join("users.acl");
    fs::write(&file, "user ann on >pw ~* +get +nope\n").expect("it is writable");
    let said = server.refused_restart();
    assert!(said.contains("users.acl:1: Error in applying operation '+nope'"), "{said}");
    fs::write(&file, "user ann on >pw ~* +get\n\nuser bob on nopass\n").expect("it is writable");
    server.restart();
    let (mut admin, mut bob) = (server.client(), server.client());
    assert!(admin.ask("PING").error_text().starts_with("NOAUTH"), "the default user keeps requirepass");
    assert_eq!(admin.ask("AUTH root"), Value::ok());
    assert_eq!(bob.ask("AUTH bob x"), Value::ok());
    fs::write(&file, "user ann on\nuser ann off\nnope\nuser x +nope >pw nope\n").expect("it is writable");
    let wrong = admin.ask("ACL LOAD").error_text();
    for part in ["Duplicate user 'ann' found on line 2", ":3 should start with user keyword", "'+nope'"] {
        assert!(wrong.contains(part), "{part}: {wrong}");
    }
    assert_eq!(
        bob.ask("ACL WHOAMI").error_text(),
        "NOPERM User bob has no permissions to run the 'acl|whoami' command"
    );
    assert_eq!(admin.ask("ACL SETUSER carl on >c +@all"), Value::ok());
    assert_eq!(admin.ask("ACL SAVE"), Value::ok());
    let saved = fs::read_to_string(&file).expect("the file");
    assert_eq!(saved.lines().count(), 4, "{saved}");
    assert_eq!(admin.ask("ACL LOAD"), Value::ok());
    assert_eq!(admin.ask("ACL USERS").items().len(), 4);
    // As in Redis, clients stay connected as long as there is a user with their name.
    fs::write(&file, "user bob on nopass +echo\n").expect("it is writable");
    assert_eq!(admin.ask("ACL LOAD"), Value::ok());
    assert_eq!(bob.ask("ECHO x"), Value::bulk("x"));
    fs::write(&file, "user ann on\n").expect("it is writable");
    assert_eq!(admin.ask("ACL LOAD"), Value::ok());
    assert!(bob.call(&args!["ECHO", "x"]).is_err());
}

#[test]
fn pikas_limited_user_may_not_run_what_is_on_its_list() {
    let text = "requirepass : root\nuserpass : guest\nuserblacklist : FLUSHALL, config ,nope\n";
    let (_dir, mut server) = with_file("pika.conf", text);
    server.restart();
    let mut client = server.client();
    assert!(client.ask("GET k").error_text().starts_with("NOAUTH"));
    assert!(client.ask("AUTH other").error_text().starts_with("WRONGPASS"));
    assert_eq!(client.ask("AUTH guest"), Value::ok());
    assert_eq!(client.ask("SET k v"), Value::ok());
    for line in ["FLUSHALL", "CONFIG GET port", "ACL LIST"] {
        assert!(client.ask(line).error_text().starts_with("NOPERM"), "{line}");
    }
    assert_eq!(client.ask("AUTH root"), Value::ok());
    assert_eq!(client.ask("FLUSHALL"), Value::ok());
    assert_eq!(client.ask("ACL SETUSER limit -keys"), Value::ok());
    assert_eq!(client.ask("CONFIG REWRITE"), Value::ok());
    server.terminate();
    server.restart();
    let mut client = server.client();
    assert_eq!(client.ask("AUTH guest"), Value::ok());
    assert!(client.ask("KEYS *").error_text().starts_with("NOPERM"), "what was taken stays taken");
}

#[test]
fn wrong_rules_stop_the_start_with_their_place() {
    for (name, text, said) in [
        ("a.toml", "users = [\"ann on >pw nope\"]\n", "users:1: Syntax error"),
        ("a.conf", "port 1\nuser ann on\nuser ann off\n", "Duplicate user 'ann'"),
        ("a.conf", "user ann on (+get\n", "Unmatched parenthesis"),
        ("a.conf", "user ann on\naclfile /nowhere\n", "not in both"),
        ("a.conf", "aclfile /nowhere/users\n", "/nowhere/users"),
    ] {
        let (_dir, mut server) = with_file(name, text);
        let printed = server.refused_restart();
        assert!(printed.contains(said) && !printed.contains("pw"), "{text}: {printed}");
    }
}

#[test]
fn only_who_may_do_everything_has_the_password_of_the_node_sent_somewhere() {
    let (server, (hear, heard)) = (two_cores(), mpsc::channel());
    let port = pretended(move |words| {
        hear.send(words.join(" ")).ok()?;
        Some("+OK\r\n".into())
    });
    let mut admin = server.client();
    assert_eq!(admin.ask("ACL SETUSER app on nopass ~* +@all -@admin -@dangerous"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER mover on nopass ~* +@write"), Value::ok());
    let [mut app, mut mover] = ["app", "mover"].map(|user| login(&server, user));
    let line = format!("SLOTSMGRTSLOT 127.0.0.1 {port} 5000 1");
    for line in [&line, "SLOTSDEL 1", "SLOTSCLEANUP 1", "SLOTSRESTORE-ASYNC-SELECT 1"] {
        assert!(app.ask(line).error_text().starts_with("NOPERM"), "{line}");
    }
    assert_eq!(mover.ask(&line).error_text(), "", "there is no password");
    admin.ask("SLOTSMGRT-ASYNC-CANCEL");
    assert_eq!(admin.ask("CONFIG SET masterauth secret"), Value::ok());
    for line in [&line, &format!("SLOTSMGRTSLOT-ASYNC 127.0.0.1 {port} 5000 0 0 1 0")] {
        assert!(mover.ask(line).error_text().starts_with("NOPERM"), "{line}");
    }
    assert!(heard.try_iter().all(|line| !line.contains("secret")));
    assert_eq!(admin.ask(&line).error_text(), "");
    assert!(heard.try_iter().any(|line| line == "AUTH secret"));
    admin.ask("SLOTSMGRT-ASYNC-CANCEL");
    assert_eq!(admin.ask("ACL SETUSER default -flushall"), Value::ok());
    assert!(admin.ask(&line).error_text().starts_with("NOPERM"));
    assert_eq!(admin.ask("CONFIG SET requirepass secret"), Value::ok());
    assert_eq!(admin.ask(&line).error_text(), "", "it is its own");
}

#[test]
fn a_user_gets_into_no_database_that_it_may_not_select() {
    let server = two_cores();
    assert_eq!(server.client().ask("ACL SETUSER one on nopass ~* +@all -select +select|1"), Value::ok());
    let mut one = login(&server, "one");
    assert_eq!(one.ask("SLOTSRESTORE-ASYNC-SELECT 1").items()[1], Value::bulk("0"));
    assert_eq!(one.ask("SLOTSRESTORE-ASYNC-SELECT 2").items()[1], Value::bulk("-1"));
    assert_eq!(server.client().ask("ACL LOG").items().len(), 1);
}

#[test]
fn who_compares_a_value_needs_the_right_to_read_it() {
    let server = two_cores();
    assert_eq!(server.client().ask("ACL SETUSER writer on nopass %W~* +@all"), Value::ok());
    let mut writer = login(&server, "writer");
    let conditions = ["IFEQ v", "IFNE v", "IFDEQ 0123456789abcdef", "IFDNE 0123456789abcdef"];
    let lines = conditions.iter().flat_map(|words| [format!("SET k w {words}"), format!("DELEX k {words}")]);
    for line in lines.chain(["SET k w VX v", "DELIFEQ k v", "DELVX k v"].map(String::from)) {
        assert!(writer.ask(&line).error_text().starts_with("NOPERM"), "{line}");
    }
    for line in ["SET k ifeq", "PKSETEXAT k 0 v", "DELEX k"] {
        assert_eq!(writer.ask(line).error_text(), "", "{line}");
    }
}

/// As Redis 8.8 has saved them.
const OF_REDIS: &str = "\
user app on sanitize-payload #2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881 ~app:* %R~shared:* \
resetchannels &news +@all -@dangerous -module -migrate -cluster|reset +info (~tmp:* resetchannels -@all +set)
user dbg on nopass skip-sanitize-payload resetchannels -@all +debug|object +debug|sleep +select|1 +migrate|x \
+script|debug +lolwut
user default on nopass sanitize-payload ~* &* +@all
user vec on nopass sanitize-payload ~* resetchannels -@all +@array +vadd -arset +hotkeys|get +get
";

/// As Valkey 9.1 has saved them.
const OF_VALKEY: &str = "\
user app on sanitize-payload #2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881 ~app:* %R~shared:* \
resetchannels &news alldbs +@all -@dangerous -module -migrate -cluster|reset +info (~tmp:* resetchannels alldbs -@all +set)
user default on nopass sanitize-payload ~* &* alldbs +@all
user none on nopass sanitize-payload ~* resetchannels resetdbs +@all
user one on nopass sanitize-payload ~* resetchannels db=1,2 +@all -commandlog -client|capa \
(~* resetchannels db=3 -@all +get)
";

/// Which of these lines are answered without an error, as + and -.
fn passed(client: &mut Client, lines: &[&str]) -> String {
    lines.iter().map(|line| if client.ask(line).error_text().is_empty() { '+' } else { '-' }).collect()
}

#[test]
fn users_of_redis_and_valkey_are_taken_and_kept() {
    for text in [OF_REDIS, OF_VALKEY] {
        let kept = text.replace(" alldbs", "");
        // Redis looks for the file in its directory.
        let (dir, mut server) = with_file("redis.conf", "dir DIR\naclfile users.acl\n");
        let file = dir.path().join("users.acl");
        fs::write(&file, format!("# Users\n\n  #user x on\n{text}").replace('\n', "\r\n"))
            .expect("it is writable");
        server.restart();
        assert_eq!(server.client().ask("ACL SAVE"), Value::ok());
        assert_eq!(fs::read_to_string(&file).expect("the file"), kept);
        let (_dir, mut other) = with_file("redis.conf", text);
        other.restart();
        for server in [&server, &other] {
            let listed = server.client().ask("ACL LIST");
            assert_eq!(listed.items().iter().map(|line| line.said() + "\n").collect::<String>(), kept);
            let lines = ["SET app:a 1", "SET shared:a 1", "SET tmp:a 1", "GET tmp:a", "INFO", "FLUSHALL"];
            assert_eq!(passed(&mut login(server, "app"), &lines), "+-+-+-");
        }
    }
}

#[test]
fn rules_may_name_what_only_others_have_but_nothing_misspelt() {
    let server = two_cores();
    let mut admin = server.client();
    let rules = "-@all +@search -@cuckoo +ts.get -cf.add +ft.search -module|load +get";
    assert_eq!(admin.ask(&format!("ACL SETUSER ann on nopass ~* {}", rules.to_uppercase())), Value::ok());
    assert_eq!(admin.ask("ACL GETUSER ann").items()[5], Value::bulk(rules));
    assert_eq!(passed(&mut login(&server, "ann"), &["GET k", "SET k v", "TS.GET k"]), "+--");
    for rule in
        ["-modul", "+json.gte", "+@jsno", "+module|nope", "-lolwut|x", "-cluster|rest", "+json.", "+ar"]
    {
        let said = admin.ask(&format!("ACL SETUSER ann {rule}")).error_text();
        assert!(said.ends_with("Unknown command or category name in ACL"), "{rule}: {said}");
    }
    // It would be two rules in a file.
    assert!(
        admin.must(&args!["ACL", "SETUSER", "ann", "+select|1 +@all"]).error_text().ends_with("Syntax error")
    );
}

/// Every command and category of this server can stand in a rule, and categories have the same commands.
fn rules_name_all_of(options: Option<Options>) {
    let Some(options) = options else { return };
    let (ours, theirs) = (two_cores(), Server::start(options));
    let (mut ours, mut theirs) = (ours.client(), theirs.client());
    let names = |client: &mut Client, line: &str| -> BTreeSet<String> {
        client.ask(line).items().iter().map(Value::said).collect()
    };
    let common = &names(&mut ours, "COMMAND LIST") & &names(&mut theirs, "COMMAND LIST");
    for category in names(&mut theirs, "ACL CAT") {
        let line = format!("ACL CAT {category}");
        let differing = &names(&mut ours, &line) ^ &names(&mut theirs, &line);
        assert_eq!(&differing & &common, BTreeSet::new(), "{category}");
    }
    for (list, start) in [("COMMAND LIST", "-"), ("ACL CAT", "-@")] {
        for name in theirs.ask(list).items() {
            assert_eq!(ours.ask(&format!("ACL SETUSER ann {start}{}", name.said())), Value::ok());
        }
    }
}

#[test]
fn rules_may_name_every_command_of_redis() {
    rules_name_all_of(Options::redis_8());
}

#[test]
fn rules_may_name_every_command_of_valkey() {
    rules_name_all_of(Options::valkey_9());
}

#[test]
fn a_user_stays_within_its_databases_on_every_way() {
    let server = two_cores();
    let mut admin = server.client();
    assert_eq!(admin.ask("SET k zero"), Value::ok());
    assert_eq!(admin.ask("ACL SETUSER one on nopass ~* &* +@all db=1,2 (~* +get +select db=3)"), Value::ok());
    let mut one = login(&server, "one");
    assert_eq!(one.ask("GET k").error_text(), "NOPERM No permissions to access database");
    let outside =
        ["KEYS *", "SCAN 0", "DBSIZE", "FLUSHDB", "WATCH k", "MOVE k 1", "COPY k c DB 1", "SLOTSSCAN 1 0"];
    assert_eq!(passed(&mut one, &outside), "--------");
    assert_eq!(passed(&mut one, &["PING", "PUBLISH c m", "SELECT 4", "SELECT 1", "SET k one"]), "++-++");
    let inside =
        ["COPY k c DB 2", "COPY k c DB 0", "MOVE k 4", "SWAPDB 1 0", "SWAPDB 2 2", "FLUSHALL", "SELECT 0"];
    assert_eq!(passed(&mut one, &inside), "+---+--");
    assert_eq!(passed(&mut one, &["SELECT 3", "GET k", "SET k three", "SELECT 1"]), "++-+");
    for (to, command, is_allowed) in
        [("0", "get", false), ("2", "del", true), ("3", "get", true), ("3", "del", false)]
    {
        let script = "redis.call('select', ARGV[1]) return redis.call(ARGV[2], 'k')";
        let said = one.must(&args!["EVAL", script, "0", to, command]).error_text();
        assert_eq!(said.is_empty(), is_allowed, "{command} in {to}: {said}");
    }
    assert_eq!(passed(&mut one, &["MULTI", "SELECT 3", "SET k three"]), "+++");
    assert!(one.ask("EXEC").items()[1].error_text().starts_with("NOPERM"));
    let mut new = login(&server, "one");
    assert_eq!(passed(&mut new, &["MULTI", "SELECT 1", "GET k"]), "+++");
    assert_eq!(new.ask("EXEC").items()[1], Value::bulk("one"));
    let wrapped = new.ask("SLOTSMGRT-EXEC-WRAPPER k GET k");
    assert_eq!(wrapped.items()[1], Value::bulk("one"));
    // It waits on while it may, and no longer.
    new.send(&args!["BLPOP", "list", "0"]).expect("it is open");
    while admin.info("blocked_clients") == 0 {
        std::thread::yield_now();
    }
    assert_eq!(admin.ask("ACL SETUSER one db=1"), Value::ok());
    assert_eq!(admin.info("blocked_clients"), 1);
    assert_eq!(admin.ask("ACL SETUSER one db=2"), Value::ok());
    assert!(new.read().expect("an answer").error_text().starts_with("NOPERM"));
    let counted = admin.ask("INFO commandstats").said();
    let counted = counted.lines().find(|line| line.starts_with("cmdstat_blpop:")).expect("a line");
    assert!(counted.contains(":calls=0,") && counted.contains("rejected_calls=1"), "{counted}");
    assert_eq!(admin.ask("GET k"), Value::bulk("zero"));
    assert_eq!(admin.ask("ACL LOG 1").items()[0].items()[3], Value::bulk("database"));
    for rule in ["db=", "db=1,", "db=a", "db=-1", "db=99999999999"] {
        assert!(admin.ask(&format!("ACL SETUSER one {rule}")).error_text().contains(rule), "{rule}");
    }
}

#[test]
fn a_file_of_redis_or_valkey_may_include_others_and_have_their_values() {
    let text = "dir DIR\ninclude conf.d/*.conf\ninclude none/*\nbind localhost\nlog-format legacy\nloglevel nothing\n\
                notify-keyspace-events KEAoc\nslowlog-max-len 1000000\nreplicaof no one\ntcp-backlog 0\n\
                user ann on \">two words\" ~* +get\n";
    let (dir, mut server) = with_file("valkey.conf", text);
    let write = |name: &str, text: &str| {
        fs::write(dir.path().join("conf.d").join(name), text).expect("it is writable")
    };
    fs::create_dir(dir.path().join("conf.d")).expect("it is writable");
    write("a.conf", "include conf.d/a.conf\n");
    assert!(server.refused_restart().contains("does one include itself?"));
    write("a.conf", "timeout 100\ntimeout x\n");
    assert!(server.refused_restart().contains("a.conf, line 2: timeout: argument couldn't"));
    write("a.conf", "timeout 100\nprimaryuser copier\n");
    write("b.conf", "timeout 200\n");
    write("c.off", "timeout 300\n");
    server.restart();
    let mut admin = server.client();
    for (name, value) in [("timeout", "200"), ("masteruser", "copier"), ("notify-keyspace-events", "AKE")] {
        assert_eq!(admin.ask(&format!("CONFIG GET {name}")).items()[1], Value::bulk(value));
    }
    assert_eq!(server.client().must(&args!["AUTH", "ann", "two words"]), Value::ok());
    assert_eq!(passed(&mut admin, &["CONFIG SET timeout 400", "CONFIG REWRITE"]), "++");
    server.terminate();
    write("b.conf", "user bob on\n");
    server.restart();
    assert_eq!(server.client().ask("CONFIG GET timeout").items()[1], Value::bulk("400"));
    // Otherwise bob would stand in both files, and the next start would fail.
    assert!(server.client().ask("CONFIG REWRITE").error_text().contains("an included file is not rewritten"));
}
