//! The workloads by name: redis-benchmark's tests, YCSB's workloads, loading, and a command given by the user.

use crate::keys::Distribution;
use crate::template::{self, Expect, Template};
use rand::RngExt;
use rand::rngs::SmallRng;

/// An operation of a workload, which is counted and timed as a whole.
pub struct Operation {
    /// Its name in the results.
    pub name: &'static str,
    /// One variant is chosen at random. Its commands are sent together; the operation ends with the last reply.
    pub variants: Vec<Vec<Template>>,
}

/// What a run does: its operations, and how their keys are chosen.
pub struct Workload {
    /// Its name.
    pub name: String,
    /// Operations with their weights.
    pub operations: Vec<(u32, Operation)>,
    /// The distribution that the workload prescribes, if it does.
    pub distribution: Option<Distribution>,
    /// Whether it uses every key of the key space exactly once.
    pub every_key_once: bool,
}

impl Workload {
    /// Chooses the next operation and returns its index.
    pub fn choose(&self, rng: &mut SmallRng) -> usize {
        if self.operations.len() == 1 {
            return 0;
        }
        let all: u32 = self.operations.iter().map(|(weight, _)| weight).sum();
        let mut at = rng.random_range(0..all);
        for (number, (weight, _)) in self.operations.iter().enumerate() {
            if at < *weight {
                return number;
            }
            at -= weight;
        }
        unreachable!("the draw is below the sum of the weights")
    }
}

use Expect::{Bulk, Integer, Many, Status, Value, Values};

/// redis-benchmark's tests, in its order (redis-benchmark.c of Redis 7).
const REDIS_BENCHMARK: &[(&str, &str, Expect)] = &[
    ("ping_mbulk", "PING", Status),
    ("set", "SET key:__rand_int__ __data__", Status),
    ("get", "GET key:__rand_int__", Value),
    ("incr", "INCR counter:__rand_int__", Integer),
    ("lpush", "LPUSH mylist __data__", Integer),
    ("rpush", "RPUSH mylist __data__", Integer),
    ("lpop", "LPOP mylist", Bulk),
    ("rpop", "RPOP mylist", Bulk),
    ("sadd", "SADD myset element:__rand_int__", Integer),
    ("hset", "HSET myhash element:__rand_int__ __data__", Integer),
    ("spop", "SPOP myset", Bulk),
    ("zadd", "ZADD myzset __rand_int__ element:__rand_int__", Integer),
    ("zpopmin", "ZPOPMIN myzset", Many),
    ("lrange_100", "LRANGE mylist 0 99", Many),
    ("lrange_300", "LRANGE mylist 0 299", Many),
    ("lrange_500", "LRANGE mylist 0 499", Many),
    ("lrange_600", "LRANGE mylist 0 599", Many),
    ("xadd", "XADD mystream * myfield __data__", Bulk),
];

const READ: &str = "GET key:__rand_int__";
const UPDATE: &str = "SET key:__rand_int__ __data__";
const INSERT: &str = "SET key:__new_int__ __data__";

/// Stands between commands of the user that are sent together, as one operation.
const THEN: &str = "__then__";
/// Stands between operations of the user, of which one is chosen at random.
const OR: &str = "__or__";

/// Longest scan of YCSB; lengths are uniform from one.
const LONGEST_SCAN: usize = 100;

/// The names of all tests, for the help text.
pub fn names() -> String {
    let tests: Vec<&str> = REDIS_BENCHMARK.iter().map(|(name, ..)| *name).collect();
    format!("ping_inline, {}, mset, hget, load, mixed, ycsb-a to ycsb-f", tests.join(", "))
}

