//! Commands whose work grows faster with the size of a value than Redis documents: alone, many times in a script, or many
//! times in a transaction. Work is the number of rows and elements that are read and written, so it is the same in each run.
//! And commands that log much for a small change.

use bytes::Bytes;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::{self, KeyCommand, Keys};
use haypile_commands::program::OwnArgs;
use haypile_commands::program::block::Block;
use haypile_commands::program::script::{Kind, ScriptCall};
use haypile_storage::store::tx::Effect;
use haypile_storage::store::tx::testing::{Memory, scope};
use haypile_tests::harness::{Options, Server};

const CASES: &str = include_str!("complexity.txt");
/// The smaller of the two sizes. Each value has several buckets or chunks already.
const SMALL: usize = 2_000;
/// Runs the commands in ARGV, each behind its number of words. The first must succeed.
const SCRIPT: &str = "local at, call = 1, redis.call \
    while at < #ARGV do local last = at + ARGV[at] call(unpack(ARGV, at + 1, last)) at, call = last + 1, redis.pcall end";
/// Lua cannot pass many more arguments.
const SCRIPT_WORDS_MAX: usize = 7_900;

type Words = Vec<Bytes>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Alone,
    InScript,
    InTransaction,
}

fn cases(kinds: &[&str]) -> Vec<(&'static str, &'static str)> {
    CASES.lines().filter_map(|line| line.split_once(' ')).filter(|(kind, _)| kinds.contains(kind)).collect()
}

fn command_of(line: &str) -> &'static KeyCommand {
    let line = line.to_lowercase();
    command::all().find(|of| line.starts_with(&(of.spec.name.replace('|', " ") + " "))).expect(&line)
}

fn owned(words: &[Bytes]) -> OwnArgs {
    OwnArgs::of_words(words.iter().map(|word| &word[..]))
}

fn with_number(text: &str, name: &str, number: usize) -> String {
    text.replace(&format!("m#{name}"), &format!("m{number:06}"))
        .replace(&format!("#{name}"), &number.to_string())
}

fn filled(line: &str, call: usize, n: usize, repeats: usize) -> String {
    let numbers = [("i", call), ("j", n / 2 + call), ("n", n), ("third", n / 3), ("most", n * 99 / 100)];
    let mut line = numbers.iter().fold(line.to_owned(), |line, (name, of)| with_number(&line, name, *of));
    if let Some((before, rest)) = line.split_once('<') {
        let (part, after) = rest.split_once('>').unwrap();
        let parts: Vec<_> = (1..=repeats).map(|entry| with_number(part, "e", entry)).collect();
        line = format!("{before}{}{after}", parts.join(" "));
    }
    line
}

/// Values of `n` entries each.
struct Values {
    memory: Memory,
    n: usize,
}

impl Values {
    fn new(n: usize) -> Values {
        let mut values = Values { memory: Memory::default(), n };
        for (kind, line) in cases(&["make", "each"]) {
            let command = command_of(line);
            for call in 1..=if kind == "each" { n } else { 1 } {
                let args = owned(&values.words(line, call, n));
                let (_, effects) = values.run(line, command, &args);
                values.memory.apply(&effects);
            }
        }
        values
    }

    fn words(&mut self, line: &str, call: usize, repeats: usize) -> Words {
        let line = filled(line, call, self.n, repeats);
        let word = |word: &str| match word {
            "#dump" => self.payload("DUMP zset"),
            "#header" => self.payload("BF.SCANDUMP bloom 0"),
            word => Bytes::copy_from_slice(word.as_bytes()),
        };
        line.split(' ').map(word).collect()
    }

    fn payload(&mut self, line: &str) -> Bytes {
        let args = owned(&self.words(line, 1, 0));
        let last = match self.run(line, command_of(line), &args).0 {
            Reply::Array(mut items) => items.pop().unwrap(),
            reply => reply,
        };
        let Reply::Bulk(payload) = last else { panic!("{line}: {last:?}") };
        payload.to_bytes()
    }

    /// Leaves the values as they are.
    fn run(&mut self, line: &str, command: &KeyCommand, args: &OwnArgs) -> (Reply, Vec<Effect>) {
        let done = command.execute(&mut self.memory, scope(), &args.args());
        let reply = done.reply.expect(line);
        assert!(!matches!(reply, Reply::Error(_) | Reply::Again(_)), "{line}: {reply:?}");
        (reply, done.effects)
    }

    /// The mean work of so many calls. None if a script cannot make them.
    fn work(&mut self, line: &str, way: Way, calls: usize) -> Option<f64> {
        let all: Vec<Words> = (1..=calls).map(|call| self.words(line, call, self.n / 3)).collect();
        let command = command_of(line);
        let programs = match way {
            Way::Alone => all.iter().map(|words| (command, owned(words))).collect(),
            Way::InScript if all[0].len() > SCRIPT_WORDS_MAX || command.spec.has(command::flag::NOSCRIPT) => {
                return None;
            }
            Way::InScript => vec![script_of(all)],
            Way::InTransaction => {
                let mut block = Block::new(scope().table, &[]);
                all.iter().for_each(|words| block.push(command, scope().table, &owned(words).args()));
                vec![(block.command(), block.into_args())]
            }
        };
        (self.memory.row_reads, self.memory.element_reads) = (0, 0);
        let written: usize =
            programs.iter().map(|(command, args)| self.run(line, command, args).1.len()).sum();
        Some((self.memory.row_reads + self.memory.element_reads + written as u64) as f64 / calls as f64)
    }
}

