//! Arguments that several commands share: integers, tables, options of SET and SCAN, timeouts and expiry times.
//!
//! Parses arguments only; reads no key.

use super::compare::Comparison;
use super::{KeyArg, KeyArgs};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits::SCAN_COUNT_MAX;
use haypile_base::resp::args::Args;
use haypile_base::resp::{glob, number};
use haypile_base::slot::TableId;
use haypile_base::util::until_zero;
use std::ops::Range;

/// Parses a 64-bit integer by Redis's strict rules.
pub fn int(arg: &[u8]) -> Result<i64, ClientError> {
    number::parse_i64(arg).ok_or(ClientError::NOT_INTEGER)
}

/// Parses a number that must not be negative; any other argument gives the error `otherwise`.
pub(super) fn unsigned(arg: &[u8], otherwise: &'static str) -> Result<u64, ClientError> {
    let number = number::parse_i64(arg).and_then(|number| u64::try_from(number).ok());
    number.ok_or(ClientError::fixed(otherwise))
}

/// Parses the count of LPOP, SPOP, ZPOPMIN and the like.
pub(super) fn pop_count(arg: &[u8]) -> Result<u64, ClientError> {
    unsigned(arg, "ERR value is out of range, must be positive")
}

/// Whether argument `at`, which must be one of two words, is the second.
pub(super) fn is_second(args: &Args<'_>, at: usize, words: [&str; 2]) -> Result<bool, ClientError> {
    words.iter().position(|word| args.is(at, word)).map(|index| index == 1).ok_or(ClientError::SYNTAX)
}

/// Parses a table number; it must be below `tables`.
pub fn table(arg: &[u8], tables: u32) -> Result<TableId, ClientError> {
    let number = i32::try_from(int(arg)?).map_err(|_| {
        ClientError::fixed("ERR value is out of range, value must between -2147483648 and 2147483647")
    })?;
    match u32::try_from(number) {
        Ok(number) if number < tables => Ok(TableId(number)),
        _ => Err(ClientError::fixed("ERR DB index is out of range")),
    }
}

/// Parses a count whose sign has a meaning of its own, as in SRANDMEMBER and LREM, so that it must be possible to negate it.
pub fn random_count(arg: &[u8]) -> Result<i64, ClientError> {
    match int(arg)? {
        i64::MIN => Err(ClientError::fixed(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        )),
        count => Ok(count),
    }
}

/// The options of HSCAN, SSCAN and ZSCAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanOptions<'a> {
    pub pattern: Option<&'a [u8]>,
    /// Approximate number of elements to visit.
    pub count: u64,
    pub no_values: bool,
}

const SCAN_COUNT_DEFAULT: u64 = 10;
const ONLY_HSCAN: ClientError = ClientError::fixed("ERR NOVALUES option can only be used in HSCAN");

impl<'a> ScanOptions<'a> {
    /// Parses a cursor as Redis does: a plain negative number is refused, and the rest is left to C's strtoull, which
    /// allows blanks and a sign before the digits.
    pub fn cursor(text: &[u8]) -> Result<u64, ClientError> {
        const INVALID: ClientError = ClientError::fixed("ERR invalid cursor");
        let text = until_zero(text);
        match number::parse_i64(text) {
            Some(number) => u64::try_from(number).map_err(|_| INVALID),
            None => number::parse_unsigned(text.trim_ascii_start()).ok_or(INVALID),
        }
    }

