//! Codis's commands about slots, and those that move keys to another node. The replication thread moves them.
//!
//! Syntax, replies and error texts are those of codis-server 3.2.

use super::connection::{database, log_in};
use super::replication::replication_request;
use super::words::{integer, tcp_port};
use crate::request::{Answer, Ctx, FrontCommand, FrontHandler, acl_log, cores};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_base::util::quoted;
use haypile_commands::acl::users;
use haypile_commands::command::Group::Cluster;
use haypile_commands::command::Keys;
use haypile_commands::command::codis::acknowledgement;
use haypile_commands::command::flag::{
    ADMIN, ANY_KEY, DANGEROUS, DENYOOM, FAST, LOADING, LOOKS_ONLY, NO_AUTH, NO_MULTI, NOSCRIPT, PAUSABLE,
    READONLY, STALE, WRITE,
};
use haypile_commands::command::options::ScanOptions;
use haypile_commands::program::OwnArgs;
use haypile_engine::routing::placement::Run;
use haypile_engine::scheduler::messages::{
    CodisRequest, KeyMove, KeysToMove, ReplicationRequest, ScanRequest,
};
use std::time::Duration;

const SLOTS: u16 = 1024;
const HASH: SlotHash = SlotHash::Crc32 { slots: SLOTS };
const OTHER_SLOTS: ClientError =
    ClientError::fixed("ERR Codis has 1024 slots: the node needs default-slot-num 1024 for this");

const MOVES: u32 = WRITE | PAUSABLE | NO_MULTI | ANY_KEY | DANGEROUS;
const SINCE: &str = "0.2.0";
const BY_KEY: &str = "O(N) where N is the number of elements that are moved";

const fn row(name: &'static str, arity: i32, flags: u32, run: FrontHandler) -> FrontCommand {
    super::row(Cluster, name, arity, NOSCRIPT | flags, run)
}

pub const COMMANDS: &[FrontCommand] = &[
    row("slotshashkey", -1, READONLY | FAST, hashkey).docs(
        SINCE,
        "O(N), N: the number of keys",
        "Returns the slots of keys",
    ),
    row("slotsinfo", -1, READONLY, info).docs(
        SINCE,
        "O(N), N: the number of slots",
        "Returns the slots that have keys, with their number",
    ),
    row("slotsscan", -3, READONLY, scan).docs(
        SINCE,
        "O(1) for every call",
        "Iterates over the keys of a slot",
    ),
    row("slotsdel", -2, MOVES, |ctx, args| del(ctx, args, false)).docs(
        SINCE,
        "O(N), N: the number of keys",
        "Deletes the keys of slots",
    ),
    row("slotscheck", 1, READONLY, check).docs(
        SINCE,
        "O(1)",
        "Answers OK: a slot's keys are stored together, without an index that could differ",
    ),
    row("slotsreload", 1, READONLY, reload).docs(
        SINCE,
        "O(1)",
        "Answers that slots need no index, so none is built",
    ),
    row("slotsreloadoff", 1, READONLY, check).docs(SINCE, "O(1)", "Answers OK: see SLOTSRELOAD"),
    row("slotscleanup", -2, MOVES, |ctx, args| del(ctx, args, true)).docs(
        SINCE,
        "O(N), N: the number of keys",
        "As SLOTSDEL, with Pika's reply",
    ),
    row("slotscleanupoff", 1, READONLY, check).docs(
        SINCE,
        "O(1)",
        "Answers OK: SLOTSCLEANUP leaves nothing to do in the background",
    ),
    row("slotsmgrtone", 5, MOVES, |ctx, args| one(ctx, args, false)).docs(
        SINCE,
        BY_KEY,
        "Moves a key to another node",
    ),
    row("slotsmgrttagone", 5, MOVES, |ctx, args| one(ctx, args, true)).docs(
        SINCE,
        BY_KEY,
        "Moves a key to another node, with all keys of its tag",
    ),
    row("slotsmgrtslot", 5, MOVES, |ctx, args| of_slot(ctx, args, false)).docs(
        SINCE,
        BY_KEY,
        "Moves a key of a slot to another node",
    ),
    row("slotsmgrttagslot", 5, MOVES, |ctx, args| of_slot(ctx, args, true)).docs(
        SINCE,
        BY_KEY,
        "Moves a key of a slot to another node, with all keys of its tag",
    ),
    row("slotsmgrtone-async", -7, MOVES, |ctx, args| in_parts(ctx, args, false, true)).docs(
        SINCE,
        BY_KEY,
        "Moves keys to another node in several messages",
    ),
    row("slotsmgrttagone-async", -7, MOVES, |ctx, args| in_parts(ctx, args, true, true)).docs(
        SINCE,
        BY_KEY,
        "As SLOTSMGRTONE-ASYNC, with all keys of the same tags",
    ),
    row("slotsmgrtslot-async", 8, MOVES, |ctx, args| in_parts(ctx, args, false, false)).docs(
        SINCE,
        BY_KEY,
        "Moves some keys of a slot to another node",
    ),
    row("slotsmgrttagslot-async", 8, MOVES, |ctx, args| in_parts(ctx, args, true, false)).docs(
        SINCE,
        BY_KEY,
        "As SLOTSMGRTSLOT-ASYNC, with all keys of the same tags",
    ),
    row("slotsmgrtone-async-dump", -4, READONLY | ANY_KEY, |ctx, args| dump(ctx, args, false)).docs(
        SINCE,
        BY_KEY,
        "Shows the messages that SLOTSMGRTONE-ASYNC would send",
    ),
    row("slotsmgrttagone-async-dump", -4, READONLY | ANY_KEY, |ctx, args| dump(ctx, args, true)).docs(
        SINCE,
        BY_KEY,
        "Shows the messages that SLOTSMGRTTAGONE-ASYNC would send",
    ),
    row("slotsmgrt-async-fence", 1, READONLY, |ctx, _| request(ctx, CodisRequest::Fence)).docs(
        SINCE,
        "O(1)",
        "Waits until no keys are being moved from this database",
    ),
    row("slotsmgrt-async-cancel", 1, FAST, |ctx, _| request(ctx, CodisRequest::Cancel)).docs(
        SINCE,
        "O(1)",
        "Ends the move of keys from this database",
    ),
    row("slotsmgrt-async-status", 1, FAST, |ctx, _| request(ctx, CodisRequest::Status)).docs(
        SINCE,
        "O(1)",
        "Shows how keys are being moved from this database",
    ),
    row("slotsmgrt-exec-wrapper", -3, WRITE | DENYOOM | LOOKS_ONLY | NO_MULTI, |_, _| Ok(Answer::Wrapped))
        .with_keys(Keys::Span { first: 1, last: 1, step: 1 })
        .docs(SINCE, "Depends on the command", "Runs a command if its key has not moved to another node"),
    row("slotsrestore-async-auth", 2, LOADING | STALE | FAST | NO_AUTH, auth).docs(
        SINCE,
        "O(1)",
        "As AUTH, for nodes that move keys here",
    ),
    row("slotsrestore-async-select", 2, LOADING | FAST | DANGEROUS, select).docs(
        SINCE,
        "O(1)",
        "As SELECT, for nodes that move keys here",
    ),
    row("slotsrestore-async-ack", 3, ADMIN, ack).docs(
        SINCE,
        "O(1)",
        "Refused: this node reads acknowledgements where it has sent something",
    ),
];

