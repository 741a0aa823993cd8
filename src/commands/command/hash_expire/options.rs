//! The arguments of the commands on expiring hash fields: `FIELDS count ...`, and the options before or behind it.
//!
//! The errors are those of Redis 8.8, except for a wrong number of fields in the HEXPIRE family, which has
//! the text of 7.4. What only Valkey 9.1 accepts is accepted too, because Valkey passes it on to its
//! replicas.

use crate::command::expire::Condition;
use crate::command::options::{TimeForm, int};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::util::quoted;
use haypile_storage::store::tx::Scope;
use std::ops::Range;

/// The latest expiry time of a field that Redis accepts, milliseconds since the epoch: in the year 4199.
const MOMENT_MAX_MS: u64 = (1 << 46) - 1;

const FIELDS_TWICE: ClientError = ClientError::fixed("ERR FIELDS keyword specified multiple times");
const WRONG_NUMFIELDS: ClientError =
    ClientError::fixed("ERR The `numfields` parameter must match the number of arguments");
const NO_FIELDS: ClientError = ClientError::fixed("ERR missing FIELDS argument");

/// Whether the command comes from a primary, which has accepted and run it.
fn is_replicated(scope: &Scope) -> bool {
    scope.ignore_expiry
}

/// The fields of a command without options, such as HTTL.
pub fn only_fields<'a>(args: &'a Args<'_>, scope: &Scope) -> Result<Vec<&'a [u8]>, ClientError> {
    // Valkey does not look at this word.
    if !args.is(2, "FIELDS") && !is_replicated(scope) {
        return Err(ClientError::fixed(
            "ERR Mandatory argument FIELDS is missing or not at the right position",
        ));
    }
    let count = parse_i64(args.get(3)).filter(|count| *count > 0);
    let count = count.ok_or(ClientError::fixed("ERR Number of fields must be a positive integer"))?;
    if usize::try_from(count) != Ok(args.len() - 4) {
        return Err(WRONG_NUMFIELDS);
    }
    Ok(args.iter(4).collect())
}

/// The arguments that belong to `FIELDS count` at argument `at`: `each` for every field.
fn counted(
    args: &Args<'_>,
    at: usize,
    each: usize,
    wrong_count: &'static str,
    too_few: ClientError,
) -> Result<Range<usize>, ClientError> {
    let count = parse_i64(args.get(at + 1)).filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let end = at + 2 + each * count.ok_or(ClientError::fixed(wrong_count))? as usize;
    if end > args.len() {
        return Err(too_few);
    }
    Ok(at + 2..end)
}

fn unknown(word: &[u8]) -> ClientError {
    ClientError::new(format!("ERR unknown argument: {}", quoted(word)))
}

/// When a field expires, milliseconds since the epoch.
fn moment_ms(form: TimeForm, amount: &[u8], command: &str, scope: &Scope) -> Result<u64, ClientError> {
    let amount = int(amount)?;
    if amount < 0 {
        return Err(ClientError::fixed("ERR invalid expire time, must be >= 0"));
    }
    match form.moment_ms(amount, scope.now_ms).map(i64::unsigned_abs) {
        Some(moment) if moment <= MOMENT_MAX_MS => Ok(moment),
        // Valkey has no such limit.
        _ if is_replicated(scope) => Ok(MOMENT_MAX_MS),
        _ => Err(ClientError::invalid_expire(command)),
    }
}

/// The arguments of the HEXPIRE family of commands.
pub struct ExpireOptions {
    pub moment_ms: u64,
    pub(super) condition: Condition,
    /// Positions of the fields among the arguments.
    pub fields: Range<usize>,
}

