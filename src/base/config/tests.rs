//! Files, flags and CONFIG, from outside.

use super::*;
use crate::error::ClientError;
use crate::resp::encode::{Protocol, encode};
use crate::resp::reply::Reply;
use std::io::Write;

fn load(args: &[&str]) -> Result<Loaded, ConfigError> {
    Config::load(args.iter().map(OsString::from))
}

fn file(ending: &str, text: &[u8]) -> tempfile::TempPath {
    let mut file = tempfile::Builder::new().suffix(ending).tempfile().unwrap();
    file.write_all(text).unwrap();
    file.into_temp_path()
}

fn load_text(ending: &str, text: impl AsRef<[u8]>, flags: &[&str]) -> Result<Loaded, ConfigError> {
    let path = file(ending, text.as_ref());
    load(&[&["-c", path.to_str().unwrap()], flags].concat())
}

fn change(config: &mut Config, pairs: &[(&str, &str)]) -> Result<Vec<&'static str>, String> {
    let pairs: Vec<_> = pairs.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
    set(config, &pairs).map_err(|ClientError(text)| text.into_owned())
}

#[test]
fn nothing_given_is_a_working_node() {
    let Loaded { config, ignored, file } = load(&[]).unwrap();
    assert_eq!((config.port, config.bind.len(), file), (9221, 1, None));
    assert!(config.bind[0].ip.is_loopback() && ignored.is_empty());
    assert!(config.cores >= 1 && config.memory_budget >= MEMORY_BUDGET_MIN_BYTES);
    assert_eq!(config.data_dir, Path::new("./haypile-data"));
    assert_eq!(config.slots(), SlotHash::Crc32 { slots: 1024 });
    assert_eq!(config.core_port(0), None);
}

#[test]
fn flags_win_over_the_file_and_the_file_over_defaults() {
    let text = "port = 7000\ntimeout_s = 9\nmemory_budget = \"512MiB\"\nshard_aware_ports = true\n";
    let config = load_text(".toml", text, &["--port", "7001", "--slot-hash=crc16"]).unwrap().config;
    assert_eq!((config.port, config.timeout_s, config.tcp_keepalive_s), (7001, 9, 300));
    assert_eq!((config.memory_budget, config.core_port(0)), (512 << 20, Some(7002)));
    assert_eq!(config.slots(), SlotHash::Crc16);
}

#[test]
fn every_flag_works() {
    let args = "--port 1 --bind 0.0.0.0 --data-dir /d --cores 2 --shards 4 --memory-budget 2GiB \
                --appendfsync always --databases 3 --requirepass p --instance-mode classic \
                --default-slot-num 8 --slot-hash crc32 --log-format json --loglevel debug \
                --shard-aware-ports on --shard-aware-port-base 100 --maxclients 5 --timeout 6 \
                --tcp-keepalive 7 --binlog-segment-bytes 1MiB --binlog-retention-bytes 2mb \
                --binlog-retention-hours 8 --cold-threads 9 --pin-cpus 0,2-3 --restart-seconds 11";
    let config = load(&args.split_whitespace().collect::<Vec<_>>()).unwrap().config;
    let shown: Vec<String> =
        PARAMS.iter().map(|param| format!("{}={}", param.flag, param.show(&config))).collect();
    for expect in [
        "port=1",
        "bind=0.0.0.0",
        "data-dir=/d",
        "cores=2",
        "shards=4",
        "memory-budget=2147483648",
        "appendfsync=always",
        "databases=3",
        "requirepass=p",
        "instance-mode=classic",
        "default-slot-num=8",
        "log-format=json",
        "loglevel=debug",
        "shard-aware-ports=yes",
        "shard-aware-port-base=100",
        "maxclients=5",
        "timeout=6",
        "tcp-keepalive=7",
        "binlog-segment-bytes=1048576",
        "binlog-retention-bytes=2097152",
        "binlog-retention-hours=8",
        "cold-threads=9",
        "restart-seconds=11",
        "pin-cpus=0,2-3",
    ] {
        assert!(shown.iter().any(|line| line == expect), "{expect} not in {shown:?}");
    }
    assert_eq!(config.core_port(1), Some(101));
}

#[test]
fn mistakes_in_a_file_name_the_file_the_line_and_a_way_out() {
    for (text, line, part) in [
        ("# x\nprot = 1\n", 2, "did you mean `port`?"),
        ("port = 1\n\nmaxmemory = 5\n", 3, "called `memory_budget`"),
        ("port = 70000\n", 1, "port: argument must be between 0 and 65535 inclusive"),
        ("port = \"7000\"\n", 1, "port: expected an integer"),
        ("port = 1.5\n", 1, "port: expected an integer"),
        ("port = 1\nport = 2\n", 2, "duplicate"),
        ("appendfsync = \"sometimes\"\n", 1, "one of the following: everysec, always, no"),
        ("shard_aware_ports = \"on\"\n", 1, "expected true or false"),
        ("memory_budget = \"lots\"\n", 1, "memory value"),
        ("bind = [1]\n", 1, "expected a string"),
        ("[network]\nport = 1\n", 1, "unknown key `network`"),
        ("port = \n", 1, ""),
        ("pin_cpus = \"3-1\"\n", 1, "'3-1'"),
    ] {
        let error = load_text(".toml", text, &[]).unwrap_err();
        let ConfigError::Line { line: at, why, .. } = &error else { panic!("{text}: {error:?}") };
        assert_eq!(*at, line, "{text}: {error}");
        assert!(why.contains(part), "{text}: {error}");
        assert!(error.to_string().contains(&format!(".toml, line {line}: ")), "{error}");
    }
    let error = load(&["-c", "/nonexistent/haypile.toml"]).unwrap_err().to_string();
    assert!(error.contains("/nonexistent/haypile.toml: No such file"), "{error}");
}