    /// Parses the options from argument `from` on; `values`: NOVALUES is allowed.
    pub fn parse(args: &Args<'a>, from: usize, values: bool) -> Result<ScanOptions<'a>, ClientError> {
        let mut options = ScanOptions { pattern: None, count: SCAN_COUNT_DEFAULT, no_values: false };
        let mut at = from;
        while at < args.len() {
            let more = at + 1 < args.len();
            if args.is(at, "COUNT") && more {
                let count = u64::try_from(int(args.get(at + 1))?).ok().filter(|count| *count > 0);
                options.count = count.ok_or(ClientError::SYNTAX)?.min(SCAN_COUNT_MAX);
                at += 1;
            } else if args.is(at, "MATCH") && more {
                options.pattern = Some(args.get(at + 1)).filter(|pattern| *pattern != b"*");
                at += 1;
            } else if args.is(at, "NOVALUES") {
                if !values {
                    return Err(ONLY_HSCAN);
                }
                options.no_values = true;
            } else if args.is(at, "NOSCORES") && args.is(0, "ZSCAN") {
                options.no_values = true;
            } else {
                return Err(ClientError::SYNTAX);
            }
            at += 1;
        }
        Ok(options)
    }

    pub fn wants(&self, name: &[u8]) -> bool {
        glob::allows(self.pattern, name)
    }
}

/// The options of SCAN.
pub struct KeyScanOptions {
    pub pattern: Option<Bytes>,
    /// A type's name in lower case.
    pub kind: Option<Bytes>,
    pub count: usize,
}

impl KeyScanOptions {
    pub fn parse(args: &Args<'_>) -> Result<KeyScanOptions, ClientError> {
        let mut options = KeyScanOptions { pattern: None, kind: None, count: SCAN_COUNT_DEFAULT as usize };
        for at in (2..args.len()).step_by(2) {
            if args.is(at, "NOVALUES") {
                return Err(ONLY_HSCAN);
            }
            if at + 1 == args.len() {
                return Err(ClientError::SYNTAX);
            }
            let value = args.get(at + 1);
            if args.is(at, "COUNT") {
                let count = usize::try_from(int(value)?).ok().filter(|count| *count > 0);
                options.count = count.ok_or(ClientError::SYNTAX)?.min(SCAN_COUNT_MAX as usize);
            } else if args.is(at, "MATCH") {
                options.pattern = (value != b"*").then(|| Bytes::copy_from_slice(value));
            } else if args.is(at, "TYPE") {
                options.kind = Some(value.to_ascii_lowercase().into());
            } else {
                return Err(ClientError::SYNTAX);
            }
        }
        Ok(options)
    }
}

/// Checks the option of FLUSHDB and FLUSHALL. ASYNC and SYNC mean the same here: a flush takes microseconds, and the data
/// is always erased in the background.
pub fn flush_option(args: &Args<'_>) -> Result<(), ClientError> {
    match args.len() {
        1 => Ok(()),
        2 if args.is(1, "ASYNC") || args.is(1, "SYNC") => Ok(()),
        _ => Err(ClientError::SYNTAX),
    }
}

/// The two tables of SWAPDB.
pub fn swapped(args: &Args<'_>, tables: u32) -> Result<[TableId; 2], ClientError> {
    let index = |at, which| {
        let index = number::parse_i64(args.get(at)).filter(|index| i32::try_from(*index).is_ok());
        index.ok_or_else(|| ClientError::new(format!("ERR invalid {which} DB index")))
    };
    let [a, b] = [index(1, "first")?, index(2, "second")?].map(|index| {
        let table = u32::try_from(index).ok().filter(|index| *index < tables);
        table.map(TableId).ok_or(ClientError::fixed("ERR DB index is out of range"))
    });
    Ok([a?, b?])
}

/// The options of Pika's commands on ranges of keys or fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeOptions<'a> {
    pub pattern: Option<&'a [u8]>,
    /// Maximum number of keys or fields to visit.
    pub limit: usize,
}

impl<'a> RangeOptions<'a> {
    /// Parses the options from argument `from` on. `word` is the command's name for the limit.
    pub fn parse(args: &Args<'a>, from: usize, word: &str) -> Result<RangeOptions<'a>, ClientError> {
        RangeOptions::read(args, from, word, |limit| limit > 0)
    }

    /// Parses the options of HSCANX, which allows a limit of 0.
    pub fn parse_count(args: &Args<'a>, from: usize) -> Result<RangeOptions<'a>, ClientError> {
        RangeOptions::read(args, from, "COUNT", |_| true)
    }

    fn read(
        args: &Args<'a>,
        from: usize,
        word: &str,
        allowed: fn(i64) -> bool,
    ) -> Result<RangeOptions<'a>, ClientError> {
        let (mut pattern, mut limit) = (None, SCAN_COUNT_DEFAULT as i64);
        for at in (from..args.len()).step_by(2) {
            let known = args.is(at, "MATCH") || args.is(at, word);
            if !known || at + 1 == args.len() {
                return Err(ClientError::SYNTAX);
            }
            let value = args.get(at + 1);
            if args.is(at, "MATCH") {
                pattern = Some(value).filter(|pattern| *pattern != b"*");
            } else {
                limit = Some(int(value)?).filter(|limit| allowed(*limit)).ok_or(ClientError::NOT_INTEGER)?;
            }
        }
        let limit = u64::try_from(limit).map_err(|_| ClientError::SYNTAX)?;
        Ok(RangeOptions { pattern, limit: limit.min(SCAN_COUNT_MAX) as usize })
    }

    pub fn wants(&self, name: &[u8]) -> bool {
        glob::allows(self.pattern, name)
    }
}

/// The arguments of LMPOP, ZMPOP and their blocking forms, from the number of keys on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManyPop {
    /// Positions of the keys among the arguments.
    pub keys: Range<usize>,
    /// Whether the second of the two possible words for the end was given.
    pub second_end: bool,
    pub count: u64,
}