/// The workload with this name. `write_percent` is used only by `mixed`.
///
/// # Errors
/// A message for the user if there is none.
pub fn named(name: &str, digits: usize, write_percent: u32) -> Result<Workload, String> {
    let one = |operation: &'static str, templates: Vec<Template>| {
        vec![(1, Operation { name: operation, variants: vec![templates] })]
    };
    let part = |weight: u32, operation: &'static str, text: &str, expect: Expect| {
        let words: Vec<&str> = text.split(' ').collect();
        (weight, Operation { name: operation, variants: vec![vec![Template::new(&words, expect, digits)]] })
    };
    let ycsb = |operations, distribution| (operations, Some(distribution), false);
    use Distribution::{Latest, Sequential, Zipfian};
    let (operations, distribution, every_key_once) = match name {
        "ping_inline" => (one("ping_inline", vec![Template::inline("PING", Status)]), None, false),
        "mset" => {
            let words: Vec<&str> = ["MSET"]
                .into_iter()
                .chain(["key:__rand_int__", "__data__"].into_iter().cycle().take(20))
                .collect();
            (one("mset", vec![Template::new(&words, Status, digits)]), None, false)
        }
        "hget" => (vec![part(1, "hget", "HGET myhash element:__rand_int__", Bulk)], None, false),
        "load" => (vec![part(1, "insert", UPDATE, Status)], Some(Sequential), true),
        "mixed" => (
            vec![
                part(100 - write_percent, "read", READ, Value),
                part(write_percent, "update", UPDATE, Status),
            ],
            None,
            false,
        ),
        "ycsb-a" => ycsb(vec![part(50, "read", READ, Value), part(50, "update", UPDATE, Status)], Zipfian),
        "ycsb-b" => ycsb(vec![part(95, "read", READ, Value), part(5, "update", UPDATE, Status)], Zipfian),
        "ycsb-c" => ycsb(vec![part(1, "read", READ, Value)], Zipfian),
        "ycsb-d" => ycsb(vec![part(95, "read", READ, Value), part(5, "insert", INSERT, Status)], Latest),
        "ycsb-e" => ycsb(vec![(95, scans(digits)), part(5, "insert", INSERT, Status)], Zipfian),
        "ycsb-f" => {
            let again = ["SET", "key:__same_int__", "__data__"];
            let both = vec![
                Template::new(&["GET", "key:__rand_int__"], Value, digits),
                Template::new(&again, Status, digits),
            ];
            let modify = Operation { name: "read-modify-write", variants: vec![both] };
            ycsb(vec![part(50, "read", READ, Value), (50, modify)], Zipfian)
        }
        other => match REDIS_BENCHMARK.iter().find(|(known, ..)| *known == other) {
            Some((known, text, expect)) => (vec![part(1, known, text, *expect)], None, false),
            None => return Err(format!("there is no test '{other}'; there are {}", names())),
        },
    };
    Ok(Workload { name: name.to_owned(), operations, distribution, every_key_once })
}

/// Commands given by the user, with placeholders.
///
/// # Errors
/// A message for the user if a command is empty, or a range of numbers is.
pub fn own(words: &[String], digits: usize) -> Result<Workload, String> {
    let variant = |words: &[String]| -> Result<Vec<Template>, String> {
        words.split(|word| word == THEN).map(|words| own_command(words, digits)).collect()
    };
    let variants = words.split(|word| word == OR).map(variant).collect::<Result<_, _>>()?;
    Ok(Workload {
        name: words.join(" "),
        operations: vec![(1, Operation { name: "command", variants })],
        distribution: None,
        every_key_once: false,
    })
}

fn own_command(words: &[String], digits: usize) -> Result<Template, String> {
    if words.is_empty() {
        return Err(format!("{THEN} and {OR} need a command on each side"));
    }
    let is_bad_range = |word: &&String| word.contains(template::BELOW) && template::below(word).is_none();
    if let Some(word) = words.iter().find(is_bad_range) {
        return Err(format!("in '{word}', the N of __below_N__ is not a number above 0"));
    }
    // Of other commands it is not known whose value they read.
    let is_get =
        matches!(words, [verb, key] if verb.eq_ignore_ascii_case("get") && key.contains(template::DRAWN));
    Ok(Template::new(words, if is_get { Value } else { Expect::Any }, digits))
}

/// YCSB's scan for strings: an MGET of a random number of neighbouring keys.
fn scans(digits: usize) -> Operation {
    let scan = |length: usize| {
        let neighbours = std::iter::repeat_n("key:__next_int__", length - 1);
        let words: Vec<&str> = ["MGET", "key:__rand_int__"].into_iter().chain(neighbours).collect();
        vec![Template::new(&words, Values, digits)]
    };
    Operation { name: "scan", variants: (1..=LONGEST_SCAN).map(scan).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn every_name_of_the_help_text_is_known() {
        for name in
            names().replace("ycsb-a to ycsb-f", "ycsb-a, ycsb-b, ycsb-c, ycsb-d, ycsb-e, ycsb-f").split(", ")
        {
            assert!(named(name, 12, 50).is_ok(), "{name}");
        }
        assert!(named("getset", 12, 50).is_err());
    }

    #[test]
    fn operations_come_by_their_weights() {
        let workload = named("ycsb-b", 12, 50).unwrap();
        let mut rng = SmallRng::seed_from_u64(3);
        let updates = (0..10_000).filter(|_| workload.choose(&mut rng) == 1).count();
        assert!((400..600).contains(&updates), "{updates}");
    }

    fn own_of(text: &str) -> Result<Workload, String> {
        own(&text.split(' ').map(str::to_owned).collect::<Vec<_>>(), 12)
    }

    #[test]
    fn own_commands_are_sent_together_or_instead_of_each_other() {
        let workload = own_of("GET k__rand_int__ __or__ LPUSH l v __then__ LTRIM l 0 9").unwrap();
        let expected = |templates: &Vec<Template>| templates.iter().map(|t| t.expect).collect();
        let variants: Vec<Vec<Expect>> = workload.operations[0].1.variants.iter().map(expected).collect();
        assert_eq!(variants, [vec![Value], vec![Expect::Any; 2]]);
    }

    #[test]
    fn an_empty_command_or_range_is_refused() {
        for text in ["PING __then__", "__or__ PING", "PING __or__ __then__ PING", "GET __below_0__"] {
            assert!(own_of(text).is_err(), "{text}");
        }
    }
}