#[test]
fn mistakes_on_the_command_line_are_refused() {
    let usage = load(&["--prot", "1"]).unwrap_err();
    assert!(matches!(usage, ConfigError::Usage(_)) && usage.to_string().contains("--port"), "{usage}");
    let error = load(&["--port", "x"]).unwrap_err().to_string();
    assert_eq!(error, "--port x: argument couldn't be parsed into an integer");
    let long = "s".repeat(600);
    assert!(!load(&["--requirepass", &long]).unwrap_err().to_string().contains("sss"));
    for (args, part) in [
        (&["--memory-budget", "1MiB"][..], "at least"),
        (&["--instance-mode", "sharding", "--replicaof", "h 1"], "SLOTSSLAVEOF"),
        (&["--cores", "3", "--pin-cpus", "0-1"], "only 2 CPUs"),
        (&["--port", "65535", "--shard-aware-ports", "on"], "65535"),
        (&["--port", "7000", "--shard-aware-ports", "on", "--shard-aware-port-base", "7000"], "`port`"),
        (&["--port", "0"], "clients need"),
        (&["--port", "7000", "--tls-port", "7000"], "`port` is 7000, too"),
        (&["--port", "7000", "--tls-port", "7001", "--shard-aware-ports", "on"], "farther away"),
        (&["--tls-replication", "yes", "--instance-mode", "sharding"], "both or none"),
    ] {
        let error = load(args).unwrap_err();
        assert!(matches!(error, ConfigError::Conflict(_)) && error.to_string().contains(part), "{error}");
    }
}

#[test]
fn others_are_told_the_port_of_their_kind() {
    let of = |text: &str| load(&text.split(' ').collect::<Vec<_>>()).unwrap().config;
    let plain = of("--port 7000 --tls-port 7100 --shard-aware-ports on --cores 2");
    assert_eq!(
        (plain.link_port(), plain.core_port(1), plain.core_tls_port(1)),
        (7000, Some(7002), Some(7102))
    );
    assert_eq!((plain.ports_apart(false), plain.ports_apart(true)), (0, 100));
    assert_eq!(plain.announced_for_tls(7002), Some(7102));
    let links = "--tls-replication on --tls-cluster on --instance-mode sharding --cluster-announce-port 80";
    let sharded = of(&format!("--port 7000 --tls-port 7100 {links} --cluster-announce-tls-port 443"));
    assert_eq!((sharded.replica_port(), sharded.announced_link_port()), (7100, 443));
    assert_eq!((sharded.ports_apart(false), sharded.ports_apart(true)), (80 - 443, 0));
    let alone = "--port 0 --tls-port 7100 --shard-aware-ports on --cores 1 --cluster-announce-tls-port 443";
    let alone = of(alone);
    assert_eq!(alone.announced_link_port(), 443);
    assert!(!alone.has_plain_port() && alone.core_tls_port(0) == Some(7101));
}

#[test]
fn help_and_the_default_file_show_every_parameter() {
    let asked = |flag| match load(&[flag]) {
        Err(ConfigError::Asked(text)) => text,
        other => panic!("{other:?}"),
    };
    let (help, printed) = (asked("--help"), asked("--print-config"));
    for param in PARAMS {
        assert!(help.contains(&format!("--{}", param.flag)), "{}", param.flag);
    }
    // With every key switched on, the printed file must mean the same as no file at all.
    let keys: String = printed
        .lines()
        .filter_map(|line| line.strip_prefix("# "))
        .filter(|l| l.contains(" = "))
        .fold(String::new(), |all, line| all + line + "\n");
    assert_eq!(keys.lines().count(), PARAMS.len(), "{keys}");
    let mut config = Config { port: 1, databases: 99, ..Config::default() };
    apply_file(keys.as_bytes(), Format::Toml, &mut config).unwrap_or_else(|e| panic!("{e:?}\n{keys}"));
    assert_eq!(config, Config::default());
    assert!(load_text(".toml", &printed, &[]).is_ok());
}

const REDIS_FILE: &str = r#"# A primary of the shop's sessions
bind 127.0.0.1 -::1
protected-mode yes
port 6380
tcp-backlog 1024
timeout 30
tcp-keepalive 60
daemonize yes
loglevel verbose
databases 4
save 900 1
save 300 10
requirepass "open \"sesame\""
rename-command FLUSHALL ""
maxclients 2000
maxmemory 512mb
maxmemory-policy allkeys-lru
appendonly yes
APPENDFSYNC always
no-appendfsync-on-rewrite no
client-output-buffer-limit normal 64mb 0 0
client-output-buffer-limit replica 256mb 64mb 60
slowlog-log-slower-than 5000
cluster-enabled no
min-replicas-to-write 0
tls-port 6390
tls-dh-params-file redis.dh
replicaof 10.0.0.1 6379
hz 10
"#;

