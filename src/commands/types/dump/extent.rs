//! Finds the length of a value in an RDB file while the file is being received, and cuts a large collection
//! into parts.
//!
//! An RDB file does not store the length of a value: it follows from the grammar of the value's type and the
//! lengths within it. Does not decode values. Source: rdb.c of Redis 7.0 and 7.4.

use super::rest::{Length, Source};
use super::{Refused, VERSION_VALKEY, kind, put_length};
use std::ops::Range;

/// Weight of an element in a part, beside its bytes: it bounds the number of elements, however short they are. An
/// element of a list or stream may be a node that holds many.
const ELEMENT_WEIGHT: u64 = 128;

/// A part of the grammar of RDB values.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// A string in any encoding.
    Text,
    /// A length, or a number encoded like one.
    Number,
    Bytes(u64),
    /// A decimal score after a length byte, or one byte for NaN or an infinity.
    Score,
    /// A number, followed by these steps that many times.
    Times(&'static [Step]),
    /// As `Times`, but never cut into parts.
    Together(&'static [Step]),
}

use Step::{Bytes, Number, Score, Text, Times, Together};

const PENDING: Step = Times(&[Bytes(16), Bytes(8), Number]);
const HELD: Step = Times(&[Bytes(16)]);
const GROUP_1: &[Step] = &[Text, Number, Number, PENDING, Times(&[Text, Bytes(8), HELD])];
const GROUP_2: &[Step] = &[Text, Number, Number, Number, PENDING, Times(&[Text, Bytes(8), HELD])];
const GROUP_3: &[Step] = &[Text, Number, Number, Number, PENDING, Times(&[Text, Bytes(16), HELD])];
const GROUP_5: &[Step] = &[Text, Number, Number, Number, PENDING, Times(&[Text, Bytes(16), HELD]), HELD];
const NODES: Step = Times(&[Text, Text]);
const PRODUCERS: Step = Together(&[Text, Times(&[Text, Number, Number])]);
const STREAM_4: &[Step] = &idempotent_stream(GROUP_3);
const STREAM_5: &[Step] = &idempotent_stream(GROUP_5);

/// What stands behind the entries of such a stream if it has nothing else: zeros, and the default limits of idempotent ids.
const IDEMPOTENT_TAIL: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0x40, 100, 0x40, 100, 0, 0, 0];

const fn idempotent_stream(group: &'static [Step]) -> [Step; 15] {
    let mut steps = [Number; 15];
    (steps[0], steps[9], steps[12]) = (NODES, Times(group), PRODUCERS);
    steps
}

/// As `grammar`, in a file of this RDB version.
pub fn grammar_in(version: u16, kind: u8) -> Option<&'static [Step]> {
    match kind {
        kind::HASH_EXPIRING_VALKEY if version == VERSION_VALKEY => Some(&[Times(&[Text, Text, Bytes(8)])]),
        kind::HASH_EXPIRING_VALKEY.. if version == VERSION_VALKEY => None,
        kind => grammar(kind),
    }
}

/// The grammar of a value of this type of Redis, after the type byte; `None` for hashes with templates, and for types that
/// `decode` does not know.
pub fn grammar(kind: u8) -> Option<&'static [Step]> {
    Some(match kind {
        kind::LIST | kind::SET | kind::QUICKLIST_ZIPLISTS => &[Times(&[Text])],
        kind::QUICKLIST_LISTPACKS => &[Times(&[Number, Text])],
        kind::SORTED_SET => &[Times(&[Text, Bytes(8)])],
        kind::SORTED_SET_TEXT => &[Times(&[Text, Score])],
        kind::HASH => &[Times(&[Text, Text])],
        kind::HASH_EXPIRING => &[Bytes(8), Times(&[Number, Text, Text])],
        kind::HASH_EXPIRING_RC => &[Times(&[Number, Text, Text])],
        kind::HASH_EXPIRING_LISTPACK => &[Bytes(8), Text],
        kind::STREAM_1 => &[NODES, Number, Number, Number, Times(GROUP_1)],
        kind::STREAM_2 => {
            &[NODES, Number, Number, Number, Number, Number, Number, Number, Number, Times(GROUP_2)]
        }
        kind::STREAM_3 => {
            &[NODES, Number, Number, Number, Number, Number, Number, Number, Number, Times(GROUP_3)]
        }
        kind::STREAM_4 => STREAM_4,
        kind::STREAM_5 => STREAM_5,
        kind::STRING
        | kind::HASH_ZIPMAP
        | kind::LIST_ZIPLIST
        | kind::SET_INTSET
        | kind::SORTED_SET_ZIPLIST
        | kind::HASH_ZIPLIST
        | kind::HASH_LISTPACK
        | kind::SORTED_SET_LISTPACK
        | kind::SET_LISTPACK
        | kind::HASH_EXPIRING_LISTPACK_RC => &[Text],
        _ => return None,
    })
}