fn hashkey(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let slot = |name: &[u8]| Reply::Int(i64::from(HASH.slot_of(name).0));
    Ok(Reply::Array(args.iter(1).map(slot).collect()).into())
}

/// Fails unless a table has Codis's slots.
fn has_slots(ctx: &Ctx<'_>, table: TableId) -> Result<(), ClientError> {
    let usual = ctx.hash();
    let hash = ctx.node.map.hash_of(table, usual);
    if hash == HASH { Ok(()) } else { Err(OTHER_SLOTS) }
}

fn int(arg: &[u8]) -> Result<i64, ClientError> {
    integer::<i32>(arg).map(i64::from).ok_or(ClientError::NOT_INTEGER)
}

fn slot(ctx: &Ctx<'_>, arg: &[u8]) -> Result<Slot, ClientError> {
    let number = int(arg)?;
    let slot = u16::try_from(number).ok().filter(|slot| *slot < SLOTS).map(Slot);
    let slot = slot.ok_or_else(|| ClientError::new(format!("ERR invalid slot number = {number}")))?;
    has_slots(ctx, ctx.session.table)?;
    Ok(slot)
}

fn info(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let from = if args.len() > 1 { slot(ctx, args.get(1))? } else { Slot(0) };
    let count = if args.len() > 2 { int(args.get(2))? } else { i64::from(SLOTS) };
    if count < 0 {
        return Err(ClientError::new(format!("ERR invalid slot count = {count}")));
    }
    if args.len() > 3 {
        return Err(ClientError::wrong_arity("slotsinfo"));
    }
    let table = ctx.session.table;
    has_slots(ctx, table)?;
    let end = (i64::from(from.0) + count).min(i64::from(SLOTS));
    if end <= i64::from(from.0) {
        return Ok(Reply::Array(Vec::new()).into());
    }
    Ok(cores::slot_sizes(table, from, Slot(end as u16 - 1)).on_cores(|_, sizes| {
        let mut sizes = sizes.concat();
        sizes.sort_unstable();
        let shown =
            |(slot, keys): (Slot, u64)| Reply::Array(vec![Reply::Int(i64::from(slot.0)), Reply::count(keys)]);
        Reply::Array(sizes.into_iter().map(shown).collect())
    }))
}