#[test]
fn a_redis_file_is_understood() {
    let Loaded { config, ignored, .. } = load_text(".conf", REDIS_FILE, &["--port", "6381"]).unwrap();
    assert_eq!((config.port, config.tcp_backlog, config.timeout_s, config.databases), (6381, 1024, 30, 4));
    assert_eq!(config.requirepass.as_bytes(), b"open \"sesame\"");
    assert_eq!((config.memory_budget, config.appendfsync), (512 << 20, Fsync::Always));
    assert_eq!(config.client_output_buffer_limit.normal.hard_bytes, 64 << 20);
    assert_eq!((config.loglevel, config.bind.len()), (LogLevel::Verbose, 2));
    let loud: Vec<&str> = ignored.iter().filter(|i| i.danger.is_some()).map(|i| i.key.as_str()).collect();
    assert_eq!(loud, ["rename-command", "tls-dh-params-file"]);
    assert_eq!((config.maxmemory_policy, config.max_disk_bytes), (EvictionPolicy::AllkeysLru, 0));
    assert_eq!(config.tls_port, 6390);
    assert_eq!(config.primary(), Ok(Some(("10.0.0.1".to_owned(), 6379))));
    let quiet: Vec<&str> = ignored.iter().filter(|i| i.danger.is_none()).map(|i| i.key.as_str()).collect();
    let expect = "daemonize save save appendonly no-appendfsync-on-rewrite \
                  cluster-enabled hz";
    assert_eq!(quiet, expect.split_whitespace().collect::<Vec<_>>());
    assert_eq!(
        ignored[0].to_string(),
        "configuration, line 8: `daemonize` has no meaning here and is ignored"
    );
    assert!(ignored.iter().any(|i| i.to_string().contains("`tls-dh-params-file` is NOT in force: not")));
}

#[test]
fn a_line_that_contradicts_what_holds_here_is_told() {
    let said = |line: &str| {
        let [ignored] = &load_text(".conf", format!("port 1\n{line}\n"), &[]).unwrap().ignored[..] else {
            panic!("{line} is ignored, and nothing else")
        };
        ignored.to_string()
    };
    let stale = said("replica-serve-stale-data no");
    assert!(stale.contains("is NOT in force: replicas answer with the data that they have"), "{stale}");
    for (name, other) in [
        ("slave-serve-stale-data", "no"),
        ("replica-announced", "no"),
        ("replica-read-only", "no"),
        ("cluster-replica-no-failover", "yes"),
        ("bind-source-addr", "10.0.0.1"),
    ] {
        assert!(said(&format!("{name} {other}")).contains("NOT in force"), "{name}");
        let mut config = Config::default();
        assert!(change(&mut config, &[(name, other)]).is_err(), "{name}");
        let (_, now) = get(&config, name.as_bytes()).pop().expect("it is shown");
        assert!(said(&format!("{name} \"{now}\"")).ends_with("has no meaning here and is ignored"), "{name}");
    }
}

const PIKA_FILE: &str = "\
# Pika of the shop
port : 9222
thread-num : 1
thread-pool-size : 12
log-path : ./log/
db-path : /var/lib/pika/db
write-buffer-size : 268435456
timeout : 60
requirepass : secret word
requirepass : another
masterauth :
userpass : weak
userblacklist : FLUSHALL,CONFIG
instance-mode : classic
databases : 1
default-slot-num : 512
expire-logs-days : 2
expire-logs-nums : 10
binlog-file-size : 100M
maxclients : 20000  # more than Redis
loglevel : info
max-client-response-size : 1g
slaveof : 10.0.0.1:9221
slotmigrate : no
";

#[test]
fn a_file_that_binds_nothing_listens_where_its_server_did() {
    let listens =
        |text| load_text(".conf", text, &[]).unwrap().config.bind.iter().any(|at| !at.ip.is_loopback());
    assert!(listens("port : 9222\n"), "Pika's");
    assert!(!listens("port : 9222\nbind : 127.0.0.1\n"));
    assert!(
        !listens("port : 9222\nnetwork-interface : lo\n") && listens("port : 9222\nnetwork-interface :\n")
    );
    assert!(listens("port 6380\n") && listens("port 6380\nrequirepass x\n"));
}

#[test]
fn without_a_password_a_file_of_redis_serves_this_machine_only() {
    let serves = |ending, text: &str, client: &str| {
        let config = load_text(ending, text, &["--bind", "0.0.0.0"]).unwrap().config;
        config.serves(client.parse().unwrap(), config.requirepass.is_set())
    };
    for text in ["port 1\n", "port 1\nprotected-mode yes\n", "port 1\nrequirepass \"\"\n"] {
        assert!(!serves(".conf", text, "192.0.2.1") && !serves(".conf", text, "2001:db8::1"), "{text}");
        for own in ["127.0.0.1", "127.1.2.3", "::1", "::ffff:127.0.0.1"] {
            assert!(serves(".conf", text, own), "{text}: {own}");
        }
    }
    for text in ["port 1\nprotected-mode no\n", "port 1\nrequirepass x\n", "port : 1\n"] {
        assert!(serves(".conf", text, "192.0.2.1"), "{text}");
    }
    assert!(serves(".toml", "port = 1\n", "192.0.2.1"), "as it is bound");
    assert!(!serves(".toml", "protected_mode = true\n", "192.0.2.1"));
}

