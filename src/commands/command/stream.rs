//! Streams: adding, reading and deleting entries. Commands on consumer groups are in the submodules.
//!
//! Parses arguments and builds replies; `types::stream` knows how a stream is stored.

use super::options::int;
use super::{Group, KeyCommand, Spec, flag};
use crate::types::stream::{self, Entry, Keep, NODE_ENTRIES, References, Stream, Trim};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::{KeyRef, Tx};
use id::NewId;
use idempotency::Idempotent;

pub mod claim;
pub mod delete;
pub mod group;
mod id;
pub mod idempotency;
pub mod info;
pub mod nack;
pub mod read;
mod reclaim;
#[cfg(test)]
mod tests;

const ONE_KEY: Spec = Spec { group: Group::Stream, since: "5.0.0", ..super::ONE_KEY };

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "xadd", -5, flag::WRITE | flag::DENYOOM | flag::FAST)
        .complexity("O(1) for the new entry, O(N) for N entries that are trimmed")
        .summary("Adds an entry to a stream, which may be trimmed at once")
        .run(xadd),
    Spec::of(ONE_KEY, "xlen", 2, flag::READONLY | flag::FAST).summary("Number of entries").run(xlen),
    Spec::of(ONE_KEY, "xrange", -4, flag::READONLY)
        .complexity("O(N) where N is the number of entries answered")
        .summary("Entries between two ids")
        .run(|tx, args| xrange(tx, args, false)),
    Spec::of(ONE_KEY, "xrevrange", -4, flag::READONLY)
        .complexity("O(N) where N is the number of entries answered")
        .summary("Entries between two ids, the newest first")
        .run(|tx, args| xrange(tx, args, true)),
    Spec::of(ONE_KEY, "xdel", -3, flag::WRITE | flag::FAST)
        .complexity("O(N) where N is the number of ids")
        .summary("Removes entries of a stream")
        .run(xdel),
    Spec::of(ONE_KEY, "xtrim", -4, flag::WRITE)
        .complexity("O(N) where N is the number of entries taken away")
        .summary("Removes the oldest entries")
        .run(xtrim),
    Spec::of(ONE_KEY, "xsetid", -3, flag::WRITE | flag::DENYOOM | flag::FAST | flag::OWN_RECORD)
        .summary("Sets the last id of a stream and what is counted of it")
        .run(xsetid),
];

const TOO_SMALL: ClientError =
    ClientError::fixed("ERR The ID specified in XADD is equal or smaller than the target stream top item");

const IDEMPOTENT_WITH_ID: ClientError =
    ClientError::fixed("ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs");

/// Redis refuses entries that do not fit into a block of this size.
const ENTRY_MAX_BYTES: usize = 1 << 30;

/// An entry in a reply: its id, then alternating fields and values.
fn entry_reply(entry: &Entry) -> Result<Reply, Stop> {
    let texts = entry.texts()?.into_iter().map(Reply::bulk).collect();
    Ok(Reply::Array(vec![id::reply(entry.id), Reply::Array(texts)]))
}

fn entries_reply(entries: &[Entry]) -> Result<Reply, Stop> {
    Ok(Reply::Array(entries.iter().map(entry_reply).collect::<Result<_, _>>()?))
}

fn no_group(key: &[u8], group: &[u8], where_said: &str) -> ClientError {
    let (key, group) = (quoted(key), quoted(group));
    ClientError::new(format!("NOGROUP No such key '{key}' or consumer group '{group}'{where_said}"))
}

/// Finds or makes the consumer that sends a command. `gets`: it gets entries.
fn open_consumer(
    tx: &mut Tx<'_>,
    group: &mut stream::Group<'_>,
    name: &[u8],
    gets: bool,
) -> Result<(), Stop> {
    if group.open_consumer(tx, name, gets)? {
        tx.notify(Classes::STREAM, "xgroup-createconsumer", group.key());
    }
    Ok(())
}

