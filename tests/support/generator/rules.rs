//! How far the replies of two servers must agree: completely, except for differences due to time, order or
//! chance.

use super::short;
use super::xinfo::without_defaults;
use crate::harness::Value;
use std::time::Duration;

/// Replies that contain a time may differ by the time between the two commands.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
/// Any later time in milliseconds can only come from the clock.
const THIS_CENTURY_MS: i64 = 1_700_000_000_000;
/// The bytes of a HyperLogLog that cache its count, which Redis updates in PFCOUNT.
const KEPT_COUNT: std::ops::Range<usize> = 8..16;

/// A reply, decoded and as bytes.
pub type Raw = (Value, Vec<u8>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    Bytes,
    /// Integers that depend on the clock, in this unit. Negative ones have another meaning and must be equal.
    Clock {
        unit_ms: i64,
    },
    /// Seconds since the last use. haypile may have forgotten an old use, and then reports less.
    Idle,
    /// OBJECT ENCODING. A row does not record all that Redis's choice depends on.
    Encoding,
    /// An array in any order; of fields and values if `pairs`.
    AnyOrder {
        pairs: bool,
    },
    /// As `AnyOrder` if one of the servers stores the key as a hash table, otherwise in order.
    TableOrder {
        pairs: bool,
    },
    /// SORT. Entries of equal weight may be in any order, and so may unsorted entries of a hash table. The same
    /// holds for texts with zero bytes, which Redis compares only up to the first one unless it stores the
    /// result.
    Sorted {
        ties: bool,
        zero_ends: bool,
    },
    /// Scores. 0 and -0 are equal: haypile stores no negative zero, and a weight may turn the sign.
    Scores,
    /// The nearest members; those at equal distances may be in any order.
    Nearest,
    /// A range by name in the set at `key`, whose scores may differ. Redis's result is then a matter of chance
    /// unless the set is small.
    LexRange {
        key: usize,
    },
    /// Complete iterations must find the same elements. The word at `cursor` is the first cursor.
    WholeScan {
        cursor: usize,
    },
    /// Both return an existing key, or none.
    SomeKey,
    /// Random members: the same number, and the other server must have each of them.
    Picked,
    /// Random members that were removed: the same number. Those that Redis removed are then restored, and those
    /// that haypile removed are removed there too.
    Popped,
    /// Payloads of DUMP, which later commands use on both servers.
    Payload,
    /// The bytes of a HyperLogLog, except for the cached count.
    Registers,
    /// Times and idle times may occur anywhere in the reply; Redis's figures of its radix tree are ignored.
    StreamState,
    /// An id that haypile took from the clock; the other server gets it as an argument.
    NewId,
}