/// Result of a walk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reached {
    /// The value ends after this many bytes.
    End(usize),
    /// The value has at least this many bytes, more than were given.
    Beyond(u64),
    /// The collection is large: `Walk::cut` returns the first elements.
    Cut,
}

/// A value, or a part of a collection, which is a value of the same type: `head`, the bytes in `body`, `tail`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    pub head: Vec<u8>,
    /// A range of the bytes that were given to the walk.
    pub body: Range<usize>,
    pub tail: &'static [u8],
}

/// Follows a grammar through the bytes received so far. It trusts no length: it allocates nothing for it.
#[derive(Debug)]
pub struct Walk {
    max_bytes: u64,
    part_max_bytes: u64,
    at: usize,
    /// Unpacked size of what was passed.
    weight: u64,
    repetitions: Vec<Repetition>,
    /// The steps before the elements that follow, without the elements that were cut off.
    before: Vec<u8>,
    elements: Option<Elements>,
}

#[derive(Debug)]
struct Repetition {
    steps: &'static [Step],
    /// Index of the next step.
    next: usize,
    /// Number of repetitions left, including the current one.
    left: u64,
}

/// The elements that can be cut off.
#[derive(Clone, Copy, Debug)]
struct Elements {
    /// Those that were passed completely.
    count: u64,
    from: usize,
    to: usize,
    /// Number of elements behind them.
    left: u64,
    /// Index of the step behind all of them.
    next: usize,
}

impl Walk {
    /// Starts at the first byte of a value with this grammar, which must not be empty. A collection of more than
    /// `max_bytes` is cut into parts of up to `part_max_bytes`; only a single element may be longer.
    pub fn new(steps: &'static [Step], max_bytes: u64, part_max_bytes: u64) -> Walk {
        let repetitions = vec![Repetition { steps, next: 0, left: 1 }];
        Walk { max_bytes, part_max_bytes, at: 0, weight: 0, repetitions, before: Vec::new(), elements: None }
    }

    /// Starts at so many repetitions of these steps, at least one, which are never cut.
    pub fn whole(steps: &'static [Step], times: u64) -> Walk {
        let mut walk = Walk::new(steps, u64::MAX, u64::MAX);
        walk.repetitions[0].left = times;
        walk
    }

    /// Continues with the same bytes as in the last call, or more of them. Skips the contents of strings, and
    /// reads nothing twice except the length that was incomplete in the last call, and where it cuts.
    ///
    /// # Errors
    /// `Content` if a length has an encoding that RDB does not know.
    pub fn go(&mut self, bytes: &[u8]) -> Result<Reached, Refused> {
        while let Some(repetition) = self.repetitions.last_mut() {
            let Some(step) = repetition.steps.get(repetition.next) else {
                self.repetition_ends();
                continue;
            };
            let (rest, may_be_cut) = (&bytes[self.at..], matches!(step, Times(_)));
            let Measured { size, unpacked, times } = measure(*step, rest)?;
            let weight = self.weight.saturating_add(unpacked);
            if weight > self.max_bytes && self.elements.is_some_and(|elements| elements.count > 0) {
                if self.max_bytes == self.part_max_bytes {
                    return Ok(Reached::Cut);
                }
                // Begins again, now with parts.
                *self = Walk::new(self.repetitions[0].steps, self.part_max_bytes, self.part_max_bytes);
                continue;
            }
            if size > rest.len() as u64 {
                return Ok(Reached::Beyond((self.at as u64).saturating_add(size)));
            }
            repetition.next += 1;
            self.weight = weight;
            self.at += size as usize;
            if let Some((steps, left)) = times.filter(|(_, left)| *left > 0) {
                if self.elements.is_none() && may_be_cut && self.repetitions.len() == 1 {
                    self.before.extend_from_slice(&bytes[..self.at - size as usize]);
                    let next = self.repetitions[0].next;
                    self.elements = Some(Elements { count: 0, from: self.at, to: self.at, left, next });
                }
                self.repetitions.push(Repetition { steps, next: 0, left });
            }
        }
        Ok(Reached::End(self.at))
    }

    fn repetition_ends(&mut self) {
        let depth = self.repetitions.len();
        let repetition = self.repetitions.last_mut().expect("the walk has not ended");
        (repetition.next, repetition.left) = (0, repetition.left - 1);
        let left = repetition.left;
        if left == 0 {
            self.repetitions.pop();
        }
        if let Some(elements) = self.elements.as_mut().filter(|elements| depth == 2 && elements.left > 0) {
            *elements = Elements { count: elements.count + 1, to: self.at, left, ..*elements };
            self.weight = self.weight.saturating_add(ELEMENT_WEIGHT);
        }
    }

