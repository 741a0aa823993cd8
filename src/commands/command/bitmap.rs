//! Commands on the bits of strings.

use super::options::{int, is_second};
use super::string::string_row;
use super::{Group, KeyCommand, Keys, Spec, flag};
use crate::types::bits::{Edit, Run};
use crate::types::string;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_base::value::Blob;
use haypile_storage::store::row::{Form, Row};
use haypile_storage::store::tx::{KeyRef, Tx};
use std::ops::Range;

const ONE_KEY: Spec = Spec { group: Group::Bitmap, since: "2.2.0", ..super::ONE_KEY };

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "setbit", 4, flag::WRITE | flag::DENYOOM)
        .summary("Sets or clears a bit of a value and answers what it was")
        .run(setbit),
    Spec::of(ONE_KEY, "getbit", 3, flag::READONLY | flag::FAST).summary("A bit of a value").run(getbit),
    Spec::of(ONE_KEY, "bitcount", -2, flag::READONLY)
        .since("2.6.0")
        .complexity("O(N) in the bytes looked at")
        .summary("Number of bits that are set")
        .run(bitcount),
    Spec::of(ONE_KEY, "bitpos", -3, flag::READONLY)
        .since("2.8.7")
        .complexity("O(N) in the bytes looked at")
        .summary("First bit that is set, or clear")
        .run(bitpos),
    Spec::of(ONE_KEY, "bitop", -4, flag::WRITE | flag::DENYOOM | flag::WHOLE_VALUES)
        .keys(Keys::Span { first: 2, last: -1, step: 1 })
        .since("2.6.0")
        .complexity("O(N) in the bytes of all values")
        .summary("Combines values bit by bit and keeps the result")
        .run(bitop),
    Spec::of(ONE_KEY, "bitfield", -2, flag::WRITE | flag::DENYOOM)
        .since("3.2.0")
        .complexity("O(N) in the operations")
        .summary("Reads and changes numbers of any width within a value")
        .run(|tx, args| bitfield(tx, args, false)),
    Spec::of(ONE_KEY, "bitfield_ro", -2, flag::READONLY | flag::FAST)
        .since("6.0.0")
        .complexity("O(N) in the operations")
        .summary("Reads numbers of any width within a value")
        .run(|tx, args| bitfield(tx, args, true)),
];

const UNITS: [&str; 2] = ["byte", "bit"];
const BAD_OFFSET: ClientError = ClientError::fixed("ERR bit offset is not an integer or out of range");

/// Parses a bit offset within Redis's largest value; the memory budget may allow writes less. With `width`, a leading
/// '#' makes it a multiple of that many bits.
fn offset(arg: &[u8], width: Option<u32>) -> Result<u64, ClientError> {
    let (digits, factor) = match (arg.strip_prefix(b"#"), width) {
        (Some(digits), Some(width)) => (digits, i64::from(width)),
        _ => (arg, 1),
    };
    // Redis lets the product overflow and checks only its sign; here an overflow is always out of range.
    let place = number::parse_i64(digits).and_then(|n| n.checked_mul(factor)).ok_or(BAD_OFFSET)?;
    u64::try_from(place).ok().filter(|place| place / 8 < limits::VALUE_MAX_BYTES).ok_or(BAD_OFFSET)
}

fn setbit(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let offset = offset(args.get(2), None)?;
    let wrong = ClientError::fixed("ERR bit is not an integer or out of range");
    let bit = number::parse_i64(args.get(3))
        .and_then(|bit| u64::try_from(bit).ok())
        .filter(|bit| *bit <= 1)
        .ok_or(wrong)?;
    let row = string_row(tx, key)?;
    string::check_len(tx, offset / 8 + 1)?;
    // Other values change in how OBJECT ENCODING shows them.
    let may_stay = row.as_ref().is_some_and(|row| row.form == Form::Raw && offset / 8 < string::len(row));
    let mut edit = Edit::new(key, row);
    let before = edit.get(tx, offset, 1)?;
    if may_stay && before == bit {
        return Ok(Reply::Int(before as i64));
    }
    edit.set(tx, offset, 1, bit)?;
    if edit.finish(tx)? {
        tx.notify(Classes::STRING, "setbit", key);
    }
    Ok(Reply::Int(before as i64))
}