#[test]
fn what_a_pika_file_says_about_access_is_not_lost_in_silence() {
    let loud = |text| {
        let ignored = load_text(".conf", text, &[]).unwrap().ignored;
        ignored.iter().filter(|i| i.danger.is_some()).map(|i| i.key.clone()).collect::<Vec<_>>()
    };
    assert_eq!(loud("port : 1\nnetwork-interface : eth1\n"), ["network-interface"]);
    assert_eq!(loud("port : 1\nnetwork-interface : eth1\nbind : 10.0.0.1\n"), [""; 0]);
    assert_eq!(loud("port : 1\nuserpass :\nrequirepass : x\n"), ["userpass"]);
    assert_eq!(loud("port : 1\nuserpass : x\nrequirepass :\n"), ["userpass"]);
    assert_eq!(loud("port : 1\nuserpass :\nrequirepass :\n"), [""; 0]);
}

#[test]
fn a_pika_file_is_understood() {
    let Loaded { config, ignored, .. } = load_text(".conf", PIKA_FILE, &[]).unwrap();
    assert_eq!((config.port, config.timeout_s, config.maxclients), (9222, 60, 20_000));
    assert_eq!(
        (config.instance_mode, config.slots()),
        (InstanceMode::Classic, SlotHash::Crc32 { slots: 512 })
    );
    assert_eq!((config.binlog_retention_hours, config.binlog_retention_bytes), (48, 1_048_576_000));
    assert_eq!(config.requirepass.as_bytes(), b"secretword", "the first one, without blanks");
    assert_eq!(config.data_dir, Path::new("/var/lib/pika/db"));
    assert_eq!(
        (config.loglevel, config.client_output_buffer_limit.normal.hard_bytes),
        (LogLevel::Notice, 1 << 30)
    );
    assert_eq!(config.cores, load(&[]).unwrap().config.cores, "thread-num is not a number of CPUs");
    let loud: Vec<&str> = ignored.iter().filter(|i| i.danger.is_some()).map(|i| i.key.as_str()).collect();
    assert_eq!(loud, ["requirepass"]);
    assert_eq!((config.userpass.as_bytes(), &config.userblacklist[..]), (&b"weak"[..], "FLUSHALL,CONFIG"));
    assert_eq!(config.primary(), Ok(Some(("10.0.0.1".to_owned(), 9221))));
}

/// "slots" in GBK.
const GBK: &[u8] = b"\xb2\xdb";

#[test]
fn text_in_other_encodings_matters_only_where_it_is_used() {
    for (comment, line, password) in [
        (&b"port : 1\n# "[..], &b"\npidfile : "[..], &b"\nrequirepass : "[..]),
        (b"port 1\n# ", b"\ndbfilename ", b"\nrequirepass "),
    ] {
        let text = [comment, GBK, line, GBK].concat();
        assert_eq!(load_text(".conf", &text, &[]).unwrap().config.port, 1);
        let path = file(".conf", &text);
        let mut config = load(&["-c", path.to_str().unwrap()]).unwrap().config;
        change(&mut config, &[("timeout", "5")]).unwrap();
        rewrite_file(&config, Some(&path)).unwrap();
        assert!(fs::read(&path).unwrap().starts_with(&text), "it stays as it was");
        let error = load_text(".conf", [&text, password, GBK].concat(), &[]).unwrap_err().to_string();
        assert!(error.contains("line 4: requirepass: the value is not UTF-8"), "{error}");
    }
    let error = load_text(".toml", [b"port = 1\n# ", GBK].concat(), &[]).unwrap_err().to_string();
    assert!(error.contains("line 2: not UTF-8"), "{error}");
    let utf16 = load_text(".conf", b"\xff\xfep\0o\0", &[]).unwrap_err().to_string();
    assert!(utf16.contains("save it as UTF-8"), "{utf16}");
    for text in ["port = 7", "port 7", "port : 7"] {
        assert_eq!(load_text("", format!("\u{feff}{text}\r\n"), &[]).unwrap().config.port, 7, "{text}");
    }
}

#[test]
fn mistakes_in_foreign_files_are_refused_with_their_line() {
    for (text, line, part) in [
        ("port 1\ninclude /nowhere/other.conf\n", 2, "/nowhere/other.conf: No such file"),
        ("port abc\n", 1, "port: argument couldn't be parsed into an integer"),
        ("port 1\nrequirepass \"open\n", 2, "unbalanced quotes"),
        ("port 1\nrequirepass tea # ours\n", 2, "a comment needs a line of its own"),
        ("port 1\nbind 127.0.0.1 # ours\n", 2, "a comment needs a line of its own"),
        ("port 1\nmasterauth green tea\n", 2, "wrong number of arguments"),
        ("port 1\nrequirepass\n", 2, "wrong number of arguments"),
        ("# ours\rport 1\rport abc\r", 3, "port: argument couldn't be parsed"),
        ("port : 1\nnonsense\n", 2, "expected `key : value`"),
        ("port : 1\nexpire-logs-nums : many\n", 2, "expire-logs-nums: argument couldn't"),
    ] {
        match load_text(".conf", text, &[]).unwrap_err() {
            ConfigError::Line { line: at, why, .. } => {
                assert!(at == line && why.contains(part), "{text}: {why}")
            }
            other => panic!("{text}: {other:?}"),
        }
    }
}

#[test]
fn lines_may_end_with_a_carriage_return() {
    for (ending, text) in [
        (".conf", "# ours\rport 7000\rrequirepass tea\r"),
        (".conf", "# ours\rport : 7000\rrequirepass : tea\r"),
        (".toml", "# ours\rport = 7000\rrequirepass = \"tea\"\r"),
    ] {
        let config = load_text(ending, text, &[]).unwrap().config;
        assert_eq!((config.port, config.requirepass.as_bytes()), (7000, &b"tea"[..]), "{text:?}");
    }
}

