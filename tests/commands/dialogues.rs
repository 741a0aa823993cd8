//! Runs the dialogues in dialogues/*.txt (format: dialogues/README.md) against Redis 8.8 and haypile, and compares
//! every reply.

use crate::transcripts::idle_seconds_max;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::{args, repository};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

enum Step {
    Wait(Duration),
    /// A client's commands, sent in one write.
    Commands {
        client: char,
        times: usize,
        words: Vec<Vec<u8>>,
    },
    /// What a client hears without a command.
    Hears(char),
}

fn parse(line: &str) -> Step {
    if let Some(wait) = line.strip_prefix("! ") {
        let millis = wait.strip_suffix("ms").and_then(|millis| millis.parse().ok());
        return Step::Wait(Duration::from_millis(millis.unwrap_or_else(|| panic!("a time: {line}"))));
    }
    let (mut client, mut times, mut rest) = ('a', 1, line);
    if let Some((name, command)) = line.split_once(':')
        && name.len() == 1
    {
        (client, rest) = (name.chars().next().expect("one letter"), command);
    }
    if rest == "<" {
        return Step::Hears(client);
    }
    if let Some((count, command)) = rest.strip_prefix('x').and_then(|rest| rest.split_once(':'))
        && let Ok(count) = count.parse()
    {
        (times, rest) = (count, command);
    }
    Step::Commands { client, times, words: words(rest) }
}

fn words(line: &str) -> Vec<Vec<u8>> {
    let (mut words, mut word, mut quoted) = (Vec::new(), String::new(), false);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' => quoted = !quoted,
            ' ' if !quoted => words.push(std::mem::take(&mut word).into_bytes()),
            '\\' if quoted => word.push(match chars.next() {
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some(other @ ('\\' | '"')) => other,
                other => panic!("\\{other:?} in {line}"),
            }),
            c => word.push(c),
        }
    }
    assert!(!quoted, "a quote without an end: {line}");
    words.push(word.into_bytes());
    words
}

/// The replies of one server to a case, in order.
fn play(server: &Server, steps: &[(usize, Step)]) -> Vec<(usize, String)> {
    let mut clients: BTreeMap<char, Client> = BTreeMap::new();
    let (mut replies, mut numbers) = (Vec::new(), BTreeMap::new());
    let mut waited = Instant::now();
    for (line, step) in steps {
        let (name, times, words) = match step {
            Step::Wait(time) => {
                sleep(*time);
                waited = Instant::now();
                continue;
            }
            Step::Commands { client, times, words } => (client, *times, &words[..]),
            Step::Hears(client) => (client, 1, &[][..]),
        };
        let is_named = |step: &(usize, Step)| match &step.1 {
            Step::Commands { words, .. } => words.contains(&format!("@{name}").into_bytes()),
            _ => false,
        };
        let client = clients.entry(*name).or_insert_with(|| {
            let mut client = server.client();
            if steps.iter().any(is_named) {
                let number = client.ask("CLIENT ID").int().expect("a number");
                numbers.insert(format!("@{name}").into_bytes(), number.to_string().into_bytes());
            }
            client
        });
        let words: Vec<_> = words.iter().map(|word| numbers.get(word).unwrap_or(word).clone()).collect();
        if !words.is_empty() {
            client.send_all(std::iter::repeat_n(&words[..], times)).expect("the server reads");
        }
        for _ in 0..times {
            let reply = match client.read_raw() {
                // Each greets with its own version.
                Ok((Value::Map(_), _)) if words.first().is_some_and(|word| word == b"HELLO") => {
                    "hello".into()
                }
                // The second may tick while one server plays, and not while the other does.
                Ok((Value::Int(idle), _))
                    if words.get(1).is_some_and(|word| word == b"IDLETIME")
                        && idle.cast_unsigned() <= idle_seconds_max(waited.elapsed()) =>
                {
                    "used since the last wait".into()
                }
                Ok((_, raw)) => raw.escape_ascii().to_string(),
                Err(error) => format!("no reply: {:?}", error.kind()),
            };
            // A number is another one in each server.
            let named = numbers.iter().fold(reply, |reply, (name, number)| {
                let of = |number: &[u8]| format!(":{}\\r\\n", number.escape_ascii());
                reply.replace(&of(number), &of(name))
            });
            replies.push((*line, named));
        }
    }
    replies
}