impl ManyPop {
    /// `at` is the argument with the number of keys; the word after the keys must be one of `ends`.
    pub fn parse(args: &Args<'_>, at: usize, ends: [&str; 2]) -> Result<ManyPop, ClientError> {
        let keys = ManyPop::numbered(args, at)?;
        let end = keys.end;
        let second_end = is_second(args, end, ends)?;
        let count = match args.len() - end {
            1 => 1,
            3.. if args.is(end + 1, "COUNT") => positive(args.get(end + 2), "count")?,
            _ => return Err(ClientError::SYNTAX),
        };
        if args.len() > end + 3 {
            return Err(ClientError::SYNTAX);
        }
        Ok(ManyPop { keys, second_end, count })
    }

    /// The keys for the router, found by their number alone. Returns no keys if the number is invalid; the
    /// handler then reports the error.
    pub fn keys(args: &Args<'_>, at: usize) -> Result<KeyArgs, ClientError> {
        let keys = ManyPop::numbered(args, at).unwrap_or(0..0);
        Ok(keys.map(|arg| KeyArg { arg, table: None }).collect())
    }

    /// Positions of the keys whose number is at argument `at`. At least one argument must follow them.
    fn numbered(args: &Args<'_>, at: usize) -> Result<Range<usize>, ClientError> {
        let keys = positive(args.get(at), "numkeys")?;
        let end = usize::try_from(keys).ok().and_then(|keys| keys.checked_add(at + 1));
        let end = end.filter(|end| *end < args.len()).ok_or(ClientError::SYNTAX)?;
        Ok(at + 1..end)
    }
}

/// Parses the options of SINTERCARD and ZINTERCARD, which begin at argument `from`.
pub(super) fn intersection_limit(args: &Args<'_>, from: usize) -> Result<u64, ClientError> {
    let mut limit = 0;
    for at in (from..args.len()).step_by(2) {
        if !args.is(at, "LIMIT") || at + 1 == args.len() {
            return Err(ClientError::SYNTAX);
        }
        limit = unsigned(args.get(at + 1), "ERR LIMIT can't be negative")?;
    }
    Ok(if limit == 0 { u64::MAX } else { limit })
}

fn positive(arg: &[u8], what: &str) -> Result<u64, ClientError> {
    let number = int(arg).ok().and_then(|number| u64::try_from(number).ok());
    let wrong = || ClientError::new(format!("ERR {what} should be greater than 0"));
    number.filter(|number| *number > 0).ok_or_else(wrong)
}

/// Redis refuses a timeout that does not fit into 63 bits together with the time of day, which takes 41.
const TIMEOUT_MAX_MS: u64 = (1 << 63) - (1 << 41);
const NEGATIVE_TIMEOUT: ClientError = ClientError::fixed("ERR timeout is negative");

fn timeout_in_range(ms: u64) -> Result<u64, ClientError> {
    if ms <= TIMEOUT_MAX_MS { Ok(ms) } else { Err(ClientError::fixed("ERR timeout is out of range")) }
}

/// Parses a timeout in whole milliseconds.
pub fn integer_timeout_ms(arg: &[u8]) -> Result<u64, ClientError> {
    timeout_in_range(unbounded_timeout_ms(arg)?)
}

/// As `integer_timeout_ms`, without the upper limit: that of XREAD depends on the current time.
pub(super) fn unbounded_timeout_ms(arg: &[u8]) -> Result<u64, ClientError> {
    let ms = int(arg).map_err(|_| ClientError::fixed("ERR timeout is not an integer or out of range"))?;
    u64::try_from(ms).map_err(|_| NEGATIVE_TIMEOUT)
}

/// Parses a timeout in seconds and returns milliseconds; 0 means forever.
pub fn timeout_ms(arg: &[u8]) -> Result<u64, ClientError> {
    let seconds = number::parse_long_double(arg)
        .ok_or(ClientError::fixed("ERR timeout is not a float or out of range"))?;
    let ms = (seconds * 1000.0).ceil();
    // Infinity has lost its sign.
    if ms != 0.0 && arg.starts_with(b"-") {
        return Err(NEGATIVE_TIMEOUT);
    }
    timeout_in_range(ms as u64)
}