fn scan(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let slot = slot(ctx, args.get(1))?;
    let cursor = ScanOptions::cursor(args.get(2))?;
    let count = match args.len() {
        3 => 10,
        5 if args.is(3, "count") => int(args.get(4))?,
        5 => return Err(ClientError::SYNTAX),
        _ => return Err(ClientError::wrong_arity("slotsscan")),
    };
    let count = u64::try_from(count).ok().filter(|count| *count > 0).ok_or(ClientError::SYNTAX)?;
    // A number that this server never returns ends the scan, as in SCAN.
    let Ok(position) = u32::try_from(cursor) else { return Ok(Reply::scanned(0, Vec::new()).into()) };
    let shard = ctx.node.map.shard_of(slot);
    let request = ScanRequest {
        table: ctx.session.table,
        runs: vec![Run { shard, from: slot, last: slot }],
        position,
        pattern: None,
        kind: None,
        count: count.min(limits::SCAN_COUNT_MAX) as usize,
        found: Vec::new(),
    };
    Ok(cores::scan(request).on_core(ctx.node.map.owner(shard), |_, (keys, next)| {
        let position = next.map_or(0, |(_, position)| u64::from(position));
        Reply::scanned(position, keys.into_iter().map(Reply::bulk).collect())
    }))
}

fn check(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    has_slots(ctx, ctx.session.table)?;
    Ok(Reply::Ok.into())
}

/// There is no index to build. Answers as Pika does when it has built one.
fn reload(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    has_slots(ctx, ctx.session.table)?;
    Ok(Reply::Ready(format!("+{}:0\r\n", ctx.now_ms / 1000).into()).into())
}

fn request(ctx: &mut Ctx<'_>, request: CodisRequest) -> Result<Answer, ClientError> {
    let table = ctx.session.table;
    Ok(replication_request(ctx, ReplicationRequest::Codis { table, ask: request }))
}

/// `numbers_only`: answer as Pika's SLOTSCLEANUP.
fn del(ctx: &mut Ctx<'_>, args: &Args<'_>, numbers_only: bool) -> Result<Answer, ClientError> {
    let slots = args.iter(1).map(|arg| slot(ctx, arg)).collect::<Result<_, _>>()?;
    request(ctx, CodisRequest::Delete { slots, numbers_only })
}

/// Whether this client may learn the password with which this node logs in at other nodes. `requirepass` is
/// the password of `default`.
fn may_log_in(ctx: &Ctx<'_>) -> bool {
    let (user, config) = (&ctx.session.user, &ctx.node.config);
    let is_requirepass = !config.masterauth.is_set() || config.masterauth == config.requirepass;
    user.is_free || is_requirepass && &user.name[..] == b"default"
}

/// Reads `host port timeout`, as the commands of the synchronous method have them.
fn at_once(
    ctx: &Ctx<'_>,
    args: &Args<'_>,
    what: KeysToMove,
    with_tags: bool,
) -> Result<KeyMove, ClientError> {
    let timeout = int(args.get(3))?;
    if timeout < 0 {
        return Err(ClientError::new(format!("ERR invalid timeout = {timeout}")));
    }
    let timeout = Duration::from_millis(if timeout == 0 { 100 } else { timeout as u64 });
    let to = target(args)?;
    let (bulks_max, bytes_max) = (limits::CODIS_BULKS, limits::CODIS_BYTES);
    let may_log_in = may_log_in(ctx);
    Ok(KeyMove { to, may_log_in, what, with_tags, waits: true, timeout, bulks_max, bytes_max })
}

fn target(args: &Args<'_>) -> Result<Peer, ClientError> {
    let port = tcp_port(args.get(2)).ok_or_else(|| invalid("port", args.get(2)))?;
    // The host is shown in the log and in lines of status.
    Ok(Peer { host: String::from_utf8_lossy(args.get(1)).replace(char::is_control, " "), port })
}

fn invalid(what: &str, arg: &[u8]) -> ClientError {
    ClientError::new(format!("ERR invalid value of {what} ({})", quoted(arg)))
}

/// The names of keys, from argument `from` on.
fn names(args: &Args<'_>, from: usize) -> Result<Vec<Bytes>, ClientError> {
    if args.iter(from).any(|name| name.len() > limits::KEY_NAME_MAX_BYTES) {
        return Err(ClientError::KEY_TOO_LONG);
    }
    Ok(args.iter(from).map(Bytes::copy_from_slice).collect())
}