#[test]
fn the_printed_file_has_what_the_given_file_and_the_flags_say() {
    let flags = ["--print-config", "--timeout", "9"];
    let Err(ConfigError::Asked(printed)) = load_text(".conf", "port 7000\nrequirepass \"t e a\"\n", &flags)
    else {
        panic!("nothing is printed");
    };
    let config = load_text(".toml", printed, &[]).unwrap().config;
    assert_eq!((config.port, config.requirepass.as_bytes(), config.timeout_s), (7000, &b"t e a"[..], 9));
    assert!(matches!(load_text(".conf", "port abc\n", &flags), Err(ConfigError::Line { .. })));
}

#[test]
fn config_get_answers_all_names_that_match() {
    let config = load(&["--memory-budget", "64MiB"]).unwrap().config;
    assert_eq!(get(&config, b"MaxMemory"), [("maxmemory", "67108864".to_owned())]);
    let names: Vec<&str> = get(&config, b"max*").into_iter().map(|(name, _)| name).collect();
    assert_eq!(names[..3], ["maxclients", "maxmemory-clients", "maxmemory"]);
    assert_eq!(get(&config, b"appendonly"), [("appendonly", "yes".to_owned())]);
    assert_eq!(get(&config, b"save"), [("save", String::new())]);
    assert_eq!(get(&config, b"binlog-retention-hours")[0].1, "168");
    assert_eq!(get(&config, b"dir"), [("dir", "./haypile-data".to_owned())]);
    assert!(get(&config, b"nosuch").is_empty());
}

/// The texts were taken from redis-server 7.0.15.
#[test]
fn config_set_refuses_in_redis_words() {
    let failed = |name: &str, why: &str| {
        format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {why}")
    };
    let unknown = |name: &str| format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'");
    let not_a_number = "argument couldn't be parsed into an integer";
    let config = Config::default();
    for (pairs, expect) in [
        (&[("nosuch", "1")][..], unknown("nosuch")),
        (&[("timeout", "4"), ("nosuch", "3")], unknown("nosuch")),
        (&[("No SuCh'", "1")], unknown("No SuCh'")),
        (&[("a\r\n+OK", "1")], unknown("a  +OK")),
        (&[("databases", "x")], failed("databases", "can't set immutable config")),
        (&[("databases", "3"), ("nosuch", "3")], failed("databases", "can't set immutable config")),
        (&[("APPENDONLY", "no")], failed("APPENDONLY", "can't set immutable config")),
        (&[("dir", "/x")], failed("dir", "can't set protected config")),
        (&[("timeout", "x")], failed("timeout", not_a_number)),
        (&[("TIMEOUT", "x")], failed("timeout", not_a_number)),
        (&[("timeout", "x"), ("maxclients", "y")], failed("timeout", not_a_number)),
        (&[("timeout", "-1")], failed("timeout", "argument must be between 0 and 2147483647 inclusive")),
        (&[("maxclients", "0")], failed("maxclients", "argument must be between 1 and 4294967295 inclusive")),
        (&[("timeout", "x"), ("TIMEOUT", "5")], failed("TIMEOUT", "duplicate parameter")),
        (&[("timeout", "x"), ("timeout", "5"), ("nosuch", "2")], failed("timeout", "duplicate parameter")),
        (
            &[("appendfsync", "foo")],
            failed("appendfsync", "argument(s) must be one of the following: everysec, always, no"),
        ),
        (&[("logfile", "x")], failed("logfile", "can't set immutable config")),
        (
            &[("proto-max-bulk-len", "100")],
            failed(
                "proto-max-bulk-len",
                "argument must be between 1048576 and 9223372036854775807 inclusive",
            ),
        ),
        (
            &[("client-query-buffer-limit", "1.5gb")],
            failed("client-query-buffer-limit", "argument must be a memory value"),
        ),
        (
            &[("client-output-buffer-limit", "normal 1 2")],
            failed("client-output-buffer-limit", "Wrong number of arguments in buffer limit configuration."),
        ),
    ] {
        let mut changed = config.clone();
        let (error, mut sent) = (change(&mut changed, pairs).unwrap_err(), Vec::new());
        encode(&Reply::Error(ClientError::new(error)), Protocol::Resp2, &mut sent);
        assert_eq!(String::from_utf8_lossy(&sent), format!("-{expect}\r\n"), "{pairs:?}");
        assert_eq!(changed, config, "{pairs:?} changed something");
    }
}

#[test]
fn config_set_changes_all_or_nothing() {
    let mut config = Config::default();
    let named = change(&mut config, &[("timeout", "4"), ("AppendFsync", "ALWAYS")]);
    assert_eq!(named, Ok(vec!["timeout_s", "appendfsync"]));
    assert_eq!((config.timeout_s, config.appendfsync), (4, Fsync::Always));
    let before = config.clone();
    assert!(change(&mut config, &[("timeout", "5"), ("maxclients", "x")]).is_err());
    assert_eq!(config, before);
    change(&mut config, &[("client-output-buffer-limit", "normal 1mb 2kb 3"), ("requirepass", "a b")])
        .unwrap();
    assert_eq!(
        config.client_output_buffer_limit.normal,
        OutputLimit { hard_bytes: 1 << 20, soft_bytes: 2048, soft_s: 3 }
    );
    assert!(set(&mut config, &[(&b"requirepass"[..], &b"\xff"[..])]).is_err());
}