impl Rule {
    pub fn of(args: &[Vec<u8>]) -> Rule {
        let word = |at: usize| args.get(at).map(|arg| arg.to_ascii_uppercase()).unwrap_or_default();
        let has = |option: &[u8]| args.iter().skip(2).any(|arg| arg.eq_ignore_ascii_case(option));
        match word(0).as_slice() {
            b"TTL" | b"EXPIRETIME" => Rule::Clock { unit_ms: 1_000 },
            b"PTTL" | b"PEXPIRETIME" => Rule::Clock { unit_ms: 1 },
            b"OBJECT" if word(1) == b"IDLETIME" => Rule::Idle,
            b"OBJECT" if word(1) == b"ENCODING" => Rule::Encoding,
            b"KEYS" | b"SINTER" | b"SUNION" | b"SDIFF" => Rule::AnyOrder { pairs: false },
            b"HKEYS" | b"HVALS" | b"SMEMBERS" => Rule::TableOrder { pairs: false },
            b"HGETALL" => Rule::TableOrder { pairs: true },
            b"SORT" | b"SORT_RO" => Rule::Sorted {
                ties: has(b"BY") && !has(b"STORE"),
                zero_ends: has(b"ALPHA") && !has(b"STORE"),
            },
            b"SCAN" if word(1) == b"0" => Rule::WholeScan { cursor: 1 },
            b"HSCAN" | b"SSCAN" | b"ZSCAN" if matches!(word(2).as_slice(), b"0" | b" 0") => {
                Rule::WholeScan { cursor: 2 }
            }
            b"RANDOMKEY" => Rule::SomeKey,
            b"SRANDMEMBER" | b"HRANDFIELD" | b"ZRANDMEMBER" => Rule::Picked,
            b"SPOP" => Rule::Popped,
            _ if word(1).starts_with(b"LEX:") => Rule::Bytes,
            b"ZLEXCOUNT" | b"ZRANGEBYLEX" | b"ZREVRANGEBYLEX" | b"ZREMRANGEBYLEX" => {
                Rule::LexRange { key: 1 }
            }
            b"ZRANGE" if has(b"BYLEX") => Rule::LexRange { key: 1 },
            b"ZRANGESTORE" if has(b"BYLEX") => Rule::LexRange { key: 2 },
            b"GEOSEARCH"
            | b"GEORADIUS"
            | b"GEORADIUSBYMEMBER"
            | b"GEORADIUS_RO"
            | b"GEORADIUSBYMEMBER_RO" => Rule::Nearest,
            b"DUMP" => Rule::Payload,
            b"GET" => Rule::Registers,
            b"XPENDING" | b"XINFO" => Rule::StreamState,
            b"XADD" if entry_id_at(args).is_some_and(|at| args[at] == b"*") => Rule::NewId,
            [b'Z', ..] | [b'B', b'Z', ..] => Rule::Scores,
            _ => Rule::Bytes,
        }
    }

    /// Whether two replies can be compared without further commands.
    pub fn suits_pipeline(self) -> bool {
        !matches!(
            self,
            Rule::WholeScan { .. }
                | Rule::Sorted { .. }
                | Rule::LexRange { .. }
                | Rule::SomeKey
                | Rule::Picked
                | Rule::Popped
                | Rule::Payload
                | Rule::NewId
        )
    }

