//! Numbers in commands at the ends of their ranges: a sum that overflows would end the process.

use haypile_tests::harness::{EXTREMES, Options, Server, Value, split_line};
use haypile_tests::repository;
use std::fs;

/// Commands that the transcripts lack. Those that would hold up this test are not among them.
const MORE_COMMANDS: &str = "\
> SLOWLOG GET 1
> SLOWLOG STAGES 1
> CLIENT LIST ID 1
> CLIENT KILL MAXAGE 100000
> CLIENT KILL ID 1000000
> CLIENT UNBLOCK 1000000
> CLUSTER KEYSLOT 1
> CLUSTER COUNTKEYSINSLOT 1
> CLUSTER GETKEYSINSLOT 1 1
> COMMAND GETKEYS EVAL x 1 k
> CONFIG SET slowlog-max-len 1
> FAILOVER TO 127.0.0.1 1 TIMEOUT 1
> FAILOVER TIMEOUT 1
> LATENCY HISTORY 1
> MEMORY USAGE k SAMPLES 1
> SELECT 0
> SWAPDB 0 0
> SCAN 0 COUNT 1
> PURGELOGSTO write2file1
> SLOTSSCAN 1 0 COUNT 1
> SLOTSINFO 1 1
> PKSETEXAT k 1 v
> PKSCANRANGE string a z LIMIT 1
> PKHSCANRANGE h a z LIMIT 1
> SCANX string a COUNT 1
> HSCANX h a COUNT 1
> DBSLAVEOF db0 1 1
";

/// These may wait, or answer with as many entries as they are asked for: nobody waits for their reply here.
fn may_last(command: &str) -> bool {
    let name = command.split(' ').next().unwrap_or_default().to_ascii_lowercase();
    name.starts_with('b') && name.contains("pop")
        || ["blmove", "wait", "xread", "xreadgroup"].contains(&name.as_str())
        || ["srandmember", "hrandfield", "zrandmember"].contains(&name.as_str())
}

/// The others of a long command are of the same kind.
const NUMBERS_MAX: usize = 6;

/// The command with each of its numbers in turn replaced by each extreme.
fn variants(args: &[Vec<u8>]) -> Vec<Vec<Vec<u8>>> {
    let has_digit = |arg: &Vec<u8>| arg.len() < 30 && arg.iter().any(u8::is_ascii_digit);
    let numbers = (1..args.len()).filter(|at| has_digit(&args[*at])).take(NUMBERS_MAX);
    let replaced = |at: usize| {
        EXTREMES.map(|extreme| {
            let mut variant = args.to_vec();
            variant[at] = extreme.into();
            variant
        })
    };
    numbers.flat_map(replaced).collect()
}

/// Runs the commands of a transcript, before each its variants.
fn run_with_extremes(server: &mut Server, text: &str) {
    let mut client = server.client();
    for case in text.split("\n\n") {
        let mut left_alone = Vec::new();
        client.ask("SELECT 0");
        client.ask("FLUSHALL");
        for line in case.lines().filter(|line| line.starts_with('>')) {
            let command = line.split_once(' ').expect("a marker and a command").1;
            let Some(args) = split_line(command) else { continue };
            let mut calls = variants(&args);
            if may_last(command) {
                for call in &calls {
                    let mut client = server.client();
                    client.send(call).expect("the server reads");
                    left_alone.push(client);
                }
                continue;
            }
            calls.push(args);
            let sent = client.send_all(calls.iter().map(Vec::as_slice));
            let answered = sent.and_then(|()| calls.iter().try_for_each(|_| client.read().map(drop)));
            assert!(answered.is_ok() && server.alive(), "after {command}:\n{}", server.log_tail());
        }
    }
}

#[test]
fn every_number_in_a_command_may_be_extreme() {
    let mut server = Server::start(Options::shards(2));
    run_with_extremes(&mut server, MORE_COMMANDS);
    let dir = repository().join("tests/transcripts");
    let mut files: Vec<_> =
        fs::read_dir(dir).expect("it is there").flatten().map(|file| file.path()).collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "txt"));
    files.sort();
    assert!(files.len() > 20);
    for file in files {
        run_with_extremes(&mut server, &fs::read_to_string(file).expect("it is text"));
    }
    assert_eq!(server.client().ask("PING"), Value::Simple(b"PONG".to_vec()));
}