/// `rewrite`, as text.
fn rewrite_text(config: &Config, text: &str, format: Format) -> Result<String, ClientError> {
    rewrite(config, text.as_bytes(), format).map(|text| String::from_utf8(text).expect("as the original"))
}

/// What is rewritten must be read back as what holds, and all else must stay.
fn rewritten(text: &str, format: Format, pairs: &[(&str, &str)]) -> String {
    let mut config = Config::default();
    apply_file(text.as_bytes(), format, &mut config).unwrap();
    change(&mut config, pairs).unwrap();
    let out = rewrite_text(&config, text, format).unwrap();
    let mut again = Config::default();
    apply_file(out.as_bytes(), format, &mut again).unwrap();
    assert_eq!(again, config, "{out}");
    assert_eq!(rewrite_text(&config, &out, format).unwrap(), out, "a second rewrite changes nothing");
    out
}

#[test]
fn rewriting_keeps_comments_and_order() {
    let text = "# mine\nport = 7000   # why\ntimeout_s=3# soon\n\nappendfsync = \"no\"\n# end";
    assert_eq!(rewritten(text, Format::Toml, &[]), text);
    let pairs =
        [("timeout", "60"), ("requirepass", "a \"b\"\n[x]\nport = 1"), ("client-query-buffer-limit", "64mb")];
    let out = rewritten(text, Format::Toml, &pairs);
    let kept = "# mine\nport = 7000   # why\ntimeout_s=60# soon\n\nappendfsync = \"no\"\n# end\n";
    assert!(out.starts_with(&format!("{kept}\n# Generated by CONFIG REWRITE\nrequirepass = ")), "{out}");
    assert!(out.ends_with("client_query_buffer_limit = \"64MiB\"\n"), "{out}");

    let out = rewritten(
        REDIS_FILE,
        Format::Redis,
        &[
            ("timeout", "31"),
            ("client-output-buffer-limit", "pubsub 1 2 3"),
            ("client-query-buffer-limit", "64mb"),
            ("requirepass", "x\ny \"z\""),
        ],
    );
    assert!(out.starts_with("# A primary of the shop's sessions\nbind 127.0.0.1 -::1\n"), "{out}");
    assert!(out.contains("\ntimeout 31\n") && out.contains("\nrequirepass \"x\\x0ay \\\"z\\\"\"\n"), "{out}");
    assert!(out.contains("\nAPPENDFSYNC always\n") && out.contains("\nsave 900 1\nsave 300 10\n"), "{out}");
    assert_eq!(out.matches("client-output-buffer-limit").count(), 1, "{out}");
    assert!(out.ends_with("\n# Generated by CONFIG REWRITE\nclient-query-buffer-limit 67108864\n"), "{out}");

    let pairs = [
        ("maxclients", "5"),
        ("appendfsync", "always"),
        ("replica-priority", "0"),
        ("client-output-buffer-limit", "normal 1 1 1"),
    ];
    let out = rewritten(PIKA_FILE, Format::Pika, &pairs);
    assert!(out.contains("\nslave-priority : 0\n"), "Pika knows no other name: {out}");
    assert!(
        out.contains("\nmaxclients : 5\nloglevel : info\n") && out.contains("\nappendfsync : always\n"),
        "{out}"
    );
}

#[test]
fn what_only_a_start_has_computed_is_not_written() {
    let text = "port = 7000\n";
    let flags = ["--cluster", "file:///nowhere/shop", "--cluster-consistency", "majority"];
    let mut config = load_text(".toml", text, &flags).unwrap().config;
    assert!(config.bound_clients(700));
    assert_eq!((config.maxclients, config.consensus_level, config.slot_forward), (700, 1, true));
    assert_eq!(rewrite_text(&config, text, Format::Toml).unwrap(), text);
    assert_eq!(rewrite_text(&config, "port 7000\n", Format::Redis).unwrap().matches("maxclients").count(), 0);
    let refused = change(&mut config, &[("maxclients", "701")]).unwrap_err();
    assert!(refused.ends_with("specified number of clients, try with 700"), "{refused}");
    change(&mut config, &[("maxclients", "700"), ("consensus-level", "2")]).unwrap();
    let out = rewrite_text(&config, text, Format::Toml).unwrap();
    assert!(out.ends_with("\nmaxclients = 700\nconsensus_level = 2\n"), "{out}");
}

#[test]
fn the_primary_is_written_in_the_format_of_the_file_and_removed_again() {
    for (format, text, line) in [
        (Format::Redis, "port 1\n", "replicaof h 7\n"),
        (Format::Redis, "slaveof other 1\nport 1\n", "slaveof h 7\n"),
        (Format::Pika, "port : 1\nslaveof : 10.0.0.1:9\n", "slaveof : h:7\n"),
        (Format::Toml, "port = 1\n", "replicaof = \"h 7\"\n"),
    ] {
        let mut config = Config::default();
        apply_file(text.as_bytes(), format, &mut config).unwrap();
        config.replicaof = "h 7".into();
        let out = rewrite_text(&config, text, format).unwrap();
        assert!(out.contains(line), "{out}");
        let mut again = Config::default();
        apply_file(out.as_bytes(), format, &mut again).unwrap();
        assert_eq!(again, config, "{out}");
        config.replicaof = String::new();
        let out = rewrite_text(&config, &out, format).unwrap();
        let mut again = Config::default();
        apply_file(out.as_bytes(), format, &mut again).unwrap();
        assert_eq!(again, config, "{out}");
    }
    let hostile = Config { replicaof: "a\nrequirepass x 7".into(), ..Config::default() };
    let out = rewrite_text(&hostile, "port 1\n", Format::Redis).unwrap();
    let mut again = Config::default();
    apply_file(out.as_bytes(), Format::Redis, &mut again).unwrap();
    assert!(!again.requirepass.is_set(), "{out}");
}