/// Unit and base of a time argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeForm {
    pub unit_ms: i64,
    /// Counted from the epoch instead of from now.
    pub absolute: bool,
}

impl TimeForm {
    pub const SECONDS: TimeForm = TimeForm { unit_ms: 1000, absolute: false };
    pub const MILLISECONDS: TimeForm = TimeForm { unit_ms: 1, absolute: false };
    pub const UNIX_SECONDS: TimeForm = TimeForm { unit_ms: 1000, absolute: true };
    pub const UNIX_MILLISECONDS: TimeForm = TimeForm { unit_ms: 1, absolute: true };

    /// The form that EX, PX, EXAT or PXAT at argument `at` stands for.
    pub fn named(args: &Args<'_>, at: usize) -> Option<TimeForm> {
        let forms = [
            ("EX", TimeForm::SECONDS),
            ("PX", TimeForm::MILLISECONDS),
            ("EXAT", TimeForm::UNIX_SECONDS),
            ("PXAT", TimeForm::UNIX_MILLISECONDS),
        ];
        forms.iter().find(|(word, _)| args.is(at, word)).map(|(_, form)| *form)
    }

    /// The resulting time in milliseconds since the epoch, possibly in the past; `None` if it overflows.
    pub fn moment_ms(self, amount: i64, now_ms: u64) -> Option<i64> {
        let base = if self.absolute { 0 } else { i64::try_from(now_ms).ok()? };
        amount.checked_mul(self.unit_ms)?.checked_add(base)
    }

    /// Parses an expiry argument of `command`, which must be positive.
    pub fn deadline_ms(self, command: &str, arg: &[u8], now_ms: u64) -> Result<u64, ClientError> {
        let amount = int(arg)?;
        let moment = self.moment_ms(amount, now_ms).filter(|_| amount > 0);
        moment.map(i64::unsigned_abs).ok_or_else(|| ClientError::invalid_expire(command))
    }
}

/// The expiry option of SET and GETEX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry<'a> {
    Unsaid,
    Keep,
    Persist,
    At(TimeForm, &'a [u8]),
}

impl<'a> Expiry<'a> {
    pub fn deadline_ms(self, command: &str, now_ms: u64) -> Result<Option<u64>, ClientError> {
        match self {
            Expiry::At(form, arg) => form.deadline_ms(command, arg, now_ms).map(Some),
            _ => Ok(None),
        }
    }

    /// Parses EX, PX, EXAT or PXAT at `index`. The same option may be repeated, but two different ones are an
    /// error.
    fn read_at(self, args: &Args<'a>, index: usize) -> Result<Expiry<'a>, ClientError> {
        let form = TimeForm::named(args, index).filter(|_| index + 1 < args.len());
        let new = Expiry::At(form.ok_or(ClientError::SYNTAX)?, args.get(index + 1));
        match self {
            Expiry::Unsaid => Ok(new),
            Expiry::At(before, _) if Some(before) == form => Ok(new),
            _ => Err(ClientError::SYNTAX),
        }
    }

    /// Sets an option that excludes other expiry options.
    fn set_to(self, word: Expiry<'a>) -> Result<Expiry<'a>, ClientError> {
        if self == Expiry::Unsaid || self == word { Ok(word) } else { Err(ClientError::SYNTAX) }
    }
}

/// The options of SET.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetOptions<'a> {
    /// Set only if the key does not exist.
    pub nx: bool,
    /// Set only if the key exists.
    pub xx: bool,
    pub get: bool,
    /// Set only if the key holds this value: Pika's VX.
    pub vx: Option<&'a [u8]>,
    /// Set only if the value compares so.
    pub comparison: Option<Comparison<'a>>,
    pub expiry: Expiry<'a>,
}

impl<'a> SetOptions<'a> {
    /// Parses the options from argument `index` on.
    pub fn parse(args: &Args<'a>, mut index: usize) -> Result<SetOptions<'a>, ClientError> {
        let (vx, comparison, expiry) = (None, None, Expiry::Unsaid);
        let mut options = SetOptions { nx: false, xx: false, get: false, vx, comparison, expiry };
        while index < args.len() {
            let (vx, compares) = (options.vx.is_some(), options.comparison.is_some());
            if args.is(index, "NX") && !options.xx && !vx {
                options.nx = true;
            } else if args.is(index, "XX") && !options.nx && !vx {
                options.xx = true;
            } else if args.is(index, "GET") && !vx {
                options.get = true;
            } else if args.is(index, "VX")
                && index + 1 < args.len()
                && !options.nx
                && !options.xx
                && !options.get
                && !compares
            {
                options.vx = Some(args.get(index + 1));
                index += 1;
            } else if let Some(comparison) = Comparison::parse(args, index)? {
                // Redis takes NX and XX behind a comparison, but not before it.
                if options.nx
                    || options.xx
                    || vx
                    || options.comparison.is_some_and(|before| !before.is_like(&comparison))
                {
                    return Err(ClientError::SYNTAX);
                }
                options.comparison = Some(comparison);
                index += 1;
            } else if args.is(index, "KEEPTTL") {
                options.expiry = options.expiry.set_to(Expiry::Keep)?;
            } else {
                options.expiry = options.expiry.read_at(args, index)?;
                index += 1;
            }
            index += 1;
        }
        Ok(options)
    }

    /// Whether the old value need not be read, since nothing depends on it.
    pub fn blind(&self) -> bool {
        let compares = self.vx.is_some() || self.comparison.is_some();
        !self.nx && !self.xx && !self.get && !compares && self.expiry != Expiry::Keep
    }
}

/// Parses the options of GETEX.
pub fn getex_expiry<'a>(args: &Args<'a>) -> Result<Expiry<'a>, ClientError> {
    let mut expiry = Expiry::Unsaid;
    let mut index = 2;
    while index < args.len() {
        if args.is(index, "PERSIST") {
            expiry = expiry.set_to(Expiry::Persist)?;
        } else {
            expiry = expiry.read_at(args, index)?;
            index += 1;
        }
        index += 1;
    }
    Ok(expiry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::resp::testing::Words;

    fn set(words: &str) -> Result<Expiry<'static>, ClientError> {
        let words = Box::leak(Box::new(Words::new(&format!("SET k v {words}"))));
        SetOptions::parse(&words.args(), 3).map(|options| options.expiry)
    }

