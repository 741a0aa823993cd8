//! Consumer groups: XGROUP, XACK and XPENDING.

use super::{ONE_KEY, group_of, id, no_group_of_key, open_consumer, wrong_subcommand};
use crate::command::options::int;
use crate::command::{KeyArg, KeyArgs, KeyCommand, Keys, Spec, flag, name_fits};
use crate::types::stream::{Group, PendingRange, Stream};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::format_i64;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::Tx;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "xgroup", -2, flag::WRITE)
        .keys(Keys::Find(keys))
        .complexity("O(1), and O(N) to remove a group or a consumer with N pending entries")
        .summary("Groups of consumers of a stream")
        .subcommands(SUBCOMMANDS)
        .run(xgroup),
    Spec::of(ONE_KEY, "xack", -4, flag::WRITE | flag::FAST)
        .complexity("O(N) where N is the number of ids")
        .summary("Acknowledges entries, which are pending no more")
        .run(xack),
    Spec::of(ONE_KEY, "xpending", -3, flag::READONLY)
        .complexity("O(N) where N is the number of entries looked at, or of consumers for the summary")
        .summary("Entries that wait to be acknowledged")
        .run(xpending),
];

const ON_GROUP: Spec = ONE_KEY.keys(Keys::Span { first: 2, last: 2, step: 1 });
const REMOVING: Spec = ON_GROUP.complexity("O(N) where N is the number of its pending entries");
const SUBCOMMANDS: &[Spec] = &[
    Spec::of(ON_GROUP, "create", -5, flag::WRITE | flag::DENYOOM).summary("Makes a group"),
    Spec::of(ON_GROUP, "createconsumer", 5, flag::WRITE | flag::DENYOOM)
        .since("6.2.0")
        .summary("Makes a consumer of a group"),
    Spec::of(REMOVING, "delconsumer", 5, flag::WRITE)
        .summary("Removes a consumer with what is pending for it"),
    Spec::of(REMOVING, "destroy", 4, flag::WRITE).summary("Removes a group"),
    Spec::of(ONE_KEY, "help", 2, flag::LOADING | flag::STALE)
        .keys(Keys::None)
        .summary("Lists the subcommands"),
    Spec::of(ON_GROUP, "setid", -5, flag::WRITE).summary("Sets the last id that a group was given"),
];

const HELP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "    Makes a group that gets what comes behind the id; MKSTREAM makes the stream too.",
    "CREATECONSUMER <key> <group> <consumer>",
    "    Makes a consumer of the group.",
    "DELCONSUMER <key> <group> <consumer>",
    "    Removes a consumer with what is pending for it.",
    "DESTROY <key> <group>",
    "    Removes the group.",
    "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
    "    Sets the last id that the group has got.",
    "HELP",
    "    Prints this help.",
];

/// HELP has no key, even if arguments follow it.
pub(super) fn keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let key = (args.len() > 2 && !args.is(1, "help")).then_some(KeyArg { arg: 2, table: None });
    Ok(key.into_iter().collect())
}

/// The options of CREATE and SETID.
struct GroupOptions {
    make_stream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    fn parse(args: &Args<'_>) -> Result<GroupOptions, ClientError> {
        let (creates, sets) = (args.is(1, "create"), args.is(1, "setid"));
        let mut options = GroupOptions { make_stream: false, entries_read: None };
        let mut at = 5;
        while at < args.len() {
            if creates && args.is(at, "mkstream") {
                options.make_stream = true;
                at += 1;
            } else if (creates || sets) && args.is(at, "entriesread") && at + 1 < args.len() {
                options.entries_read = match int(args.get(at + 1))? {
                    -1 => None,
                    read => Some(u64::try_from(read).map_err(|_| {
                        ClientError::fixed("ERR value for ENTRIESREAD must be positive or -1")
                    })?),
                };
                at += 2;
            } else {
                return Err(wrong_subcommand("XGROUP", args));
            }
        }
        Ok(options)
    }

    /// No group can have read more entries than were added.
    fn entries_read_of(&self, stream: &Stream<'_>) -> Option<u64> {
        self.entries_read.map(|read| read.min(stream.head.entries_added))
    }
}

fn xgroup(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if args.len() == 2 && args.is(1, "help") {
        return Ok(Reply::Array(HELP.iter().map(|line| Reply::Simple(line)).collect()));
    }
    if args.len() < 4 {
        return Err(wrong_subcommand("XGROUP", args).into());
    }
    let options = GroupOptions::parse(args)?;
    let key = tx.key(args.get(2));
    let stream = Stream::load(tx, key)?;
    if args.is(1, "create") && (5..=8).contains(&args.len()) {
        return create(tx, args, stream, &options);
    }
    let Some(mut stream) = stream else { return Err(NO_STREAM.into()) };
    let name = name_fits(args.get(3))?;
    let group = stream.group(tx, name)?;
    if args.is(1, "destroy") && args.len() == 4 {
        let Some(group) = group else { return Ok(Reply::Int(0)) };
        stream.delete_group(tx, group)?;
        stream.save(tx);
        tx.notify(Classes::STREAM, "xgroup-destroy", key);
        return Ok(Reply::Int(1));
    }
    let Some(mut group) = group else { return Err(no_group_of_key(key.name, name).into()) };
    let reply = if args.is(1, "setid") && matches!(args.len(), 5 | 7) {
        group.head.last_id = match args.get(4) {
            b"$" => stream.head.last_id,
            arg => id::id_or_end(arg, 0)?,
        };
        group.head.entries_read = options.entries_read_of(&stream);
        tx.notify(Classes::STREAM, "xgroup-setid", key);
        Reply::Ok
    } else if args.is(1, "createconsumer") && args.len() == 5 {
        create_consumer(tx, &mut group, name_fits(args.get(4))?)?
    } else if args.is(1, "delconsumer") && args.len() == 5 {
        let pending = group.delete_consumer(tx, name_fits(args.get(4))?)?;
        if pending.is_some() {
            tx.notify(Classes::STREAM, "xgroup-delconsumer", key);
        }
        Reply::Int(pending.unwrap_or(0) as i64)
    } else {
        return Err(wrong_subcommand("XGROUP", args).into());
    };
    group.save(tx);
    Ok(reply)
}