#[test]
fn users_are_read_back_whatever_their_patterns_contain() {
    let users = [r#"ann on nopass ~it's:* ~"a\b" (~it's +get) +get"#, "bob off ~\u{3000}:* -@all"];
    for (format, text) in
        [(Format::Redis, "port 1\n"), (Format::Pika, "port : 1\n"), (Format::Toml, "port = 1\n")]
    {
        let mut config = Config::default();
        apply_file(text.as_bytes(), format, &mut config).unwrap();
        config.users = UserLines::new(users.map(str::to_owned).to_vec());
        let out = rewrite_text(&config, text, format).unwrap();
        let mut again = Config::default();
        apply_file(out.as_bytes(), format, &mut again).unwrap();
        assert_eq!(again, config, "{out}");
    }
}

#[test]
fn a_value_that_the_format_cannot_hold_is_not_written() {
    let mut config = Config::default();
    change(&mut config, &[("requirepass", "x\nslaveof : evil")]).unwrap();
    let ClientError(text) = rewrite_text(&config, "port : 1\n", Format::Pika).unwrap_err();
    assert_eq!(text, "ERR Rewriting config file: requirepass: Pika's format cannot hold this value");
    let ClientError(text) = rewrite_text(&config, "port = x\n", Format::Toml).unwrap_err();
    assert!(text.starts_with("ERR Rewriting config file: line 1: "), "{text}");
}

#[test]
fn a_file_is_replaced_whole_and_keeps_its_permissions() {
    use std::os::unix::fs::PermissionsExt;
    let path = file(".toml", b"# mine\ntimeout_s = 3\n");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    let mut config = load(&["-c", path.to_str().unwrap()]).unwrap().config;
    change(&mut config, &[("timeout", "5")]).unwrap();
    rewrite_file(&config, Some(&path)).unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), "# mine\ntimeout_s = 5\n");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    assert_eq!(
        rewrite_file(&config, None),
        Err(ClientError::fixed("ERR The server is running without a config file"))
    );
}

#[test]
fn a_cluster_has_one_database() {
    assert_eq!(load(&["--databases", "7"]).unwrap().config.databases, 7);
    assert_eq!(load(&["--databases", "7", "--slot-hash", "crc16"]).unwrap().config.databases, 1);
}

/// The answer to `CONFIG GET *` of Redis 7.2.
const OF_REDIS: &str = "\
    acl-pubsub-default aclfile acllog-max-len active-defrag-cycle-max active-defrag-cycle-min \
    active-defrag-ignore-bytes active-defrag-max-scan-fields active-defrag-threshold-lower \
    active-defrag-threshold-upper active-expire-effort activedefrag activerehashing always-show-logo \
    aof-disable-auto-gc aof-load-truncated aof-rewrite-incremental-fsync aof-timestamp-enabled \
    aof-use-rdb-preamble aof_rewrite_cpulist appenddirname appendfilename appendfsync appendonly \
    auto-aof-rewrite-min-size auto-aof-rewrite-percentage bgsave_cpulist bind bind-source-addr bio_cpulist \
    busy-reply-threshold client-output-buffer-limit client-query-buffer-limit \
    cluster-allow-pubsubshard-when-down cluster-allow-reads-when-down cluster-allow-replica-migration \
    cluster-announce-bus-port cluster-announce-hostname cluster-announce-human-nodename \
    cluster-announce-ip cluster-announce-port cluster-announce-tls-port cluster-config-file \
    cluster-enabled cluster-link-sendbuf-limit cluster-migration-barrier cluster-node-timeout cluster-port \
    cluster-preferred-endpoint-type cluster-replica-no-failover cluster-replica-validity-factor \
    cluster-require-full-coverage cluster-slave-no-failover cluster-slave-validity-factor \
    crash-log-enabled crash-memcheck-enabled daemonize databases dbfilename dir disable-thp dynamic-hz \
    enable-debug-command enable-module-command enable-protected-configs hash-max-listpack-entries \
    hash-max-listpack-value hash-max-ziplist-entries hash-max-ziplist-value hll-sparse-max-bytes hz \
    ignore-warnings io-threads io-threads-do-reads jemalloc-bg-thread latency-monitor-threshold \
    latency-tracking latency-tracking-info-percentiles lazyfree-lazy-eviction lazyfree-lazy-expire \
    lazyfree-lazy-server-del lazyfree-lazy-user-del lazyfree-lazy-user-flush lfu-decay-time lfu-log-factor \
    list-compress-depth list-max-listpack-size list-max-ziplist-size locale-collate logfile loglevel \
    lua-time-limit masterauth masteruser maxclients maxmemory maxmemory-clients \
    maxmemory-eviction-tenacity maxmemory-policy maxmemory-samples min-replicas-max-lag \
    min-replicas-to-write min-slaves-max-lag min-slaves-to-write no-appendfsync-on-rewrite \
    notify-keyspace-events oom-score-adj oom-score-adj-values pidfile port proc-title-template \
    propagation-error-behavior protected-mode proto-max-bulk-len rdb-del-sync-files \
    rdb-save-incremental-fsync rdbchecksum rdbcompression repl-backlog-size repl-backlog-ttl \
    repl-disable-tcp-nodelay repl-diskless-load repl-diskless-sync repl-diskless-sync-delay \
    repl-diskless-sync-max-replicas repl-ping-replica-period repl-ping-slave-period repl-timeout \
    replica-announce-ip replica-announce-port replica-announced replica-ignore-disk-write-errors \
    replica-ignore-maxmemory replica-lazy-flush replica-priority replica-read-only \
    replica-serve-stale-data replicaof requirepass sanitize-dump-payload save server_cpulist \
    set-max-intset-entries set-max-listpack-entries set-max-listpack-value set-proc-title \
    shutdown-on-sigint shutdown-on-sigterm shutdown-timeout slave-announce-ip slave-announce-port \
    slave-ignore-maxmemory slave-lazy-flush slave-priority slave-read-only slave-serve-stale-data slaveof \
    slowlog-log-slower-than slowlog-max-len socket-mark-id stop-writes-on-bgsave-error \
    stream-node-max-bytes stream-node-max-entries supervised syslog-enabled syslog-facility syslog-ident \
    tcp-backlog tcp-keepalive timeout tls-auth-clients tls-ca-cert-dir tls-ca-cert-file tls-cert-file \
    tls-ciphers tls-ciphersuites tls-client-cert-file tls-client-key-file tls-client-key-file-pass \
    tls-cluster tls-dh-params-file tls-key-file tls-key-file-pass tls-port tls-prefer-server-ciphers \
    tls-protocols tls-replication tls-session-cache-size tls-session-cache-timeout tls-session-caching \
    tracking-table-max-keys unixsocket unixsocketperm zset-max-listpack-entries zset-max-listpack-value \
    zset-max-ziplist-entries zset-max-ziplist-value";

