//! Command templates with placeholders. Knows RESP's request format, not what a command means.

use crate::keys::Keys;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};
use std::ops::RangeInclusive;

/// Placeholder for the digits of a newly drawn key (as in redis-benchmark).
pub const DRAWN: &str = "__rand_int__";
/// Placeholder for the digits of the last key again.
const SAME: &str = "__same_int__";
/// Placeholder for the digits of the key after the last one.
const NEXT: &str = "__next_int__";
/// Placeholder for the digits of a new key.
const NEW: &str = "__new_int__";
/// Placeholder for the value (as in redis-benchmark).
const DATA: &str = "__data__";
/// The beginning of `__below_N__`, the placeholder for a random number below N.
pub const BELOW: &str = "__below_";
/// Placeholder for the number of an element. It counts through the command, and goes on in the next pass over the keys.
const ELEMENT: &str = "__element__";

/// The expected reply; any other counts as an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// A status line.
    Status,
    /// A number.
    Integer,
    /// A bulk string or nil.
    Bulk,
    /// A bulk string or nil; with `--verify`, the value must belong to the key.
    Value,
    /// An array.
    Many,
    /// An array with the values of neighbouring keys.
    Values,
    /// Anything but an error.
    Any,
}

#[derive(Debug, PartialEq, Eq)]
enum Part {
    /// Literal bytes, including RESP's own.
    Text(Vec<u8>),
    Drawn,
    Same,
    Next,
    New,
    Data,
    /// A whole word, since its length depends on the number, which has no leading zeros.
    Numbered {
        before: String,
        number: Number,
        after: String,
    },
}

#[derive(Debug, PartialEq, Eq)]
enum Number {
    Below(u64),
    /// With the number of elements before it in the command.
    Element(u64),
}

/// Parameters with which the placeholders of a run are filled.
pub struct Filling {
    /// Number of digits of a key.
    pub digits: usize,
    /// Range of the length of values, bytes.
    pub value_bytes: RangeInclusive<usize>,
    /// Bytes from which values are cut.
    pub pool: Vec<u8>,
    /// Whether each value begins with the digits of its key, so that a reader can check it.
    pub marked: bool,
    /// Percentage of each value that is one repeated letter. The rest is drawn anew instead of being cut from the
    /// pool, so that a server which compresses many values together finds nothing twice.
    pub compressible: Option<u8>,
}

impl Filling {
    /// `random`: values of random bytes, which do not compress, instead of one repeated letter as in
    /// redis-benchmark.
    pub fn new(
        digits: usize,
        value_bytes: RangeInclusive<usize>,
        random: bool,
        marked: bool,
        rng: &mut SmallRng,
    ) -> Filling {
        // Longer than any value, so that values can start at different offsets.
        let length = value_bytes.end() + (64 << 10);
        let pool = if random { (0..length).map(|_| rng.random()).collect() } else { vec![b'x'; length] };
        Filling { digits, value_bytes, pool, marked, compressible: None }
    }
}

/// A command with placeholders.
#[derive(Debug)]
pub struct Template {
    parts: Vec<Part>,
    /// How often it has the placeholder for an element.
    elements: u64,
    /// The expected reply.
    pub expect: Expect,
}

impl Template {
    /// Builds a command from its words. `digits` must be the same as in the `Filling` used later.
    pub fn new<S: AsRef<str>>(words: &[S], expect: Expect, digits: usize) -> Template {
        let mut template = Template { parts: Vec::new(), elements: 0, expect };
        template.text(format!("*{}\r\n", words.len()).as_bytes());
        for word in words {
            template.word(word.as_ref(), digits);
        }
        template
    }

    /// A literal line, for PING's inline form.
    pub fn inline(line: &str, expect: Expect) -> Template {
        Template { parts: vec![Part::Text(format!("{line}\r\n").into_bytes())], elements: 0, expect }
    }

    fn text(&mut self, bytes: &[u8]) {
        match self.parts.last_mut() {
            Some(Part::Text(text)) => text.extend_from_slice(bytes),
            _ => self.parts.push(Part::Text(bytes.to_vec())),
        }
    }