fn one(ctx: &mut Ctx<'_>, args: &Args<'_>, with_tags: bool) -> Result<Answer, ClientError> {
    let what = KeysToMove::Keys(names(args, 4)?);
    let to_move = at_once(ctx, args, what, with_tags)?;
    has_slots(ctx, ctx.session.table)?;
    request(ctx, CodisRequest::Move(to_move))
}

fn of_slot(ctx: &mut Ctx<'_>, args: &Args<'_>, with_tags: bool) -> Result<Answer, ClientError> {
    let mut to_move = at_once(ctx, args, KeysToMove::Keys(Vec::new()), with_tags)?;
    to_move.what = KeysToMove::Slot { slot: slot(ctx, args.get(4))?, count: 1 };
    request(ctx, CodisRequest::Move(to_move))
}

/// A number that is not negative; 0 stands for `usual`.
fn setting(args: &Args<'_>, at: usize, what: &str, usual: usize) -> Result<usize, ClientError> {
    match integer::<i32>(args.get(at)) {
        Some(0) => Ok(usual),
        Some(number @ 1..) => Ok(number as usize),
        _ => Err(invalid(what, args.get(at))),
    }
}

/// `host port timeout maxbulks maxbytes`, then keys, or a slot and a number of keys.
fn in_parts(
    ctx: &mut Ctx<'_>,
    args: &Args<'_>,
    with_tags: bool,
    by_key: bool,
) -> Result<Answer, ClientError> {
    let to = target(args)?;
    let timeout = Duration::from_millis(setting(args, 3, "timeout", 30_000)? as u64);
    let bulks_max = setting(args, 4, "maxbulks", limits::CODIS_BULKS)?.min(limits::CODIS_BULKS_MAX);
    let bytes_max = setting(args, 5, "maxbytes", limits::CODIS_BYTES)?.min(limits::CODIS_BYTES_MAX);
    let what = if by_key {
        KeysToMove::Keys(names(args, 6)?)
    } else {
        let number = integer::<u16>(args.get(6));
        let slot = number.filter(|slot| *slot < SLOTS).ok_or_else(|| invalid("slot", args.get(6)))?;
        KeysToMove::Slot { slot: Slot(slot), count: setting(args, 7, "numkeys", 100)? }
    };
    has_slots(ctx, ctx.session.table)?;
    let may_log_in = may_log_in(ctx);
    let to_move = KeyMove { to, may_log_in, what, with_tags, waits: false, timeout, bulks_max, bytes_max };
    request(ctx, CodisRequest::Move(to_move))
}

fn dump(ctx: &mut Ctx<'_>, args: &Args<'_>, with_tags: bool) -> Result<Answer, ClientError> {
    let timeout = Duration::from_millis(setting(args, 1, "timeout", 30_000)? as u64);
    let bulks_max = setting(args, 2, "maxbulks", 1000)?;
    let keys = names(args, 3)?;
    has_slots(ctx, ctx.session.table)?;
    request(ctx, CodisRequest::Dump { keys, with_tags, timeout, bulks_max })
}

/// The reply that a codis-server waits for.
fn acknowledged(result: Result<(), String>) -> Answer {
    let closes = result.is_err();
    let (code, text) = result.map_or_else(|why| ("-1", why), |()| ("0", "OK".into()));
    let reply = acknowledgement(code, text);
    if closes { Answer::Close(reply) } else { reply.into() }
}

fn auth(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if !users::must_log_in() {
        return Ok(acknowledged(Err("Client sent AUTH, but no password is set".into())));
    }
    let done = log_in(ctx, haypile_base::user_names::DEFAULT, args.get(1), args);
    ctx.session.authenticated = done.is_ok();
    Ok(acknowledged(done.map_err(|_| "invalid password".into())))
}

fn select(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    // Users may be allowed some databases only.
    let select = OwnArgs::of_words([b"select", args.get(1)].into_iter());
    let select = select.args();
    if let Err(why) = ctx.session.user.check(&select) {
        acl_log::note_meant(ctx, &why, &select);
        return Ok(acknowledged(Err(why.error(&select).0.to_string())));
    }
    let table = parse_i64(args.get(1)).and_then(|number| database(ctx, number).ok());
    let done = table.ok_or_else(|| format!("invalid DB index ({})", quoted(args.get(1))));
    Ok(acknowledged(done.map(|table| ctx.session.table = table)))
}

fn ack(_: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Answer::Close(Reply::Error(ClientError::fixed("ERR invalid client, permission denied"))))
}
