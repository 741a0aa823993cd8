//! XREAD and XREADGROUP: new entries of several streams.
//!
//! Return entries if there are any, and otherwise what to wait for.

use super::{ONE_KEY, entries_reply, entry_reply, group_of, id, open_consumer, reclaim};
use crate::command::options::{int, unbounded_timeout_ms};
use crate::command::{KeyArg, KeyArgs, KeyCommand, Keys, Spec, flag, name_fits};
use crate::types::stream::{Group, Pending, PendingRange, Stream};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::{Blocked, Reply};
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::Tx;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "xread", -4, flag::READONLY | flag::BLOCKING | flag::ANY_VALUES)
        .keys(Keys::Find(keys))
        .complexity("O(N) for each stream, where N is the number of its entries answered")
        .summary("Entries of several streams behind given ids")
        .run(xread),
    Spec::of(ONE_KEY, "xreadgroup", -7, flag::WRITE | flag::BLOCKING | flag::ANY_VALUES | flag::ANSWERS_TOO)
        .keys(Keys::Find(keys))
        .complexity("O(N) for each stream, where N is the number of its entries answered")
        .summary("Entries of several streams that a group gives to one of its consumers")
        .run(xreadgroup),
];

/// The text of Redis 7.4.
const UNBALANCED: ClientError = ClientError::fixed(
    "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.",
);
const UNBALANCED_GROUP: ClientError = ClientError::fixed(
    "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified.",
);

/// The options of XREAD and XREADGROUP, and the position of the streams.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReadOptions<'a> {
    /// Time to wait if there are no entries, milliseconds, and its place among the arguments; 0 means forever, `None` not
    /// at all.
    pub block: Option<(usize, u64)>,
    /// Maximum number of entries of each stream.
    pub count: Option<u64>,
    pub group: Option<(&'a [u8], &'a [u8])>,
    pub no_ack: bool,
    /// CLAIM: for how many milliseconds pending entries must have been idle to be taken over.
    pub claim: Option<u64>,
    /// Index of the first key among the arguments.
    pub first: usize,
    /// Number of streams; their ids follow the keys.
    pub streams: usize,
}