    /// Compares two replies, as far as that is possible without further commands. Times may differ by `tolerance`.
    pub fn judge(self, ours: &Raw, theirs: &Raw, tolerance: Duration) -> Verdict {
        if ours.1 == theirs.1 {
            return Verdict::Same;
        }
        let same = match self {
            _ if errors_alike(&ours.0, &theirs.0) => true,
            Rule::Clock { unit_ms } => within_clock(&ours.0, &theirs.0, unit_ms, tolerance),
            Rule::Idle => match (ours.0.int(), theirs.0.int()) {
                (Some(a), Some(b)) if a >= 0 && b >= 0 => a <= b + tolerance.as_secs() as i64,
                _ => false,
            },
            Rule::Encoding if ours.0.bytes().and(theirs.0.bytes()).is_some() => return Verdict::SameForType,
            Rule::AnyOrder { pairs } => same_in_any_order(&ours.0, &theirs.0, pairs),
            Rule::TableOrder { pairs } if same_in_any_order(&ours.0, &theirs.0, pairs) => {
                return Verdict::SameInTable;
            }
            Rule::Sorted { ties: true, .. } => {
                matches!((&ours.0, &theirs.0), (Value::Array(a), Value::Array(b)) if a.len() == b.len())
            }
            Rule::Sorted { zero_ends: true, .. } => {
                let has_zero = |item: &Value| item.bytes().is_some_and(|bytes| bytes.contains(&0));
                ours.0.items().iter().any(has_zero) && same_in_any_order(&ours.0, &theirs.0, false)
            }
            Rule::Scores => plus_zero(&ours.0) == plus_zero(&theirs.0),
            Rule::Nearest => match (&ours.0, &theirs.0) {
                (Value::Array(a), Value::Array(b)) if a.len() == b.len() => return Verdict::SameAmongTies,
                _ => false,
            },
            Rule::Registers => match (ours.0.bytes(), theirs.0.bytes()) {
                (Some(a), Some(b)) => registers(a).is_some() && registers(a) == registers(b),
                _ => false,
            },
            Rule::StreamState => {
                same_but_for_clock(&without_defaults(&ours.0), &without_defaults(&theirs.0), tolerance)
            }
            _ => false,
        };
        if same { Verdict::Same } else { Verdict::Differs }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Same,
    Differs,
    /// They agree if one of the servers stores the key as a hash table.
    SameInTable,
    /// They agree if the members that differ are equally far away.
    SameAmongTies,
    /// Two encodings, which agree if `may_be_encoded` says so for the type of the key.
    SameForType,
}

/// Whether haypile may name this encoding where Redis names the other one.
pub fn may_be_encoded(kind: &str, ours: &str, theirs: &str) -> bool {
    match kind {
        // Redis 8 embeds the key too, which leaves less room for the value.
        "string" => (ours, theirs) == ("embstr", "raw"),
        // Redis stays with listpackex when no field expires any more.
        "hash" => ours.starts_with("listpack") && theirs.starts_with("listpack"),
        // Redis never returns from a hash table, and chooses by the number of arguments.
        "set" => ours == "hashtable" || theirs == "hashtable",
        "zset" => (ours, theirs) == ("listpack", "skiplist"),
        // Redis's lists change at other sizes, and in both directions.
        "list" => [ours, theirs].iter().all(|name| ["listpack", "quicklist"].contains(name)),
        _ => false,
    }
}

/// Position of the id in XADD: after the options. Fields that look like an id must not be mistaken for it.
pub fn entry_id_at(args: &[Vec<u8>]) -> Option<usize> {
    let is = |at: usize, word: &[u8]| args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(word));
    let mut at = 2;
    loop {
        at += match at {
            _ if is(at, b"NOMKSTREAM") => 1,
            _ if is(at, b"LIMIT") => 2,
            _ if is(at, b"MAXLEN") || is(at, b"MINID") => {
                2 + usize::from(is(at + 1, b"=") || is(at + 1, b"~"))
            }
            _ => return (at < args.len()).then_some(at),
        };
    }
}

pub fn difference(ours: &Raw, theirs: &Raw) -> String {
    format!(" haypile: {}\n   redis: {}", short(&ours.1), short(&theirs.1))
}

fn within_clock(ours: &Value, theirs: &Value, unit_ms: i64, tolerance: Duration) -> bool {
    match (ours.int(), theirs.int()) {
        (Some(a), Some(b)) if a >= 0 && b >= 0 => {
            a.abs_diff(b) <= (tolerance.as_millis() as i64 / unit_ms) as u64
        }
        _ => ours == theirs,
    }
}

/// Whether two errors agree that quote an argument which is no valid text: Redis ends the quotation at a zero
/// byte, and haypile replaces invalid UTF-8. Or errors that haypile words as Redis 7.4 does. Also those that EXEC
/// has answered.
fn errors_alike(ours: &Value, theirs: &Value) -> bool {
    if let (Value::Array(ours), Value::Array(theirs)) = (ours, theirs) {
        let alike = |(ours, theirs): (&Value, &Value)| ours == theirs || errors_alike(ours, theirs);
        return ours.len() == theirs.len() && ours.iter().zip(theirs).all(alike);
    }
    let (Value::Error(ours), Value::Error(theirs)) = (ours, theirs) else { return false };
    const AS_OF_7_4: [(&str, &str); 3] = [
        ("key an ID or '$' must be", "key an ID, '+', or '$' must be"),
        ("`numfields` parameter must match", "ERR wrong number of arguments"),
        ("`numfields` parameter must match", "ERR unknown argument: "),
    ];
    let has = |text: &[u8], part: &str| String::from_utf8_lossy(text).contains(part);
    if ours == String::from_utf8_lossy(theirs).as_bytes()
        || AS_OF_7_4.iter().any(|(old, new)| has(ours, old) && has(theirs, new))
    {
        return true;
    }
    let begin = |text: &[u8]| text.iter().position(|byte| *byte == b'\'').map(|at| text[..at].to_vec());
    !ours.iter().all(|byte| (b' '..=b'~').contains(byte))
        && begin(ours).is_some()
        && begin(ours) == begin(theirs)
}

