//! Idempotent production: XADD's options IDMP and IDMPAUTO, XCFGSET and XIDMPRECORD.

use super::{ONE_KEY, id};
use crate::command::options::int;
use crate::command::{KeyCommand, Spec, flag, name_fits};
use crate::types::producers::{DURATION_MAX_S, MAX_SIZE_MAX};
use crate::types::stream::Stream;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "xcfgset", -2, flag::WRITE | flag::FAST)
        .since("8.6.0")
        .complexity("O(N) where N is the number of idempotent ids that are forgotten")
        .summary("Sets how long a stream remembers idempotent ids, and how many")
        .run(xcfgset),
    Spec::of(ONE_KEY, "xidmprecord", 5, flag::WRITE | flag::DENYOOM | flag::FAST)
        .since("8.6.2")
        .summary("Gives an existing entry an idempotent id")
        .run(xidmprecord),
];

/// The options of XCFGSET: name, greatest value, and unit.
const SETTINGS: [(&str, u64, &str); 2] =
    [("IDMP-DURATION", DURATION_MAX_S, "seconds"), ("IDMP-MAXSIZE", MAX_SIZE_MAX, "entries")];

/// The option IDMP or IDMPAUTO of XADD.
#[derive(Clone, Copy)]
pub(super) struct Idempotent<'a> {
    pub producer: &'a [u8],
    /// `None`: it is derived from the entry.
    pub id: Option<&'a [u8]>,
}

impl<'a> Idempotent<'a> {
    /// Parses the option at `at`; `None` if another word stands there, or if arguments are missing.
    pub fn parse(args: &Args<'a>, at: usize, is_second: bool) -> Result<Option<Idempotent<'a>>, ClientError> {
        let (option, id) = match args.len() - 1 - at {
            2.. if args.is(at, "idmp") => ("IDMP", Some(args.get(at + 2))),
            1.. if args.is(at, "idmpauto") => ("IDMPAUTO", None),
            _ => return Ok(None),
        };
        if is_second {
            return Err(ClientError::fixed("ERR syntax error, IDMP/IDMPAUTO specified multiple times"));
        }
        let not_empty = |arg: &'a [u8], what: &str| match arg.is_empty() {
            true => {
                Err(ClientError::new(format!("ERR syntax error, {option} requires a non-empty {what} ID")))
            }
            false => name_fits(arg),
        };
        let producer = not_empty(args.get(at + 1), "producer")?;
        Ok(Some(Idempotent { producer, id: id.map(|id| not_empty(id, "idempotent")).transpose()? }))
    }

    /// Number of arguments behind the option's name.
    pub fn arguments(&self) -> usize {
        1 + usize::from(self.id.is_some())
    }
}

fn xcfgset(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let stream = Stream::load(tx, tx.key(args.get(1)))?.ok_or(ClientError::NO_SUCH_KEY)?;
    let mut given = [None; SETTINGS.len()];
    for at in (2..args.len()).step_by(2) {
        let is_named = |(name, ..): &(&str, u64, &str)| args.get(at).eq_ignore_ascii_case(name.as_bytes());
        let setting = SETTINGS.iter().position(is_named).filter(|_| at + 1 < args.len());
        let setting = setting.ok_or(ClientError::SYNTAX)?;
        let (name, max, unit) = SETTINGS[setting];
        if given[setting].is_some() {
            return Err(ClientError::new(format!("ERR {name} specified multiple times")).into());
        }
        let value = u64::try_from(int(args.get(at + 1))?).ok().filter(|value| (1..=max).contains(value));
        let out_of_range = || ClientError::new(format!("ERR {name} must be between 1 and {max} {unit}"));
        given[setting] = Some(value.ok_or_else(out_of_range)?);
    }
    let [duration_s, max_size] = given;
    if duration_s.is_none() && max_size.is_none() {
        return Err(ClientError::fixed("ERR At least one parameter must be specified").into());
    }
    let mut idempotency = stream.idempotency(tx)?;
    let before = idempotency.head;
    idempotency.head.duration_s = duration_s.unwrap_or(before.duration_s);
    idempotency.head.max_size = max_size.unwrap_or(before.max_size);
    if idempotency.head != before {
        idempotency.clear(tx)?;
    }
    idempotency.save(tx);
    Ok(Reply::Ok)
}

fn xidmprecord(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let entry = id::id(args.get(4))?;
    let (producer, id) = (name_fits(args.get(2))?, name_fits(args.get(3))?);
    if producer.is_empty() {
        return Err(ClientError::fixed("ERR producer ID must be non-empty").into());
    }
    if id.is_empty() {
        return Err(ClientError::fixed("ERR idempotent ID must be non-empty").into());
    }
    let stream = Stream::load(tx, tx.key(args.get(1)))?.ok_or(ClientError::NO_SUCH_KEY)?;
    if !stream.contains(tx, entry)? {
        return Err(ClientError::fixed("ERR No such message in stream").into());
    }
    let mut idempotency = stream.idempotency(tx)?;
    match idempotency.entry(tx, producer, id)? {
        None => idempotency.record(tx, producer, id, entry)?,
        Some(known) if known == entry => {}
        Some(_) => {
            let why = "ERR IID already exists for this producer with a different stream ID";
            return Err(ClientError::fixed(why).into());
        }
    }
    idempotency.save(tx);
    Ok(Reply::Ok)
}