fn getbit(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let offset = offset(args.get(2), None)?;
    let row = string_row(tx, key)?;
    Ok(Reply::Int(Edit::new(key, row).get(tx, offset, 1)? as i64))
}

/// The range `start..=end`, given in bits or bytes; negative positions count from the end.
fn bits_within(start: i64, end: i64, in_bits: bool, len: u64) -> Run {
    let total = if in_bits { len * 8 } else { len } as i64;
    let from_start =
        |position: i64| (if position < 0 { total.saturating_add(position) } else { position }).max(0);
    let (start, end) = (from_start(start), from_start(end).min(total - 1));
    if start > end {
        return Run(0..0);
    }
    let factor = if in_bits { 1 } else { 8 };
    Run(start as u64 * factor..(end as u64 + 1) * factor)
}

fn bitcount(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let (start, end, in_bits) = match args.len() {
        2 => (0, -1, false),
        4 | 5 => (int(args.get(2))?, int(args.get(3))?, args.len() == 5 && is_second(args, 4, UNITS)?),
        _ => return Err(ClientError::SYNTAX.into()),
    };
    let Some(row) = string_row(tx, key)? else { return Ok(Reply::Int(0)) };
    if start < 0 && end < 0 && start > end {
        return Ok(Reply::Int(0));
    }
    let run = bits_within(start, end, in_bits, string::len(&row));
    Ok(Reply::Int(run.count(tx, key, &row)? as i64))
}

fn bitpos(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let bit = match int(args.get(2))? {
        0 => false,
        1 => true,
        _ => return Err(ClientError::fixed("ERR The bit argument must be 1 or 0.").into()),
    };
    if args.len() > 6 {
        return Err(ClientError::SYNTAX.into());
    }
    let start = if args.len() > 3 { int(args.get(3))? } else { 0 };
    let in_bits = args.len() == 6 && is_second(args, 5, UNITS)?;
    let end = if args.len() > 4 { int(args.get(4))? } else { -1 };
    let Some(row) = string_row(tx, key)? else { return Ok(Reply::Int(if bit { -1 } else { 0 })) };
    let run = bits_within(start, end, in_bits, string::len(&row));
    let found = run.position(tx, key, &row, bit)?;
    let Range { start, end } = run.0;
    Ok(Reply::Int(match found {
        Some(at) => at as i64,
        // Without an explicit end, the value is regarded as followed by zeros.
        None if !bit && args.len() < 5 && start < end => end as i64,
        None => -1,
    }))
}

/// An operation of BITOP.
#[derive(Clone, Copy)]
enum Operation {
    And,
    Or,
    Xor,
    Not,
    /// Bits of the first value that no other has.
    Diff,
    /// Bits of the other values that the first does not have.
    Diff1,
    /// Bits of the first value that another has too.
    AndOr,
    /// Bits that exactly one value has.
    One,
}

impl Operation {
    fn parse(word: &[u8], sources: usize) -> Result<Operation, ClientError> {
        let word = String::from_utf8_lossy(word).to_ascii_uppercase();
        let needs = |what| Err(ClientError::new(format!("ERR BITOP {word} must be called with {what}.")));
        match word.as_str() {
            "NOT" if sources > 1 => needs("a single source key"),
            "DIFF" | "DIFF1" | "ANDOR" if sources < 2 => needs("at least two source keys"),
            "AND" => Ok(Operation::And),
            "OR" => Ok(Operation::Or),
            "XOR" => Ok(Operation::Xor),
            "NOT" => Ok(Operation::Not),
            "DIFF" => Ok(Operation::Diff),
            "DIFF1" => Ok(Operation::Diff1),
            "ANDOR" => Ok(Operation::AndOr),
            "ONE" => Ok(Operation::One),
            _ => Err(ClientError::SYNTAX),
        }
    }