impl<'a> ReadOptions<'a> {
    pub fn parse(args: &Args<'a>) -> Result<ReadOptions<'a>, ClientError> {
        let grouped = args.is(0, "xreadgroup");
        let mut options = ReadOptions::default();
        let mut at = 1;
        while at < args.len() && options.first == 0 {
            let left = args.len() - 1 - at;
            if args.is(at, "block") && left > 0 {
                at += 1;
                options.block = Some((at, unbounded_timeout_ms(args.get(at))?));
            } else if args.is(at, "count") && left > 0 {
                at += 1;
                options.count = u64::try_from(int(args.get(at))?).ok().filter(|count| *count > 0);
            } else if args.is(at, "streams") && left > 0 {
                if !left.is_multiple_of(2) {
                    return Err(if grouped { UNBALANCED_GROUP } else { UNBALANCED });
                }
                (options.first, options.streams) = (at + 1, left / 2);
            } else if args.is(at, "group") && left > 1 {
                only_grouped(grouped, "GROUP")?;
                options.group = Some((args.get(at + 1), args.get(at + 2)));
                at += 2;
            } else if args.is(at, "claim") && left > 0 {
                only_grouped(grouped, "CLAIM")?;
                at += 1;
                let not_a_number = ClientError::fixed("ERR min-idle-time is not an integer or out of range");
                let negative = ClientError::fixed("ERR min-idle-time must be a positive integer");
                options.claim = Some(int(args.get(at)).or(Err(not_a_number))?.try_into().or(Err(negative))?);
            } else if args.is(at, "noack") {
                only_grouped(grouped, "NOACK")?;
                options.no_ack = true;
            } else {
                return Err(ClientError::SYNTAX);
            }
            at += 1;
        }
        if options.first == 0 {
            return Err(ClientError::SYNTAX);
        }
        if grouped && options.group.is_none() {
            return Err(ClientError::fixed("ERR Missing GROUP option for XREADGROUP"));
        }
        if let Some((group, consumer)) = options.group {
            name_fits(group)?;
            name_fits(consumer)?;
        }
        Ok(options)
    }

    /// As `parse`, and refuses a timeout that would end beyond what Redis can count.
    fn parse_at(args: &Args<'a>, now_ms: u64) -> Result<ReadOptions<'a>, ClientError> {
        let options = ReadOptions::parse(args)?;
        match options.block.is_some_and(|(_, ms)| i64::try_from(ms + now_ms).is_err()) {
            true => Err(ClientError::fixed("ERR timeout is out of range")),
            false => Ok(options),
        }
    }

    /// The reply if there are no entries. `rewritten` replaces arguments when the command runs again.
    fn nothing(&self, rewritten: Vec<(usize, Bytes)>, retry_ms: Option<u64>) -> Reply {
        let Some((_, timeout_ms)) = self.block else { return Reply::NilArray };
        let keys = (self.first..self.first + self.streams).collect();
        let (otherwise, at_once) = (Reply::NilArray, Reply::NilArray);
        Reply::Blocked(Box::new(Blocked { timeout_ms, otherwise, at_once, keys, rewritten, retry_ms }))
    }

    /// Each key with its id argument.
    fn streams(&self, args: &Args<'a>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let (args, streams) = (*args, self.streams);
        (self.first..self.first + streams).map(move |at| (args.get(at), args.get(at + streams)))
    }
}

/// For another node whose client waits for new entries: the ids that stand for `$`, each behind the place of its
/// argument.
pub fn ids_for_node(fixed: &[(usize, Bytes)]) -> Reply {
    let shown = fixed.iter().map(|(at, id)| format!("{at} {}", String::from_utf8_lossy(id)));
    Reply::bulk(shown.collect::<Vec<_>>().join(" "))
}

/// Reads them there, as they have arrived. None: it is the reply for the client, which is never a text.
pub fn ids_from_node(reply: &[u8]) -> Option<Vec<(usize, Bytes)>> {
    let text = std::str::from_utf8(reply.strip_prefix(b"$")?).ok()?;
    let words: Vec<&str> = text.split_whitespace().skip(1).collect();
    let id = |[at, id]: &[&str; 2]| Some((at.parse().ok()?, Bytes::copy_from_slice(id.as_bytes())));
    words.as_chunks().0.iter().map(id).collect()
}

fn only_grouped(grouped: bool, option: &str) -> Result<(), ClientError> {
    let why =
        || format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.");
    if grouped { Ok(()) } else { Err(ClientError::new(why())) }
}

fn keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let options = ReadOptions::parse(args)?;
    let places = options.first..options.first + options.streams;
    Ok(places.map(|arg| KeyArg { arg, table: None }).collect())
}

fn xread(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let options = ReadOptions::parse_at(args, tx.now_ms())?;
    let mut wanted = Vec::with_capacity(options.streams);
    let mut fixed = Vec::new();
    for (place, (name, arg)) in options.streams(args).enumerate() {
        let stream = Stream::load(tx, tx.key(name))?;
        let after = read_after(tx, stream.as_ref(), arg)?;
        if arg == b"$" {
            // Fixes `$` to the current last id, so that a repeated run after waiting finds what has come since.
            let text = Bytes::from(format!("{}-{}", after.ms, after.seq));
            fixed.push((options.first + options.streams + place, text));
        }
        wanted.push((name, stream, after));
    }
    let mut served = Vec::new();
    for (name, stream, after) in wanted {
        if stream.is_none() {
            // As in Redis, which looks for every key a second time.
            tx.notify(Classes::MISSED, "keymiss", tx.key(name));
        }
        let (Some(stream), Some(from)) = (stream, after.next()) else { continue };
        let entries = stream.range(tx, from, StreamId::MAX, false, options.count.unwrap_or(u64::MAX))?;
        if !entries.is_empty() {
            served.push((Reply::copied(name), entries_reply(&entries)?));
        }
    }
    Ok(if served.is_empty() { options.nothing(fixed, None) } else { Reply::Keyed(served) })
}

/// The id after which XREAD reads.
fn read_after(tx: &mut Tx<'_>, stream: Option<&Stream<'_>>, arg: &[u8]) -> Result<StreamId, Stop> {
    match arg {
        b"$" => Ok(stream.map_or(StreamId::MIN, |stream| stream.head.last_id)),
        // As of Redis 7.4: returns the last entry.
        b"+" => {
            let last = stream.map(|stream| stream.edge(tx, true)).transpose()?.flatten();
            Ok(last.and_then(|last| last.id.previous()).unwrap_or(StreamId::MIN))
        }
        b">" => Err(ClientError::fixed(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        )
        .into()),
        arg => Ok(id::id(arg)?),
    }
}

/// What XREADGROUP reads from a stream.
#[derive(Clone, Copy)]
enum Want {
    /// Entries that were not delivered to the group yet.
    New,
    /// Entries after this id that are pending for this consumer.
    History(StreamId),
}

impl Want {
    fn parse(arg: &[u8]) -> Result<Want, ClientError> {
        if let [symbol @ (b'$' | b'+')] = arg {
            let symbol = char::from(*symbol);
            return Err(ClientError::new(format!(
                "ERR The {symbol} ID is meaningless in the context of XREADGROUP: you want to read the history of \
                 this consumer by specifying a proper ID, or use the > ID to get new messages. The {symbol} ID would \
                 just return an empty result set."
            )));
        }
        if arg == b">" {
            return Ok(Want::New);
        }
        // Redis represents `>` as the greatest id, so it treats that id as `>`.
        Ok(match id::id(arg)? {
            StreamId::MAX => Want::New,
            after => Want::History(after),
        })
    }
}

fn xreadgroup(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    const WHERE: &str = " in XREADGROUP with GROUP option";
    let options = ReadOptions::parse_at(args, tx.now_ms())?;
    let (group, consumer) = options.group.expect("XREADGROUP is refused without");
    let mut wanted = Vec::with_capacity(options.streams);
    for (name, arg) in options.streams(args) {
        let opened = group_of(tx, tx.key(name), group, WHERE)?;
        wanted.push((name, opened, Want::parse(arg)?));
    }
    let several = wanted.len() > 1;
    let (mut served, mut retry_ms) = (Vec::new(), None::<u64>);
    for (name, opened, want) in wanted {
        // A stream may be named twice; the second read must see the changes of the first.
        let (stream, mut group) = if several { group_of(tx, tx.key(name), group, WHERE)? } else { opened };
        let reply = match want {
            Want::New => {
                let count = options.count.unwrap_or(u64::MAX);
                let claim = |idle_ms| reclaim::claim(tx, (&stream, &mut group), consumer, idle_ms, count);
                let claimed = options.claim.map(claim).transpose()?;
                retry_ms = claimed.iter().map(|claimed| claimed.retry_ms).chain(retry_ms).min();
                let replies = claimed.map_or_else(Vec::new, |claimed| claimed.replies);
                new_entries(tx, &options, &stream, group, consumer, replies)?
            }
            Want::History(after) => Some(history(tx, &options, &stream, group, consumer, after)?),
        };
        served.extend(reply.map(|reply| (Reply::copied(name), reply)));
    }
    Ok(if served.is_empty() { options.nothing(Vec::new(), retry_ms) } else { Reply::Keyed(served) })
}

/// Adds new entries to the `replies` for claimed ones. `None` if there are neither. The consumer is made, and counts as seen, even then.
fn new_entries(
    tx: &mut Tx<'_>,
    options: &ReadOptions<'_>,
    stream: &Stream<'_>,
    mut group: Group<'_>,
    consumer: &[u8],
    mut replies: Vec<Reply>,
) -> Result<Option<Reply>, Stop> {
    let count = options.count.unwrap_or(u64::MAX) - replies.len() as u64;
    let entries = match group.head.last_id.next().filter(|_| count > 0) {
        Some(from) => stream.range(tx, from, StreamId::MAX, false, count)?,
        None => Vec::new(),
    };
    if entries.is_empty() && replies.is_empty() {
        // To note the time is a write to the log, which a consumer that polls in a tight loop should not cause each time.
        const SEEN_PRECISION_MS: u64 = 50;
        let now_ms = tx.now_ms();
        if group
            .consumer(tx, consumer)?
            .is_none_or(|known| known.seen_ms.abs_diff(now_ms) >= SEEN_PRECISION_MS)
        {
            open_consumer(tx, &mut group, consumer, false)?;
            group.save(tx);
        }
        return Ok(None);
    }
    open_consumer(tx, &mut group, consumer, !options.no_ack)?;
    entries.iter().for_each(|entry| stream.advance(&mut group.head, entry.id));
    if !options.no_ack {
        let ids: Vec<_> = entries.iter().map(|entry| entry.id).collect();
        group.deliver(tx, &ids, consumer)?;
    }
    group.save(tx);
    for entry in &entries {
        replies.push(if options.claim.is_some() {
            reclaim::reply(entry, 0, 0)?
        } else {
            entry_reply(entry)?
        });
    }
    Ok(Some(Reply::Array(replies)))
}

fn history(
    tx: &mut Tx<'_>,
    options: &ReadOptions<'_>,
    stream: &Stream<'_>,
    mut group: Group<'_>,
    consumer: &[u8],
    after: StreamId,
) -> Result<Reply, Stop> {
    let from = after.next().expect("the greatest id stands for new entries");
    let count = options.count.unwrap_or(u64::MAX);
    let range = PendingRange { consumer: Some(consumer), from, count, ..PendingRange::ALL };
    let held = group.pending(tx, range)?;
    let mut replies = Vec::with_capacity(held.len());
    for (id, mut pending) in held {
        let Some(entry) = stream.get(tx, id)? else {
            replies.push(Reply::Array(vec![id::reply(id), Reply::NilArray]));
            continue;
        };
        let before = pending.clone();
        pending.delivered_ms = tx.now_ms();
        pending.deliveries = Pending::delivered_again(pending.deliveries);
        group.assign(tx, id, Some(&before), &pending)?;
        replies.push(entry_reply(&entry)?);
    }
    open_consumer(tx, &mut group, consumer, false)?;
    group.save(tx);
    Ok(Reply::Array(replies))
}