    /// The elements passed completely, when `go` has returned `Cut`. The next bytes given must be those behind
    /// them.
    pub fn cut(&mut self) -> Part {
        let Some(Elements { from, to, left, next, .. }) = self.elements else {
            unreachable!("only elements are cut off");
        };
        let tail: &[u8] = match self.repetitions[0].steps.len() {
            steps if steps == STREAM_5.len() => &IDEMPOTENT_TAIL[next - 1..],
            // Numbers and repetitions that are zero.
            steps => &[0; 9][..steps - next],
        };
        let part = Part { head: self.head(), body: from..to, tail };
        // What was read behind them is read again.
        self.repetitions[0].next = next;
        if left > 0 {
            self.repetitions.truncate(2);
            self.repetitions[1].next = 0;
            self.elements = Some(Elements { count: 0, from: 0, to: 0, left, next });
        } else {
            self.repetitions.truncate(1);
            self.before.push(0);
            self.elements = None;
        }
        (self.at, self.weight) = (0, 0);
        part
    }

    /// The value, or what is left of it, when `go` has returned `End`.
    pub fn rest(&self) -> Part {
        let from = self.elements.map_or(0, |elements| elements.from);
        Part { head: self.head(), body: from..self.at, tail: &[] }
    }

    fn head(&self) -> Vec<u8> {
        let mut head = self.before.clone();
        if let Some(elements) = self.elements {
            put_length(&mut head, elements.count);
        }
        head
    }
}

/// The size of a step that is no repetition; if its length is incomplete, a lower bound.
pub fn size(step: Step, rest: &[u8]) -> Result<u64, Refused> {
    measure(step, rest).map(|measured| measured.size)
}

struct Measured {
    /// The size of the step; if its length is incomplete, a lower bound.
    size: u64,
    /// The same, with a compressed string unpacked.
    unpacked: u64,
    times: Option<(&'static [Step], u64)>,
}

impl Measured {
    fn plain(size: u64) -> Measured {
        Measured { size, unpacked: size, times: None }
    }
}

fn measure(step: Step, rest: &[u8]) -> Result<Measured, Refused> {
    Ok(match (step, rest.first()) {
        (Bytes(size), _) => Measured::plain(size),
        (_, None) => Measured::plain(1),
        (Score, Some(253..)) => Measured::plain(1),
        (Score, Some(length)) => Measured::plain(u64::from(*length) + 1),
        (Number | Times(_) | Together(_), Some(_)) => match (step, head(rest)?) {
            (Times(steps) | Together(steps), (size, Some(Length::Bytes(left)))) => {
                Measured { times: Some((steps, left)), ..Measured::plain(size) }
            }
            (_, (_, Some(Length::Special(_)))) => return Err(Refused::Content),
            (_, (size, _)) => Measured::plain(size),
        },
        (Text, Some(_)) => text(rest)?,
    })
}

/// Size of the encoded length at the front, and the length itself if all its bytes are there.
fn head(rest: &[u8]) -> Result<(u64, Option<Length>), Refused> {
    let size: usize = match rest.first() {
        None => 1,
        Some(first) => match (first >> 6, first) {
            (0 | 3, _) => 1,
            (1, _) => 2,
            (_, 0x80) => 5,
            (_, 0x81) => 9,
            _ => return Err(Refused::Content),
        },
    };
    let length = rest.get(..size).map(|head| Source::new(head, 0).any_length()).transpose()?;
    Ok((size as u64, length))
}

fn text(rest: &[u8]) -> Result<Measured, Refused> {
    let (size, length) = head(rest)?;
    Ok(Measured::plain(size.saturating_add(match length {
        None => 0,
        Some(Length::Bytes(length)) => length,
        Some(Length::Special(form @ 0..=2)) => 1 << form,
        Some(Length::Special(3)) => return packed_text(&rest[size as usize..]),
        Some(Length::Special(_)) => return Err(Refused::Content),
    })))
}

/// A compressed string behind its first byte: the packed and the unpacked length, and the packed bytes.
fn packed_text(rest: &[u8]) -> Result<Measured, Refused> {
    let (packed_size, packed) = head(rest)?;
    let Some(packed) = packed else { return Ok(Measured::plain(1 + packed_size)) };
    let (length_size, length) = head(&rest[packed_size as usize..])?;
    let Length::Bytes(packed) = packed else { return Err(Refused::Content) };
    let size = packed.saturating_add(1 + packed_size + length_size);
    let unpacked = match length {
        Some(Length::Bytes(length)) => length.max(size),
        _ => size,
    };
    Ok(Measured { size, unpacked, times: None })
}