#[test]
fn every_parameter_of_redis_is_known() {
    let names: Vec<&str> = OF_REDIS.split_whitespace().collect();
    assert_eq!(names.len(), 196);
    for name in names {
        let config = Config::default();
        let found = get(&config, name.as_bytes());
        let [(known, value)] = &found[..] else { panic!("{name}: {found:?}") };
        assert_eq!(*known, name);
        // What holds may be set, unless nothing may.
        let mut changed = config.clone();
        match change(&mut changed, &[(name, value)]) {
            Ok(_) => assert_eq!(get(&changed, name.as_bytes()), found, "{name}"),
            Err(error) => assert!(error.contains("can't set"), "{name}: {error}"),
        }
    }
}

#[test]
fn what_chooses_nothing_is_taken_and_shown() {
    let mut config = Config::default();
    let pairs = [
        ("hz", "100"),
        ("Slave-Lazy-Flush", "yes"),
        ("hash-max-ziplist-value", "1kb"),
        ("rdbcompression", "NO"),
    ];
    assert_eq!(change(&mut config, &pairs), Ok(Vec::new()));
    for (name, value) in [
        ("hz", "100"),
        ("replica-lazy-flush", "yes"),
        ("hash-max-listpack-value", "1024"),
        ("rdbcompression", "no"),
    ] {
        assert_eq!(get(&config, name.as_bytes()), [(name, value.to_owned())]);
    }
    for (pairs, why) in [
        (&[("hz", "x")][..], "argument couldn't be parsed into an integer"),
        (
            &[("repl-diskless-load", "x")],
            "argument(s) must be one of the following: disabled, on-empty-db, swapdb",
        ),
        (&[("lua-time-limit", "1"), ("busy-reply-threshold", "2")], "duplicate parameter"),
        (&[("hz", "7"), ("appendonly", "no")], "can't set immutable config"),
        (&[("tls-dh-params-file", "redis.dh")], "can't set immutable config"),
        (&[("stop-writes-on-bgsave-error", "yes")], "can't set immutable config"),
        (&[("maxmemory-clients", "101%")], "percentage argument must be less or equal to 100"),
        (&[("maxmemory-clients", "much")], "argument must be a memory or percent value"),
        (&[("repl-backlog-size", "10gb")], "can't set immutable config"),
    ] {
        let before = config.clone();
        let refused = change(&mut config, pairs).expect_err(why);
        assert!(refused.ends_with(why), "{refused}");
        assert_eq!(config, before);
    }
}

#[test]
fn without_a_port_clients_need_another_way() {
    for (flags, port, admin) in [
        (&["--port", "0", "--tls-port", "6380"][..], Ok(()), Some(6480)),
        (&["--port", "0", "--unixsocket", "/tmp/s"], Ok(()), None),
        (&["--port", "0"], Err("clients need `tls_port` or `unixsocket`"), None),
        (
            &["--port", "0", "--tls-port", "6380", "--instance-mode", "sharding"],
            Err("other nodes need it"),
            None,
        ),
    ] {
        match (load_text(".toml", "", flags), port) {
            (Ok(loaded), Ok(())) => {
                assert_eq!(loaded.config.admin_address().unwrap().map(|address| address.port()), admin);
            }
            (Err(error), Err(why)) => assert!(error.to_string().contains(why), "{error}"),
            (loaded, _) => panic!("{flags:?}: {loaded:?}"),
        }
    }
}