fn cases(path: &Path) -> Vec<Vec<(usize, Step)>> {
    let text = fs::read_to_string(path).expect("it is a text");
    let mut cases = vec![Vec::new()];
    for (at, line) in text.lines().enumerate() {
        match line {
            "" => cases.push(Vec::new()),
            line if line.starts_with('#') => {}
            line => cases.last_mut().expect("never empty").push((at + 1, parse(line))),
        }
    }
    cases.retain(|case| !case.is_empty());
    cases
}

#[test]
fn several_clients_are_answered_as_by_redis() {
    let Some(redis) = Options::redis_8().map(Server::start) else { return };
    let ours = [1, 2].map(|cores| Server::start(Options { cores, ..Options::shards(cores) }));
    let mut paths: Vec<_> = fs::read_dir(repository().join("tests/dialogues"))
        .expect("the folder is there")
        .map(|entry| entry.expect("it can be listed").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .collect();
    paths.sort();
    assert!(!paths.is_empty());
    let mut differences = String::new();
    for path in paths {
        for case in cases(&path) {
            let right = play(&redis, &case);
            redis.client().ask("FLUSHALL");
            for server in &ours {
                let given = play(server, &case);
                server.client().ask("FLUSHALL");
                for ((line, right), (_, given)) in right.iter().zip(&given).filter(|(a, b)| a != b) {
                    let file = path.file_name().expect("it is a file").display();
                    let cores = server.options.cores;
                    writeln!(differences, "{file}:{line}, {cores} cores: {given}\n    redis-server: {right}")
                        .expect("memory takes it");
                }
            }
        }
    }
    assert!(differences.is_empty(), "\n{differences}");
}

/// With several shards, a script that uses keys which it does not name runs alone: nothing that others write meanwhile is
/// lost, in whatever database.
#[test]
fn scripts_that_do_not_name_their_keys_lose_no_update() {
    const CLIENTS: usize = 4;
    const ROUNDS: usize = 200;
    let script = "for _, k in ipairs({'a', 'b', 'c', 'd'}) do redis.call('select', 0) \
        local n = tonumber(redis.call('get', k) or '0') redis.call('set', k, n + 1) \
        redis.call('select', 2) redis.call('incr', k) end";
    let server = Server::start(Options { cores: 2, ..Options::shards(2) });
    std::thread::scope(|scope| {
        for at in 0..CLIENTS {
            let mut client = server.client();
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    match at % 2 {
                        0 => drop(client.must(&args!["EVAL", script, "0"])),
                        _ => ["a", "b", "c", "d"].into_iter().for_each(|key| {
                            client.ask(&format!("INCR {key}"));
                        }),
                    }
                }
            });
        }
    });
    let mut client = server.client();
    for (table, counted) in [(0, CLIENTS * ROUNDS), (2, CLIENTS / 2 * ROUNDS)] {
        client.ask(&format!("SELECT {table}"));
        for key in ["a", "b", "c", "d"] {
            assert_eq!(client.ask(&format!("GET {key}")).said(), counted.to_string(), "{key} in {table}");
        }
    }
}

/// A script may use keys that it has not named, on whatever shard: it sees what its connection has written before.
#[test]
fn scripts_in_a_pipeline_see_what_was_written_before_them() {
    const KEYS: usize = 8;
    let server = Server::start(Options { cores: 2, ..Options::shards(4) });
    let mut client = server.client();
    for round in 0..40 {
        // A script that has used other keys before runs alone from the start, so each is a new one.
        let script = format!("return redis.call('mget', unpack(ARGV)) -- {round}");
        let keys: Vec<String> = (0..KEYS).map(|at| format!("{round}:{at}")).collect();
        let call = |named: &str| {
            let words = ["EVAL", &script, "1", named].into_iter().chain(keys.iter().map(String::as_str));
            words.map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>()
        };
        let mut commands: Vec<_> = keys.iter().map(|key| args!["SET", key, key]).collect();
        let alone = round % 2 == 0;
        match alone {
            true => commands.push(call(&round.to_string())),
            false => commands.extend([args!["MULTI"], call(&round.to_string()), args!["EXEC"]]),
        }
        let replies = client.must_all(&commands);
        let last = replies.last().expect("there is one for each");
        let seen = if alone { last } else { &last.items()[0] };
        let seen: Vec<String> = seen.items().iter().map(Value::said).collect();
        assert_eq!(seen, keys, "in a transaction: {}", !alone);
    }
}
