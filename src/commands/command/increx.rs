//! INCREX: an increment with bounds and an expiry time.

use super::options::{Expiry, TimeForm};
use super::string::{short_value, string_row};
use super::{Group, KeyCommand, Spec, flag};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::{Finite, LongDouble, format_i64, parse_i64};
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::{Form, Row};
use haypile_storage::store::tx::Tx;

const ONE_KEY: Spec = Spec { group: Group::String, ..super::ONE_KEY };

pub const COMMANDS: &[KeyCommand] =
    &[Spec::of(ONE_KEY, "increx", -2, flag::WRITE | flag::DENYOOM | flag::FAST)
        .since("8.8.0")
        .summary("Adds to a number within bounds, and sets its expiry")
        .run(increx)];

const CROSSED_BOUNDS: ClientError = ClientError::fixed("ERR LBOUND can't be greater than UBOUND");
const INFINITE_INCREMENT: ClientError = ClientError::fixed("ERR applied increment would be Infinity");

#[derive(Clone, Copy)]
enum Increment {
    Integer(i64),
    Float(LongDouble),
}

struct Options<'a> {
    by: Option<Increment>,
    /// The lower and the upper one.
    bounds: [Option<&'a [u8]>; 2],
    saturates: bool,
    expiry: Expiry<'a>,
    /// ENX: an expiry time that the key has stays.
    only_new_expiry: bool,
}

impl<'a> Options<'a> {
    fn parse(args: &Args<'a>) -> Result<Options<'a>, ClientError> {
        let mut options = Options {
            by: None,
            bounds: [None; 2],
            saturates: false,
            expiry: Expiry::Unsaid,
            only_new_expiry: false,
        };
        let mut at = 2;
        while at < args.len() {
            let (is, has_expiry) = (|word| args.is(at, word), options.expiry != Expiry::Unsaid);
            at += match (args.iter(at + 1).next(), TimeForm::named(args, at)) {
                _ if is("saturate") && !options.saturates => {
                    options.saturates = true;
                    1
                }
                _ if is("enx") && !options.only_new_expiry && options.expiry != Expiry::Persist => {
                    options.only_new_expiry = true;
                    1
                }
                _ if is("persist") && !has_expiry && !options.only_new_expiry => {
                    options.expiry = Expiry::Persist;
                    1
                }
                (Some(value), Some(form)) if !has_expiry => {
                    options.expiry = Expiry::At(form, value);
                    2
                }
                (Some(value), _) => options.take(args.get(at), value).map(|()| 2)?,
                (None, _) => return Err(ClientError::SYNTAX),
            };
        }
        Ok(options)
    }

    fn take(&mut self, option: &[u8], value: &'a [u8]) -> Result<(), ClientError> {
        match (&option.to_ascii_lowercase()[..], self.by, &mut self.bounds) {
            (b"byint", None, _) => self.by = Some(Increment::Integer(integer("Increment", value)?)),
            (b"byfloat", None, _) => match float("Increment", value)? {
                LongDouble::Beyond => {
                    return Err(ClientError::fixed("ERR BYFLOAT increment cannot be Infinity"));
                }
                by => self.by = Some(Increment::Float(by)),
            },
            (b"lbound", _, [bound @ None, _]) | (b"ubound", _, [_, bound @ None]) => *bound = Some(value),
            _ => return Err(ClientError::SYNTAX),
        }
        Ok(())
    }
}

fn integer(what: &str, text: &[u8]) -> Result<i64, ClientError> {
    parse_i64(text).ok_or_else(|| ClientError::new(format!("ERR {what} is not an integer or out of range")))
}

fn float(what: &str, text: &[u8]) -> Result<LongDouble, ClientError> {
    LongDouble::parse(text).ok_or_else(|| ClientError::new(format!("ERR {what} is not a valid float")))
}

/// A number that may be infinite.
#[derive(Clone, Copy)]
enum Bound {
    MinusInfinity,
    At(Finite),
    Infinity,
}

impl Bound {
    fn parse(what: &str, text: &[u8]) -> Result<Bound, ClientError> {
        Ok(match float(what, text)? {
            LongDouble::Finite(number) => Bound::At(number),
            LongDouble::Beyond if text.starts_with(b"-") => Bound::MinusInfinity,
            LongDouble::Beyond => Bound::Infinity,
        })
    }