/// Loads a stream and one of its groups. If one does not exist, the error names them, and `where_said`.
fn group_of<'k>(
    tx: &mut Tx<'_>,
    key: KeyRef<'k>,
    name: &[u8],
    where_said: &str,
) -> Result<(Stream<'k>, stream::Group<'k>), Stop> {
    if let Some(stream) = Stream::load(tx, key)?
        && let Some(group) = stream.group(tx, name)?
    {
        return Ok((stream, group));
    }
    Err(no_group(key.name, name, where_said).into())
}

fn no_group_of_key(key: &[u8], group: &[u8]) -> ClientError {
    let (key, group) = (quoted(key), quoted(group));
    ClientError::new(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// The error for wrong arguments of a subcommand.
fn wrong_subcommand(command: &str, args: &Args<'_>) -> ClientError {
    let given = quoted(args.get(1));
    let why =
        format!("ERR unknown subcommand or wrong number of arguments for '{given}'. Try {command} HELP.");
    ClientError::new(why)
}

/// The option KEEPREF, DELREF or ACKED, if one stands at `at`.
fn references(args: &Args<'_>, at: usize) -> Option<References> {
    let options =
        [("keepref", References::Keep), ("delref", References::Delete), ("acked", References::Acked)];
    options.into_iter().find(|(name, _)| args.is(at, name)).map(|(_, references)| references)
}

/// The options of XADD and XTRIM.
struct Options<'a> {
    no_make: bool,
    idempotent: Option<Idempotent<'a>>,
    trim: Option<Trim>,
    /// The id and its position among the arguments; `None` for XTRIM.
    id: Option<(NewId, usize)>,
}

impl<'a> Options<'a> {
    fn parse(tx: &Tx<'_>, args: &Args<'a>, adds: bool) -> Result<Options<'a>, ClientError> {
        let (mut no_make, mut keep, mut approximate, mut limit, mut id) = (false, None, false, None, None);
        let (mut chosen, mut idempotent, mut at) = (None, None, 2);
        while at < args.len() {
            let left = args.len() - 1 - at;
            let by_length = args.is(at, "maxlen");
            if adds && args.get(at) == b"*" {
                id = Some((NewId::Auto, at));
                break;
            } else if (by_length || args.is(at, "minid")) && left > 0 {
                if keep.is_some() {
                    return Err(ClientError::fixed(
                        "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                    ));
                }
                approximate = left > 1 && args.get(at + 1) == b"~";
                let said = approximate || left > 1 && args.get(at + 1) == b"=";
                at += 1 + usize::from(said);
                keep = Some(match by_length {
                    true => Keep::Newest(not_negative(args.get(at), "MAXLEN")?),
                    false => Keep::From(id::id(args.get(at))?),
                });
            } else if args.is(at, "limit") && left > 0 {
                at += 1;
                limit = Some(not_negative(args.get(at), "LIMIT")?);
            } else if adds && args.is(at, "nomkstream") {
                no_make = true;
            } else if let (None, Some(references)) = (chosen, references(args, at)) {
                chosen = Some(references);
            } else if adds && let Some(option) = Idempotent::parse(args, at, idempotent.is_some())? {
                at += option.arguments();
                idempotent = Some(option);
            } else if adds {
                id = Some((id::new_id(args.get(at))?, at));
                // A Redis passes the option on with the id that it has chosen.
                if idempotent.is_some() && !tx.scope.ignore_expiry {
                    return Err(IDEMPOTENT_WITH_ID);
                }
                break;
            } else {
                return Err(ClientError::SYNTAX);
            }
            at += 1;
        }
        if keep.is_none() && limit.is_some_and(|limit| limit > 0) {
            return Err(ClientError::fixed(
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            ));
        }
        if keep.is_none() && !adds {
            return Err(ClientError::fixed(
                "ERR syntax error, XTRIM must be called with a trimming strategy",
            ));
        }
        // A Redis makes `=` of `~` in what it passes on, and leaves LIMIT there.
        let most = most(approximate, limit.filter(|_| approximate || !tx.scope.ignore_expiry))?;
        let trim = keep.map(|keep| Trim { keep, approximate, most, references: chosen.unwrap_or_default() });
        Ok(Options { no_make, idempotent, trim, id })
    }
}

fn not_negative(arg: &[u8], option: &str) -> Result<u64, ClientError> {
    let why = || ClientError::new(format!("ERR The {option} argument must be >= 0."));
    u64::try_from(int(arg)?).map_err(|_| why())
}

/// Maximum number of entries to trim.
fn most(approximate: bool, limit: Option<u64>) -> Result<u64, ClientError> {
    /// The default for approximate trimming.
    const APPROXIMATE_MAX: u64 = 100 * NODE_ENTRIES;
    match limit {
        Some(_) if !approximate => {
            Err(ClientError::fixed("ERR syntax error, LIMIT cannot be used without the special ~ option"))
        }
        None if approximate => Ok(APPROXIMATE_MAX),
        None | Some(0) => Ok(u64::MAX),
        Some(limit) => Ok(limit),
    }
}

fn xadd(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let options = Options::parse(tx, args, true)?;
    let Some((new_id, at)) = options.id.filter(|(_, at)| args.len() > at + 2 && (args.len() - at) % 2 == 1)
    else {
        return Err(ClientError::wrong_arity("xadd").into());
    };
    if new_id == NewId::Given(StreamId::MIN) {
        return Err(ClientError::fixed("ERR The ID specified in XADD must be greater than 0-0").into());
    }
    let key = tx.key(args.get(1));
    let mut stream = match Stream::load(tx, key)? {
        Some(stream) => stream,
        None if options.no_make => return Ok(Reply::Nil),
        None => Stream::new(tx, key)?,
    };
    let id = match options.idempotent {
        None => append(tx, &mut stream, new_id, args, at + 1)?,
        Some(Idempotent { producer, id }) => {
            let derived = if id.is_none() { stream::content_id(args.iter(at + 1)) } else { [0; 16] };
            let idempotent_id = id.unwrap_or(&derived);
            let mut idempotency = stream.idempotency(tx)?;
            if new_id == NewId::Auto {
                let known = idempotency.entry(tx, producer, idempotent_id)?;
                // A Redis leaves `*` only in what it found to be a duplicate, whatever is remembered here.
                if known.is_some() || tx.scope.ignore_expiry {
                    idempotency.head.duplicates += 1;
                    idempotency.save(tx);
                    stream.save(tx);
                    return Ok(known.map_or(Reply::Nil, id::reply));
                }
            }
            let id = append(tx, &mut stream, new_id, args, at + 1)?;
            idempotency.record(tx, producer, idempotent_id, id)?;
            idempotency.save(tx);
            id
        }
    };
    let trimmed = options.trim.map_or(Ok(0), |trim| stream.trim(tx, trim))?;
    stream.save(tx);
    tx.notify(Classes::STREAM, "xadd", key);
    if trimmed > 0 {
        tx.notify(Classes::STREAM, "xtrim", key);
    }
    Ok(id::reply(id))
}

/// Adds the entry whose fields and values are the arguments from `first` on; returns its id.
fn append(
    tx: &mut Tx<'_>,
    stream: &mut Stream<'_>,
    new_id: NewId,
    args: &Args<'_>,
    first: usize,
) -> Result<StreamId, Stop> {
    let id = next_id(new_id, stream.head.last_id, tx.now_ms())?;
    if args.iter(first).map(<[u8]>::len).sum::<usize>() > ENTRY_MAX_BYTES {
        return Err(ClientError::fixed("ERR Elements are too large to be stored").into());
    }
    stream.append(tx, id, (args.len() - first) as u64 / 2, args.iter(first))?;
    Ok(id)
}

/// The id of a new entry. It is always greater than the last one, even if the clock goes back.
fn next_id(new_id: NewId, last_id: StreamId, now_ms: u64) -> Result<StreamId, ClientError> {
    let next = last_id.next().ok_or(ClientError::fixed(
        "ERR The stream has exhausted the last possible ID, unable to add more items",
    ))?;
    match new_id {
        NewId::Auto if now_ms > last_id.ms => Ok(StreamId { ms: now_ms, seq: 0 }),
        NewId::Auto => Ok(next),
        NewId::Next { ms } if ms == last_id.ms && next.ms == ms => Ok(next),
        NewId::Next { ms } if ms > last_id.ms => Ok(StreamId { ms, seq: 0 }),
        NewId::Given(id) if id > last_id => Ok(id),
        NewId::Next { .. } | NewId::Given(_) => Err(TOO_SMALL),
    }
}

fn xlen(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let stream = Stream::load(tx, tx.key(args.get(1)))?;
    Ok(Reply::Int(stream.map_or(0, |stream| stream.len as i64)))
}

fn xrange(tx: &mut Tx<'_>, args: &Args<'_>, backward: bool) -> Result<Reply, Stop> {
    let (from, to) = if backward { (3, 2) } else { (2, 3) };
    let from = id::start(args.get(from))?;
    let to = id::end(args.get(to))?;
    let (mut count, mut at) = (u64::MAX, 4);
    while at < args.len() {
        if !args.is(at, "count") || at + 1 == args.len() {
            return Err(ClientError::SYNTAX.into());
        }
        count = u64::try_from(int(args.get(at + 1))?).unwrap_or(0);
        at += 2;
    }
    match Stream::load(tx, tx.key(args.get(1)))? {
        None => Ok(Reply::Array(Vec::new())),
        Some(_) if count == 0 => Ok(Reply::NilArray),
        Some(stream) => entries_reply(&stream.range(tx, from, to, backward, count)?),
    }
}

fn xdel(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(mut stream) = Stream::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    let ids = args.iter(2).map(id::id).collect::<Result<Vec<_>, _>>()?;
    let deleted = stream.delete(tx, &ids)?;
    stream.save(tx);
    if deleted > 0 {
        tx.notify(Classes::STREAM, "xdel", tx.key(args.get(1)));
    }
    Ok(Reply::Int(deleted as i64))
}

fn xtrim(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let trim = Options::parse(tx, args, false)?.trim.expect("XTRIM is refused without");
    let Some(mut stream) = Stream::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    let trimmed = stream.trim(tx, trim)?;
    stream.save(tx);
    if trimmed > 0 {
        tx.notify(Classes::STREAM, "xtrim", tx.key(args.get(1)));
    }
    Ok(Reply::Int(trimmed as i64))
}

fn xsetid(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let last_id = id::id(args.get(2))?;
    let (mut added, mut max_deleted_id, mut at) = (None, StreamId::MIN, 3);
    while at < args.len() {
        let more = at + 1 < args.len();
        if args.is(at, "entriesadded") && more {
            let not_negative = u64::try_from(int(args.get(at + 1))?);
            added = Some(not_negative.map_err(|_| ClientError::fixed("ERR entries_added must be positive"))?);
        } else if args.is(at, "maxdeletedid") && more {
            max_deleted_id = id::id(args.get(at + 1))?;
            if last_id < max_deleted_id {
                return Err(ClientError::fixed(
                    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                )
                .into());
            }
        } else {
            return Err(ClientError::SYNTAX.into());
        }
        at += 2;
    }
    let mut stream = Stream::load(tx, tx.key(args.get(1)))?.ok_or(ClientError::NO_SUCH_KEY)?;
    if last_id < stream.head.max_deleted_id {
        let why = "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id";
        return Err(ClientError::fixed(why).into());
    }
    if stream.edge(tx, true)?.is_some_and(|last| last_id < last.id) {
        let why = "ERR The ID specified in XSETID is smaller than the target stream top item";
        return Err(ClientError::fixed(why).into());
    }
    if stream.len > 0 && added.is_some_and(|added| stream.len > added) {
        let why = "ERR The entries_added specified in XSETID is smaller than the target stream length";
        return Err(ClientError::fixed(why).into());
    }
    stream.head.last_id = last_id;
    stream.head.entries_added = added.unwrap_or(stream.head.entries_added);
    if max_deleted_id != StreamId::MIN {
        stream.head.max_deleted_id = max_deleted_id;
    }
    stream.save(tx);
    tx.notify(Classes::STREAM, "xsetid", tx.key(args.get(1)));
    Ok(Reply::Ok)
}