    fn word(&mut self, word: &str, digits: usize) {
        if word == DATA {
            return self.parts.push(Part::Data);
        }
        for (blank, part) in [(DRAWN, Part::Drawn), (SAME, Part::Same), (NEXT, Part::Next), (NEW, Part::New)]
        {
            if let Some((before, after)) = word.split_once(blank) {
                self.text(format!("${}\r\n{before}", before.len() + digits + after.len()).as_bytes());
                self.parts.push(part);
                return self.text(format!("{after}\r\n").as_bytes());
            }
        }
        let (before, number, after) = if let Some((before, bound, after)) = below(word) {
            (before, Number::Below(bound), after)
        } else if let Some((before, after)) = word.split_once(ELEMENT) {
            self.elements += 1;
            (before, Number::Element(self.elements - 1), after)
        } else {
            return self.text(format!("${}\r\n{word}\r\n", word.len()).as_bytes());
        };
        self.parts.push(Part::Numbered { before: before.to_owned(), number, after: after.to_owned() });
    }

    /// Appends the command with its placeholders filled. `key` is the last drawn key, which is read and
    /// updated. Draws keys until `accepts` returns true.
    pub fn write(
        &self,
        out: &mut Vec<u8>,
        filling: &Filling,
        keys: &Keys,
        rng: &mut SmallRng,
        key: &mut u64,
        accepts: &dyn Fn(u64) -> bool,
    ) {
        for part in &self.parts {
            match part {
                Part::Text(text) => out.extend_from_slice(text),
                Part::Data => write_value(out, filling, rng, *key),
                Part::Numbered { before, number, after } => {
                    let number = match number {
                        Number::Below(bound) => rng.random_range(0..*bound),
                        Number::Element(place) => keys.pass() * self.elements + place,
                    };
                    write_numbered(out, before, number, after);
                }
                Part::Drawn => {
                    *key = until(accepts, || keys.draw(rng));
                    write_digits(out, *key, filling.digits);
                }
                Part::Same => write_digits(out, *key, filling.digits),
                Part::Next => {
                    *key = keys.after(*key);
                    write_digits(out, *key, filling.digits);
                }
                Part::New => {
                    *key = until(accepts, || keys.insert());
                    write_digits(out, *key, filling.digits);
                }
            }
        }
    }
}

/// What stands before `__below_N__` in a word, N, and what stands after it; `None` unless N is above 0.
pub fn below(word: &str) -> Option<(&str, u64, &str)> {
    let (before, rest) = word.split_once(BELOW)?;
    let (bound, after) = rest.split_once("__")?;
    Some((before, bound.parse().ok().filter(|bound| *bound > 0)?, after))
}