const NO_STREAM: ClientError = ClientError::fixed(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
     option to create an empty stream automatically.",
);

fn create(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    stream: Option<Stream<'_>>,
    options: &GroupOptions,
) -> Result<Reply, Stop> {
    if stream.is_none() && !options.make_stream {
        return Err(NO_STREAM.into());
    }
    let last_id = match args.get(4) {
        b"$" => stream.as_ref().map_or(StreamId::MIN, |stream| stream.head.last_id),
        arg => id::id(arg)?,
    };
    let mut stream = match stream {
        Some(stream) => stream,
        None => Stream::new(tx, tx.key(args.get(2)))?,
    };
    let name = name_fits(args.get(3))?;
    if stream.group(tx, name)?.is_some() {
        return Err(ClientError::fixed("BUSYGROUP Consumer Group name already exists").into());
    }
    let entries_read = options.entries_read_of(&stream);
    stream.create_group(name, last_id, entries_read).save(tx);
    stream.save(tx);
    tx.notify(Classes::STREAM, "xgroup-create", tx.key(args.get(2)));
    Ok(Reply::Ok)
}

/// An existing consumer is not changed: its idle time continues.
fn create_consumer(tx: &mut Tx<'_>, group: &mut Group<'_>, name: &[u8]) -> Result<Reply, Stop> {
    if group.consumer(tx, name)?.is_some() {
        return Ok(Reply::Int(0));
    }
    open_consumer(tx, group, name, false)?;
    Ok(Reply::Int(1))
}

fn xack(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(stream) = Stream::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    let Some(mut group) = stream.group(tx, name_fits(args.get(2))?)? else { return Ok(Reply::Int(0)) };
    let ids = args.iter(3).map(id::id).collect::<Result<Vec<_>, _>>()?;
    let mut acknowledged = 0;
    for id in ids {
        acknowledged += i64::from(group.acknowledge(tx, id)?);
    }
    group.save(tx);
    Ok(Reply::Int(acknowledged))
}

fn xpending(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let range = match args.len() {
        3 => None,
        6..=9 => Some(pending_range(args, tx.now_ms())?),
        _ => return Err(ClientError::SYNTAX.into()),
    };
    let (key, name) = (tx.key(args.get(1)), name_fits(args.get(2))?);
    let (_, mut group) = group_of(tx, key, name, "")?;
    let Some(range) = range else { return summary(tx, &group) };
    if let Some(consumer) = range.consumer
        && group.consumer(tx, name_fits(consumer)?)?.is_none()
    {
        return Ok(Reply::Array(Vec::new()));
    }
    let now_ms = tx.now_ms();
    let told = group.pending(tx, range)?.into_iter().map(|(id, pending)| {
        let idle_ms = pending.consumer.is_some().then(|| now_ms.saturating_sub(pending.delivered_ms) as i64);
        Reply::Array(vec![
            id::reply(id),
            Reply::bulk(pending.consumer.unwrap_or_default()),
            Reply::Int(idle_ms.unwrap_or(-1)),
            Reply::Int(pending.deliveries as i64),
        ])
    });
    Ok(Reply::Array(told.collect()))
}

fn pending_range<'a>(args: &Args<'a>, now_ms: u64) -> Result<PendingRange<'a>, ClientError> {
    let (mut at, mut delivered_until_ms) = (3, u64::MAX);
    if args.is(3, "idle") {
        delivered_until_ms = idle_since(int(args.get(4))?, now_ms);
        if args.len() < 8 {
            return Err(ClientError::SYNTAX);
        }
        at = 5;
    }
    let count = u64::try_from(int(args.get(at + 2))?).unwrap_or(0);
    let from = id::start(args.get(at))?;
    let to = id::end(args.get(at + 1))?;
    let consumer = (at + 3 < args.len()).then(|| args.get(at + 3));
    Ok(PendingRange { consumer, from, to, delivered_until_ms, count })
}

/// The latest delivery time of entries that have been idle for `idle_ms`.
pub(super) fn idle_since(idle_ms: i64, now_ms: u64) -> u64 {
    match u64::try_from(idle_ms) {
        Ok(1..) => now_ms.saturating_sub(idle_ms.unsigned_abs()),
        _ => u64::MAX,
    }
}

/// The number of pending entries, the first and the last id, and the number for each consumer.
fn summary(tx: &mut Tx<'_>, group: &Group<'_>) -> Result<Reply, Stop> {
    let count = Reply::Int(group.head.pending as i64);
    let Some((first, last)) = group.pending_edges(tx)? else {
        return Ok(Reply::Array(vec![count, Reply::Nil, Reply::Nil, Reply::NilArray]));
    };
    let mut consumers = Vec::new();
    for (name, consumer) in group.consumers(tx)? {
        if consumer.pending > 0 {
            let pending = Reply::bulk(format_i64(consumer.pending as i64));
            consumers.push(Reply::Array(vec![Reply::bulk(name), pending]));
        }
    }
    Ok(Reply::Array(vec![count, id::reply(first), id::reply(last), Reply::Array(consumers)]))
}