    /// The result, as long as the longest value.
    fn of(self, values: &[Blob]) -> Vec<u8> {
        let len = values.iter().map(|value| value.len()).max().unwrap_or(0);
        let (first, others) = values.split_at(1);
        let any = |values| folded(vec![0; len], values, |a, b| a | b);
        match self {
            Operation::And => folded(vec![0xff; len], values, |a, b| a & b),
            Operation::Or => any(values),
            Operation::Xor => folded(vec![0; len], values, |a, b| a ^ b),
            Operation::Not => folded(vec![0xff; len], values, |a, b| a ^ b),
            Operation::Diff => folded(any(others), first, |others, first| first & !others),
            Operation::Diff1 => folded(any(others), first, |others, first| others & !first),
            Operation::AndOr => folded(any(others), first, |others, first| first & others),
            Operation::One => {
                let (mut once, mut seen) = (vec![0; len], vec![0; len]);
                for value in values {
                    for ((once, seen), byte) in once.iter_mut().zip(&mut seen).zip(&value[..]) {
                        *once = *once & !byte | byte & !*seen;
                        *seen |= byte;
                    }
                }
                once
            }
        }
    }
}

/// Combines each value with `result`, byte by byte. Shorter values go on with zeros.
fn folded(mut result: Vec<u8>, values: &[Blob], combine: impl Fn(u8, u8) -> u8) -> Vec<u8> {
    for value in values {
        let (head, tail) = result.split_at_mut(value.len());
        head.iter_mut().zip(&value[..]).for_each(|(byte, other)| *byte = combine(*byte, *other));
        tail.iter_mut().for_each(|byte| *byte = combine(*byte, 0));
    }
    result
}

fn bitop(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let operation = Operation::parse(args.get(1), args.len() - 3)?;
    tx.note_misses(true);
    let sources = tx.map_together(args.iter(3), |tx, name| {
        let key = tx.key(name);
        Ok((key, string_row(tx, key)?.unwrap_or(Row::string(Blob::EMPTY))))
    })?;
    tx.note_misses(false);
    let len = sources.iter().map(|(_, row)| string::len(row)).max().unwrap_or(0);
    let result_in = |tx: &mut Tx<'_>, range: Range<u64>| {
        let values = tx.map_together(&sources, |tx, (key, row)| {
            let end = range.end.min(string::len(row));
            if range.start < end {
                string::read_range(tx, *key, row, range.start..end)
            } else {
                Ok(Blob::EMPTY)
            }
        })?;
        Ok(operation.of(&values))
    };
    let to = tx.key(args.get(2));
    let existed = tx.row(to)?.is_some();
    if len == 0 {
        if existed {
            tx.delete(to);
            tx.notify(Classes::GENERIC, "del", to);
        }
    } else {
        let row = Row { form: Form::Raw, ..string::compute(tx, to, len, result_in)? };
        tx.put(to, row, Some(existed));
        tx.notify(Classes::STRING, "set", to);
    }
    Ok(Reply::count(len))
}

/// The type of a field: `i5` or `u5`.
#[derive(Clone, Copy)]
struct Width {
    signed: bool,
    bits: u32,
}

impl Width {
    fn parse(arg: &[u8]) -> Result<Width, ClientError> {
        const WRONG: ClientError = ClientError::fixed(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
        );
        let signed = match arg.first() {
            Some(b'i') => true,
            Some(b'u') => false,
            _ => return Err(WRONG),
        };
        let bits =
            number::parse_i64(&arg[1..]).filter(|bits| (1..=if signed { 64 } else { 63 }).contains(bits));
        Ok(Width { signed, bits: bits.ok_or(WRONG)? as u32 })
    }

    fn range(self) -> (i128, i128) {
        let all = 1_i128 << self.bits;
        if self.signed { (-all / 2, all / 2 - 1) } else { (0, all - 1) }
    }

    /// Interprets the bits as a number of this type.
    fn meaning(self, bits: u64) -> i128 {
        let unused = 64 - self.bits;
        if self.signed { i128::from((bits << unused) as i64 >> unused) } else { i128::from(bits) }
    }