fn script_of(calls: Vec<Words>) -> (&'static KeyCommand, OwnArgs) {
    let counted = |words: Words| [vec![words.len().to_string().into()], words].concat();
    let rest = owned(&calls.into_iter().flat_map(counted).collect::<Words>());
    ScriptCall {
        name: "eval",
        kind: Kind::Script,
        protocol: Protocol::Resp2,
        what: b"",
        text: SCRIPT.as_bytes(),
        read_only: None,
        beyond: true,
        tracks: false,
        keys: 0,
        rest: rest.args(),
        caller: Vec::new(),
    }
    .program()
}

fn sweep(way: Way) {
    let (mut sizes, mut steep) = ([Values::new(SMALL), Values::new(10 * SMALL)], Vec::new());
    for (kind, line) in cases(&["1", "n", "whole"]) {
        let calls = |n: usize| match (kind, way) {
            (_, Way::Alone) => 1,
            ("1", _) => n / 10,
            _ => 2,
        };
        let [Some(small), Some(large)] = sizes.each_mut().map(|of| of.work(line, way, calls(of.n))) else {
            continue;
        };
        let growth_max = if kind == "1" { 3.0 } else { 15.0 };
        if large > small.max(1.0) * growth_max {
            steep.push(format!("{line}: {small:.0}, and {large:.0} at ten times the size"));
        }
    }
    assert!(steep.is_empty(), "{way:?}, the work of a call: {steep:#?}");
}

#[test]
fn alone_work_grows_as_redis_documents() {
    sweep(Way::Alone);
}

#[test]
#[ignore = "slow: make test-long"]
fn in_a_script_work_grows_as_redis_documents() {
    sweep(Way::InScript);
}

#[test]
#[ignore = "slow: make test-long"]
fn in_a_transaction_work_grows_as_redis_documents() {
    sweep(Way::InTransaction);
}

/// The sizes are those of a value in its row, of a sorted set in pages, and of elements.
#[test]
fn a_small_change_logs_at_most_500_bytes() {
    const NEW_VALUES: [&str; 5] = ["RENAME", "RENAMENX", "MOVE", "PFMERGE", "BF.RESERVE"];
    let (server, mut large) = (Server::start(Options::shards(1)), Vec::new());
    let (mut client, mut originals) = (server.client(), server.client());
    originals.ask("SELECT 2");
    for n in [100, 600, SMALL] {
        originals.ask("FLUSHALL");
        for (kind, line) in cases(&["make", "each"]) {
            for call in 1..=if kind == "each" { n } else { 1 } {
                assert_eq!(originals.ask(&filled(line, call, n, n)).error_text(), "", "{line}");
            }
        }
        for (_, line) in cases(&["1", "whole"]) {
            let (name, arguments) = line.split_once(' ').unwrap();
            if !command_of(line).spec.has(command::flag::WRITE) || NEW_VALUES.contains(&name) {
                continue;
            }
            client.ask("DEL result new1");
            arguments
                .split(' ')
                .for_each(|key| drop(originals.ask(&format!("COPY {key} {key} DB 0 REPLACE"))));
            let before = client.info("log_bytes");
            assert_eq!(client.ask(&filled(line, 1, n, 0)).error_text(), "", "{line}");
            let bytes = client.info("log_bytes") - before;
            // It splits a full chunk, of which one half is a new element.
            let max_bytes = if name == "LINSERT" { 1_000 } else { 500 };
            large.extend((bytes > max_bytes).then(|| format!("{line}: {bytes} bytes among {n} entries")));
        }
    }
    assert!(large.is_empty(), "{large:#?}");
}

#[test]
fn every_command_on_keys_has_a_case() {
    let swept: Vec<_> =
        cases(&["1", "n", "whole"]).iter().map(|(_, line)| command_of(line).spec.name).collect();
    let names = command::all().filter(|of| !matches!(of.spec.keys, Keys::None)).map(|of| of.spec.name);
    assert_eq!(
        names.filter(|name| !swept.contains(name)).collect::<Vec<_>>(),
        [""; 0],
        "add them to complexity.txt"
    );
}

#[test]
fn the_manual_names_each_command_that_reads_the_whole_value() {
    let (_, section) = include_str!("../../docs/commands.md").split_once("\n## What costs more").unwrap();
    let words: Vec<_> = section.split("\n## ").next().unwrap().split([' ', ',']).collect();
    for (_, line) in cases(&["whole"]) {
        assert!(words.contains(&line.split([' ', '.']).next().unwrap()), "{line}");
    }
}