/// A reply without negative zeros.
pub fn plus_zero(value: &Value) -> Value {
    match value {
        Value::Bulk(text) if text == b"-0" => Value::bulk("0"),
        Value::Double(text) if text == b"-0" => Value::Double(b"0".to_vec()),
        Value::Array(items) => Value::Array(items.iter().map(plus_zero).collect()),
        other => other.clone(),
    }
}

/// Sorts the entries of a reply that has several. With `pairs`, two elements of a flat array are one entry.
pub fn in_order(value: &Value, pairs: bool) -> Option<Vec<Value>> {
    let mut entries = match value {
        Value::Map(entries) => {
            entries.iter().map(|(key, value)| Value::Array(vec![key.clone(), value.clone()])).collect()
        }
        Value::Array(items) if pairs && !matches!(items.first(), Some(Value::Array(_))) => {
            items.chunks(2).map(|pair| Value::Array(pair.to_vec())).collect()
        }
        Value::Array(items) | Value::Set(items) => items.clone(),
        _ => return None,
    };
    entries.sort_by_cached_key(|entry| format!("{entry:?}"));
    Some(entries)
}

fn same_in_any_order(ours: &Value, theirs: &Value, pairs: bool) -> bool {
    let same_kind = std::mem::discriminant(ours) == std::mem::discriminant(theirs);
    same_kind && in_order(ours, pairs).is_some_and(|ours| Some(ours) == in_order(theirs, pairs))
}

/// The bytes of a HyperLogLog without the cached count.
fn registers(bytes: &[u8]) -> Option<[&[u8]; 2]> {
    let is_one = bytes.starts_with(b"HYLL") && bytes.len() >= KEPT_COUNT.end;
    is_one.then(|| [&bytes[..KEPT_COUNT.start], &bytes[KEPT_COUNT.end..]])
}

/// Integers that are a time or a duration may differ a little, and the figures of Redis's radix tree are
/// ignored.
fn same_but_for_clock(ours: &Value, theirs: &Value, tolerance: Duration) -> bool {
    match (ours, theirs) {
        (Value::Array(a), Value::Array(b)) => {
            let pending =
                matches!(a.as_slice(), [Value::Bulk(_), Value::Bulk(_), Value::Int(_), Value::Int(_)]);
            a.len() == b.len()
                && (0..a.len()).all(|at| {
                    let since = pending && at == 2 || at > 0 && named(&a[at - 1], &[b"idle", b"inactive"]);
                    let inner = at > 0 && named(&a[at - 1], &[b"radix-tree-keys", b"radix-tree-nodes"]);
                    inner || same_moment(&a[at], &b[at], since, tolerance)
                })
        }
        (Value::Map(a), Value::Map(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|((key, value), (other_key, other))| {
                    let inner = named(key, &[b"radix-tree-keys", b"radix-tree-nodes"]);
                    key == other_key
                        && (inner
                            || same_moment(value, other, named(key, &[b"idle", b"inactive"]), tolerance))
                })
        }
        _ => ours == theirs,
    }
}

fn same_moment(ours: &Value, theirs: &Value, since: bool, tolerance: Duration) -> bool {
    match (ours.int(), theirs.int()) {
        (Some(a), Some(b)) if since || a.min(b) > THIS_CENTURY_MS => {
            within_clock(ours, theirs, 1, tolerance) || a == b
        }
        _ => same_but_for_clock(ours, theirs, tolerance),
    }
}

fn named(value: &Value, names: &[&[u8]]) -> bool {
    value.bytes().is_some_and(|bytes| names.contains(&bytes))
}