fn write_length(out: &mut Vec<u8>, length: usize) {
    out.push(b'$');
    out.extend_from_slice(itoa::Buffer::new().format(length).as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn write_numbered(out: &mut Vec<u8>, before: &str, number: u64, after: &str) {
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(number);
    write_length(out, before.len() + digits.len() + after.len());
    for piece in [before, digits, after, "\r\n"] {
        out.extend_from_slice(piece.as_bytes());
    }
}

fn until(accepts: &dyn Fn(u64) -> bool, mut draw: impl FnMut() -> u64) -> u64 {
    loop {
        let key = draw();
        if accepts(key) {
            return key;
        }
    }
}

/// Appends a number with exactly `digits` digits, as in the names of keys.
pub fn write_digits(out: &mut Vec<u8>, number: u64, digits: usize) {
    let mut buffer = itoa::Buffer::new();
    let text = buffer.format(number).as_bytes();
    out.resize(out.len() + digits.saturating_sub(text.len()), b'0');
    out.extend_from_slice(&text[text.len().saturating_sub(digits)..]);
}

fn write_value(out: &mut Vec<u8>, filling: &Filling, rng: &mut SmallRng, key: u64) {
    let range = &filling.value_bytes;
    let length = if range.start() == range.end() { *range.start() } else { rng.random_range(range.clone()) };
    write_length(out, length);
    let value_at = out.len();
    if let Some(percent) = filling.compressible {
        out.resize(value_at + length, b'x');
        let random = length * usize::from(100 - percent) / 100;
        rng.fill_bytes(&mut out[value_at..value_at + random]);
    } else {
        let from = rng.random_range(0..=filling.pool.len() - length);
        out.extend_from_slice(&filling.pool[from..from + length]);
    }
    if filling.marked {
        // Of a short value, the last digits: those of different keys differ there.
        let mut mark = Vec::with_capacity(filling.digits);
        write_digits(&mut mark, key, filling.digits.min(length));
        out[value_at..value_at + mark.len()].copy_from_slice(&mark);
    }
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{Distribution, KeySpace};
    use rand::SeedableRng;

    fn written(words: &[&str], marked: bool) -> String {
        written_with(words, 16, marked)
    }

    fn written_with(words: &[&str], value_bytes: usize, marked: bool) -> String {
        let mut rng = SmallRng::seed_from_u64(1);
        let filling = Filling::new(12, value_bytes..=value_bytes, false, marked, &mut rng);
        let keys = Keys::new(Distribution::Sequential, 100, KeySpace::new(100));
        let mut out = Vec::new();
        Template::new(words, Expect::Any, 12)
            .write(&mut out, &filling, &keys, &mut rng, &mut 0, &|key| key != 0);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn blanks_are_filled_in_the_form_that_redis_benchmark_has() {
        assert_eq!(
            written(&["SET", "key:__rand_int__", "__data__"], false),
            "*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000001\r\n$16\r\nxxxxxxxxxxxxxxxx\r\n"
        );
    }

    #[test]
    fn a_marked_value_starts_with_its_key_and_neighbours_follow() {
        let text = written(
            &[
                "MSET",
                "key:__rand_int__",
                "__data__",
                "key:__next_int__",
                "__data__",
                "key:__same_int__",
                "v",
            ],
            true,
        );
        assert!(text.contains("000000000001xxxx"), "{text}");
        assert!(text.contains("000000000002xxxx"), "{text}");
        assert_eq!(text.matches("key:000000000002").count(), 2);
    }

    #[test]
    fn a_short_value_is_marked_with_the_digits_that_differ() {
        let text = written_with(&["SET", "key:__rand_int__", "__data__"], 4, true);
        assert!(text.ends_with("$4\r\n0001\r\n"), "{text}");
    }

    #[test]
    fn a_key_beyond_the_key_space_is_new() {
        assert!(written(&["SET", "key:__new_int__", "v"], false).contains("key:000000000100"));
    }

    /// The words of so many commands, over two keys in sequence.
    fn commands(text: &str, count: usize) -> Vec<Vec<String>> {
        let mut rng = SmallRng::seed_from_u64(1);
        let filling = Filling::new(1, 1..=1, false, false, &mut rng);
        let keys = Keys::new(Distribution::Sequential, 2, KeySpace::new(2));
        let template = Template::new(&text.split(' ').collect::<Vec<_>>(), Expect::Any, 1);
        let command = |_| {
            let mut out = Vec::new();
            template.write(&mut out, &filling, &keys, &mut rng, &mut 0, &|_| true);
            assert_eq!(crate::reply::first(&out).unwrap().unwrap().length, out.len());
            let mut words = Vec::new();
            crate::reply::flatten(&out, &mut words);
            words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect()
        };
        (0..count).map(command).collect()
    }

    #[test]
    fn a_number_below_a_bound_takes_every_value_and_has_no_leading_zeros() {
        let drawn = commands("HGET h f__below_12__!", 500).into_iter().map(|words| words[2].clone());
        let all: std::collections::BTreeSet<String> = drawn.collect();
        assert_eq!(all, (0..12).map(|n| format!("f{n}!")).collect());
        assert!(["__below_0__", "__below_x__", "__below_3"].iter().all(|word| below(word).is_none()));
    }

    #[test]
    fn elements_count_through_the_command_and_on_in_the_next_pass() {
        let sent = commands("SADD s__rand_int__ e__element__ e__element__", 4);
        let sent: Vec<String> = sent.iter().map(|words| words.join(" ")).collect();
        assert_eq!(sent, ["SADD s0 e0 e1", "SADD s1 e0 e1", "SADD s0 e2 e3", "SADD s1 e2 e3"]);
    }

    #[test]
    fn a_compressible_value_has_so_much_of_one_letter_and_a_new_rest() {
        let mut rng = SmallRng::seed_from_u64(1);
        for (percent, random) in [(0, 1000), (50, 500), (100, 0)] {
            let plain = Filling::new(12, 1000..=1000, false, false, &mut rng);
            let filling = Filling { compressible: Some(percent), ..plain };
            let [one, other] = [(); 2].map(|()| {
                let mut out = Vec::new();
                write_value(&mut out, &filling, &mut rng, 0);
                out.strip_prefix(b"$1000\r\n").unwrap().strip_suffix(b"\r\n").unwrap().to_vec()
            });
            assert_eq!(one[random..], vec![b'x'; 1000 - random]);
            let same = one.iter().zip(&other).take(random).filter(|(a, b)| a == b).count();
            assert!(same < 20, "{same} equal bytes at {percent} %");
        }
    }
}