impl ExpireOptions {
    pub fn parse(
        args: &Args<'_>,
        command: &str,
        form: TimeForm,
        scope: &Scope,
    ) -> Result<ExpireOptions, ClientError> {
        let moment_ms = moment_ms(form, args.get(2), command, scope)?;
        let (mut condition, mut fields, mut at) = (Condition::default(), None, 3);
        while at < args.len() {
            if condition.add(args, at) {
                at += 1;
            } else if !args.is(at, "FIELDS") {
                return Err(if fields.is_some() { WRONG_NUMFIELDS } else { unknown(args.get(at)) });
            } else if fields.is_some() {
                return Err(FIELDS_TWICE);
            } else if at + 2 >= args.len() {
                return Err(ClientError::fixed(
                    "ERR FIELDS requires at least numfields and one field argument",
                ));
            } else {
                let wrong_count = "ERR Parameter `numFields` should be greater than 0";
                at = fields.insert(counted(args, at, 1, wrong_count, WRONG_NUMFIELDS)?).end;
            }
        }
        let fields = fields.ok_or(NO_FIELDS)?;
        condition.check().map_err(|_| ClientError::fixed("ERR Multiple condition flags specified"))?;
        Ok(ExpireOptions { moment_ms, condition, fields })
    }
}

/// What HGETEX or HSETEX is told about the expiry of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Keep,
    Persist,
    /// Milliseconds since the epoch.
    At(u64),
}

/// The arguments of HGETEX and HSETEX.
#[derive(Default)]
pub struct FieldOptions {
    pub expiry: Option<Expiry>,
    /// FXX or FNX: only if all of the fields exist, or none of them.
    pub fields_exist: Option<bool>,
    /// XX or NX: only if the key exists, or does not.
    pub key_exists: Option<bool>,
    /// Positions of the fields among the arguments; for HSETEX, each is followed by its value.
    pub fields: Range<usize>,
}

impl FieldOptions {
    /// `sets`: the command is HSETEX.
    pub fn parse(args: &Args<'_>, sets: bool, scope: &Scope) -> Result<FieldOptions, ClientError> {
        let command = if sets { "hsetex" } else { "hgetex" };
        let (bare_word, bare) = if sets { ("KEEPTTL", Expiry::Keep) } else { ("PERSIST", Expiry::Persist) };
        let (mut options, mut at) = (FieldOptions::default(), 2);
        while at < args.len() {
            let (form, is_last) = (TimeForm::named(args, at), at + 1 == args.len());
            if args.is(at, "FIELDS") {
                if !options.fields.is_empty() {
                    return Err(FIELDS_TWICE);
                }
                if is_last {
                    return Err(ClientError::wrong_arity(command));
                }
                let too_few = ClientError::fixed("ERR wrong number of arguments");
                options.fields =
                    counted(args, at, 1 + usize::from(sets), "ERR invalid number of fields", too_few)?;
                at = options.fields.end - 1;
            } else if form.is_some() || args.is(at, bare_word) {
                // Valkey lets an option be repeated, and the last one counts.
                if options.expiry.is_some() && !is_replicated(scope) {
                    return Err(ClientError::new(format!(
                        "ERR Only one of EX, PX, EXAT, PXAT or {bare_word} arguments can be specified"
                    )));
                }
                options.expiry = Some(match form {
                    Some(_) if is_last => return Err(ClientError::fixed("ERR missing expire time")),
                    Some(form) => {
                        at += 1;
                        Expiry::At(moment_ms(form, args.get(at), command, scope)?)
                    }
                    None => bare,
                });
            } else if sets && (args.is(at, "FXX") || args.is(at, "FNX")) {
                if options.fields_exist.replace(args.is(at, "FXX")).is_some() {
                    return Err(ClientError::fixed("ERR Only one of FXX or FNX arguments can be specified"));
                }
            } else if sets && (args.is(at, "XX") || args.is(at, "NX")) {
                let exists = args.is(at, "XX");
                if options.key_exists.replace(exists) == Some(!exists) {
                    return Err(ClientError::SYNTAX);
                }
            } else {
                return Err(unknown(args.get(at)));
            }
            at += 1;
        }
        if options.fields.is_empty() { Err(NO_FIELDS) } else { Ok(options) }
    }
}