    #[test]
    fn kinds_of_expiry_exclude_each_other() {
        assert_eq!(set("ex 1 EX 2"), Ok(Expiry::At(TimeForm::SECONDS, b"2")));
        assert_eq!(set("KEEPTTL keepttl NX nx GET"), Ok(Expiry::Keep));
        for words in
            ["EX 1 PX 1", "KEEPTTL EX 1", "PXAT 1 KEEPTTL", "EX", "NX XX", "XX NX", "PERSIST", "EX 1 2"]
        {
            assert_eq!(set(words), Err(ClientError::SYNTAX), "{words}");
        }
    }

    #[test]
    fn timeouts_as_redis_server_takes_them() {
        let ms = |arg: &str| timeout_ms(arg.as_bytes());
        for (arg, expected) in
            [("0", 0), ("-0", 0), ("-0.0001", 0), ("0.0001", 1), ("0x1p1", 2000), ("1.5", 1500), ("0.01", 10)]
        {
            assert_eq!(ms(arg), Ok(expected), "{arg}");
        }
        assert!(ms("9223360000000000").is_ok());
        for arg in ["inf", "1e400", "9223372036854774", "9223372036854776", "1e4932"] {
            assert_eq!(ms(arg), Err(ClientError::fixed("ERR timeout is out of range")), "{arg}");
        }
        for arg in ["-1", "-inf", "-1e400"] {
            assert_eq!(ms(arg), Err(ClientError::fixed("ERR timeout is negative")), "{arg}");
        }
        for arg in ["x", "nan", "", " 1", "1e-5000"] {
            let wrong = ClientError::fixed("ERR timeout is not a float or out of range");
            assert_eq!(ms(arg), Err(wrong), "{arg}");
        }
    }

    #[test]
    fn moments_that_do_not_fit_are_refused() {
        let now = 1_700_000_000_000;
        assert_eq!(TimeForm::SECONDS.moment_ms(-5, now), Some(1_699_999_995_000));
        assert_eq!(TimeForm::UNIX_SECONDS.moment_ms(i64::MAX / 1000 + 1, now), None);
        assert_eq!(TimeForm::MILLISECONDS.moment_ms(i64::MAX - 1, now), None);
        assert_eq!(
            TimeForm::MILLISECONDS.deadline_ms("set", b"0", now),
            Err(ClientError::invalid_expire("set"))
        );
        assert_eq!(TimeForm::UNIX_MILLISECONDS.deadline_ms("set", b"1", now), Ok(1));
    }
}