    /// The number to store under an overflow rule; `None` if nothing is to be stored.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let (least, most) = self.range();
        match overflow {
            _ if (least..=most).contains(&number) => Some(number),
            Overflow::Wrap => Some(self.meaning(number as u64 & (u64::MAX >> (64 - self.bits)))),
            Overflow::Saturate => Some(number.clamp(least, most)),
            Overflow::Fail => None,
        }
    }
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum FieldAction {
    Get,
    Set(i64),
    Increase(i64),
}

struct FieldOperation {
    width: Width,
    offset: u64,
    overflow: Overflow,
    action: FieldAction,
}

fn field_operations(args: &Args<'_>) -> Result<Vec<FieldOperation>, ClientError> {
    let (mut operations, mut overflow, mut at) = (Vec::new(), Overflow::Wrap, 2);
    while at < args.len() {
        let left = args.len() - at - 1;
        if args.is(at, "overflow") && left >= 1 {
            overflow = match args.get(at + 1).to_ascii_lowercase().as_slice() {
                b"wrap" => Overflow::Wrap,
                b"sat" => Overflow::Saturate,
                b"fail" => Overflow::Fail,
                _ => return Err(ClientError::fixed("ERR Invalid OVERFLOW type specified")),
            };
            at += 2;
            continue;
        }
        let words = if args.is(at, "get") && left >= 2 {
            3
        } else if (args.is(at, "set") || args.is(at, "incrby")) && left >= 3 {
            4
        } else {
            return Err(ClientError::SYNTAX);
        };
        let width = Width::parse(args.get(at + 1))?;
        let offset = offset(args.get(at + 2), Some(width.bits))?;
        let action = match words {
            3 => FieldAction::Get,
            _ if args.is(at, "set") => FieldAction::Set(int(args.get(at + 3))?),
            _ => FieldAction::Increase(int(args.get(at + 3))?),
        };
        operations.push(FieldOperation { width, offset, overflow, action });
        at += words;
    }
    Ok(operations)
}

fn bitfield(tx: &mut Tx<'_>, args: &Args<'_>, read_only: bool) -> Result<Reply, Stop> {
    let key: KeyRef<'_> = tx.key(args.get(1));
    let operations = field_operations(args)?;
    let writes = |operation: &&FieldOperation| !matches!(operation.action, FieldAction::Get);
    let last_bit = operations.iter().filter(writes).map(|o| o.offset + u64::from(o.width.bits) - 1).max();
    if read_only && last_bit.is_some() {
        return Err(ClientError::fixed("ERR BITFIELD_RO only supports the GET subcommand").into());
    }
    tx.note_misses(last_bit.is_none());
    let mut edit = Edit::new(key, string_row(tx, key)?);
    // As at Redis's limit, a field may end behind it.
    operations.iter().filter(writes).try_for_each(|write| string::check_len(tx, write.offset / 8 + 1))?;
    let mut replies = Vec::with_capacity(operations.len());
    for operation in &operations {
        replies.push(field_operation(tx, &mut edit, operation)?.map_or(Reply::Nil, Reply::Int));
    }
    if let Some(last_bit) = last_bit {
        edit.reach(tx, last_bit)?;
        if edit.finish(tx)? {
            tx.notify(Classes::STRING, "setbit", key);
        }
    }
    Ok(Reply::Array(replies))
}

/// Runs one operation. Returns the number for the reply, or `None` on an overflow with FAIL.
fn field_operation(
    tx: &mut Tx<'_>,
    edit: &mut Edit<'_>,
    operation: &FieldOperation,
) -> Result<Option<i64>, Stop> {
    let FieldOperation { width, offset, overflow, action } = *operation;
    let before = width.meaning(edit.get(tx, offset, width.bits)?);
    let wanted = match action {
        FieldAction::Get => return Ok(Some(before as i64)),
        // For an unsigned field, a negative number means the bits of its two's complement.
        FieldAction::Set(number) if !width.signed => i128::from(number as u64),
        FieldAction::Set(number) => i128::from(number),
        FieldAction::Increase(by) => before + i128::from(by),
    };
    let Some(kept) = width.fit(wanted, overflow) else { return Ok(None) };
    edit.set(tx, offset, width.bits, kept as u64)?;
    Ok(Some(if let FieldAction::Set(_) = action { before } else { kept } as i64))
}