    fn is_below(self, other: Bound) -> bool {
        match (self, other) {
            (Bound::At(own), Bound::At(other)) => own.is_below(other),
            (Bound::Infinity, _) | (_, Bound::MinusInfinity) => false,
            _ => true,
        }
    }
}

/// An increment with its lower and upper bound.
enum Bounded {
    Integer(i64, [i64; 2]),
    Float(LongDouble, [Bound; 2]),
}

impl Bounded {
    fn of(options: &Options<'_>) -> Result<Bounded, ClientError> {
        let [lower, upper] = options.bounds;
        match options.by.unwrap_or(Increment::Integer(1)) {
            Increment::Integer(by) => {
                let lower = lower.map_or(Ok(i64::MIN), |text| integer("LBOUND", text))?;
                let upper = upper.map_or(Ok(i64::MAX), |text| integer("UBOUND", text))?;
                if lower <= upper { Ok(Bounded::Integer(by, [lower, upper])) } else { Err(CROSSED_BOUNDS) }
            }
            Increment::Float(by) => {
                let lower = lower
                    .map_or(Ok(Bound::At(Finite::MAX.negated())), |text| Bound::parse("LBOUND", text))?;
                let upper = upper.map_or(Ok(Bound::At(Finite::MAX)), |text| Bound::parse("UBOUND", text))?;
                if upper.is_below(lower) {
                    Err(CROSSED_BOUNDS)
                } else {
                    Ok(Bounded::Float(by, [lower, upper]))
                }
            }
        }
    }

    /// The row with the new number, unless that is out of bounds, and the reply.
    fn apply(&self, old: Option<&[u8]>, saturates: bool) -> Result<(Option<Row>, [Reply; 2]), ClientError> {
        match *self {
            Bounded::Integer(by, [lower, upper]) => {
                let old = old.and_then(parse_i64).ok_or(ClientError::NOT_INTEGER)?;
                let new = old.saturating_add(by).clamp(lower, upper);
                if !saturates && old.checked_add(by) != Some(new) {
                    return Ok((None, [old, 0].map(Reply::Int)));
                }
                let by =
                    new.checked_sub(old).ok_or(ClientError::fixed("ERR applied increment would overflow"))?;
                Ok((Some(Row::string(format_i64(new))), [new, by].map(Reply::Int)))
            }
            Bounded::Float(by, [lower, upper]) => {
                let LongDouble::Finite(old) =
                    old.and_then(LongDouble::parse).ok_or(ClientError::NOT_FLOAT)?
                else {
                    return Err(ClientError::fixed("ERR value cannot be Infinity"));
                };
                let digits = |number: Finite| Reply::Digits(number.to_decimal().into());
                let new = match LongDouble::Finite(old).plus(by) {
                    LongDouble::Finite(sum)
                        if !Bound::At(sum).is_below(lower) && !upper.is_below(Bound::At(sum)) =>
                    {
                        Bound::At(sum)
                    }
                    _ if !saturates => return Ok((None, [digits(old), Reply::Digits("0".into())])),
                    LongDouble::Finite(sum) if Bound::At(sum).is_below(lower) => lower,
                    // Only two numbers of the same sign have an infinite sum.
                    LongDouble::Beyond if old.is_below(old.negated()) => lower,
                    _ => upper,
                };
                let Bound::At(new) = new else { return Err(INFINITE_INCREMENT) };
                let LongDouble::Finite(by) = LongDouble::Finite(new).plus(LongDouble::Finite(old.negated()))
                else {
                    return Err(INFINITE_INCREMENT);
                };
                Ok((Some(Row { form: Form::Text, ..Row::string(new.to_decimal()) }), [new, by].map(digits)))
            }
        }
    }
}

fn increx(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let options = Options::parse(args)?;
    let bounded = Bounded::of(&options)?;
    if options.only_new_expiry && options.expiry == Expiry::Unsaid {
        return Err(ClientError::fixed("ERR ENX flag requires an expiration").into());
    }
    let (key, deadline_ms) = (tx.key(args.get(1)), options.expiry.deadline_ms("increx", tx.now_ms())?);
    let old = string_row(tx, key)?;
    let (new, reply) = bounded.apply(short_value(old.as_ref()), options.saturates)?;
    let old_expire_ms = old.as_ref().and_then(|old| old.expire_ms);
    let deadline_ms = deadline_ms.filter(|_| !options.only_new_expiry || old_expire_ms.is_none());
    let is_expired = deadline_ms.is_some_and(|at| tx.is_expired(at));
    match new {
        None => {}
        Some(_) if is_expired && old.is_none() => {}
        Some(_) if is_expired => {
            tx.delete(key);
            tx.notify(Classes::GENERIC, "del", key);
        }
        Some(new) => {
            let expire_ms = deadline_ms.or(old_expire_ms).filter(|_| options.expiry != Expiry::Persist);
            tx.put(key, Row { expire_ms, ..new }, Some(old.is_some()));
            let is_float = matches!(bounded, Bounded::Float(..));
            tx.notify(Classes::STRING, if is_float { "incrbyfloat" } else { "incrby" }, key);
            if deadline_ms.is_some() || expire_ms != old_expire_ms {
                tx.notify(Classes::GENERIC, if expire_ms.is_some() { "expire" } else { "persist" }, key);
            }
        }
    }
    Ok(Reply::Array(reply.into()))
}
