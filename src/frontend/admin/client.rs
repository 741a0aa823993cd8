//! CLIENT: commands about the client's own connection and about others.
//!
//! LIST and KILL are requests to every core; `conn` selects the connections there with `filter_matches`.

use super::replication::replication_request;
use super::words::too_many;
use super::{Sub, help, row, run_subcommand, spec, tell_all};
use super::{client_filter, tracking};
pub use crate::request::client_line::{Extras, client_line, filter_matches};
use crate::request::session::ReplyMode;
use crate::request::{Answer, Ctx, FrontCommand, cores};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_commands::command::Group::Connection;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use haypile_commands::command::options::integer_timeout_ms;
use haypile_engine::scheduler::messages::{ClientFilter, CoreRequest, CoreResponse, ReplicationRequest};
use std::cmp::Reverse;

const OWN: u32 = NOSCRIPT | LOADING | STALE;
const OTHERS: u32 = OWN | ADMIN;
const PER_CLIENT: &str = "O(N) where N is the number of connections";

pub const COMMANDS: &[FrontCommand] =
    &[row(Connection, "client", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("2.4.0", "Depends on subcommand.", "Commands about connections")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Connection, "id", 2, OWN, "5.0.0", "O(1)", "Answers the connection's number"),
    spec(Connection, "getname", 2, OWN, "2.6.9", "O(1)", "Answers the connection's name"),
    spec(Connection, "setname", 3, OWN, "2.6.9", "O(1)", "Names the connection"),
    spec(Connection, "setinfo", 4, OWN, "7.2.0", "O(1)", "Tells which client library this is"),
    spec(Connection, "list", -2, OTHERS, "2.4.0", PER_CLIENT, "Lists the connections of all cores"),
    spec(Connection, "info", 2, OWN, "6.2.0", "O(1)", "Answers this connection's line of the list"),
    spec(Connection, "kill", -3, OTHERS, "2.4.0", PER_CLIENT, "Ends connections"),
    spec(Connection, "reply", 3, OWN, "3.2.0", "O(1)", "Says whether replies are sent"),
    spec(Connection, "pause", -3, OTHERS, "2.9.50", "O(1)", "Holds back commands for a time"),
    spec(Connection, "unpause", 2, OTHERS, "6.2.0", PER_CLIENT, "Ends a pause"),
    spec(Connection, "unblock", -3, OTHERS, "5.0.0", PER_CLIENT, "Ends the waiting of a connection"),
    spec(Connection, "no-evict", 3, OTHERS, "7.0.0", "O(1)", "Protects the connection from eviction"),
    spec(Connection, "no-touch", 3, OWN, "7.2.0", "O(1)", "Reads without changing idle times"),
    tracking::TRACKING,
    tracking::CACHING,
    tracking::GETREDIR,
    tracking::TRACKINGINFO,
    spec(Connection, "help", 2, LOADING | STALE, "5.0.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[
    ("id", id),
    ("getname", getname),
    ("setname", setname),
    ("setinfo", setinfo),
    ("list", list),
    ("info", info),
    ("kill", kill),
    ("reply", reply),
    ("pause", pause),
    ("unpause", unpause),
    ("unblock", unblock),
    ("no-evict", no_evict),
    ("no-touch", no_touch),
    ("tracking", tracking::tracking),
    ("caching", tracking::caching),
    ("getredir", tracking::getredir),
    ("trackinginfo", tracking::trackinginfo),
    ("help", help),
];

/// Longest name a connection keeps; Redis has no bound of its own.
const NAME_MAX_BYTES: usize = 4096;

fn id(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Reply::Int(ctx.session.id as i64).into())
}

fn getname(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let name = ctx.session.name.clone();
    Ok(if name.is_empty() { Reply::Nil.into() } else { Reply::bulk(name).into() })
}

fn setname(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    check_name(args.get(2))?;
    ctx.session.name = Bytes::copy_from_slice(args.get(2));
    Ok(Reply::Ok.into())
}

/// Names appear in the lines of CLIENT LIST, so they may not contain separators.
pub(super) fn check_name(name: &[u8]) -> Result<(), ClientError> {
    if !is_plain(name) {
        return Err(ClientError::fixed(
            "ERR Client names cannot contain spaces, newlines or special characters.",
        ));
    }
    if name.len() > NAME_MAX_BYTES {
        return Err(ClientError::new(format!(
            "ERR Client names cannot be longer than {NAME_MAX_BYTES} bytes."
        )));
    }
    Ok(())
}

fn is_plain(name: &[u8]) -> bool {
    name.iter().all(u8::is_ascii_graphic)
}

fn setinfo(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let option = quoted(args.get(2));
    let field = if args.is(2, "lib-name") {
        &mut ctx.session.lib_name
    } else if args.is(2, "lib-ver") {
        &mut ctx.session.lib_ver
    } else {
        return Err(ClientError::new(format!("ERR Unrecognized option '{option}'")));
    };
    let value = args.get(3);
    if !is_plain(value) || value.len() > NAME_MAX_BYTES {
        let why = "cannot contain spaces, newlines or special characters.";
        return Err(ClientError::new(format!("ERR {option} {why}")));
    }
    *field = Bytes::copy_from_slice(value);
    Ok(Reply::Ok.into())
}

fn list(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let mut filter = ClientFilter::default();
    let mut order = "";
    if args.len() == 5 && args.is(2, "ORDER") && args.is(3, "BY") {
        let fields = [("addr", "addr="), ("idle", "idle=")];
        let field = fields.into_iter().find(|(name, _)| args.is(4, name));
        order = field.ok_or(ClientError::SYNTAX)?.1;
    } else {
        filter = client_filter::parse(ctx, args, None)?;
    }
    Ok(cores::client_list(filter)
        .on_cores(move |_, parts| Reply::Verbatim(sorted(&parts.concat(), order).into())))
}

/// Sorts the lines as Pika's `ORDER BY` does: the highest address, or the connection that has been idle
/// longest, first.
fn sorted(lines: &str, field: &str) -> String {
    let mut lines: Vec<&str> = lines.split_inclusive('\n').collect();
    if !field.is_empty() {
        lines.sort_by_cached_key(|line| {
            let value = line.split_whitespace().find_map(|word| word.strip_prefix(field)).unwrap_or("");
            Reverse((value.parse::<u64>().ok(), value.to_owned()))
        });
    }
    lines.concat()
}

/// A request to the connection's own core, like CLIENT LIST, because only the event loop knows the buffers.
fn info(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let filter = ClientFilter { ids: vec![ctx.session.id], ..ClientFilter::default() };
    Ok(cores::client_list(filter).on_core(ctx.node.core, |_, line| Reply::Verbatim(line.into())))
}

/// The old form takes one address, or Pika's `all`, and answers OK or an error; the new one takes filters and
/// answers a number.
fn kill(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() == 3 {
        let filter = match args.is(2, "all") {
            true => ClientFilter { kind: Some(Bytes::from_static(b"normal")), ..ClientFilter::default() },
            false => {
                ClientFilter { addr: Some(Bytes::copy_from_slice(args.get(2))), ..ClientFilter::default() }
            }
        };
        return Ok(kill_all(ctx, filter, |count| match count {
            0 => Reply::Error(ClientError::fixed("ERR No such client")),
            _ => Reply::Ok,
        }));
    }
    let filter = client_filter::parse(ctx, args, Some(ctx.session.id))?;
    if filter.kind.as_deref() == Some(b"replica") {
        return kill_replicas(ctx, &filter);
    }
    Ok(kill_all(ctx, filter, |count| Reply::Int(count as i64)))
}

/// The replication thread has the connections of replicas, and cannot apply any other filter to them.
fn kill_replicas(ctx: &Ctx<'_>, filter: &ClientFilter) -> Result<Answer, ClientError> {
    let ClientFilter { ids, addr, laddr, kind: _, user, max_age_seconds, spare: _, must, must_not } = filter;
    let names = [addr, laddr, user];
    if ids.len() + must.len() + must_not.len() > 0
        || names.into_iter().any(Option::is_some)
        || max_age_seconds.is_some()
    {
        return Err(ClientError::fixed(
            "ERR TYPE replica ends the links of all replicas: no other filter is possible",
        ));
    }
    Ok(replication_request(ctx, ReplicationRequest::EndFollowers))
}

fn unblock(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let error = match args.len() {
        3 => false,
        4 if args.is(3, "TIMEOUT") => false,
        4 if args.is(3, "ERROR") => true,
        4 => return Err(ClientError::fixed("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Err(ClientError::SYNTAX),
    };
    let client = number::parse_i64(args.get(2)).ok_or(ClientError::NOT_INTEGER)?;
    // No connection has a negative number.
    let client = u64::try_from(client).unwrap_or(0);
    Ok(cores::client_unblock(client, error).on_cores(|_, counts| Reply::count(counts.iter().sum())))
}

/// Asks all cores to close the selected connections. The caller's own connection still gets the reply; `conn`
/// sees to that.
fn kill_all(ctx: &Ctx<'_>, filter: ClientFilter, reply: fn(u64) -> Reply) -> Answer {
    cores::client_kill(filter, ctx.session.id).on_cores(move |_, counts| reply(counts.iter().sum()))
}

fn reply(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.is(2, "ON") {
        ctx.session.reply_mode = ReplyMode::On;
        return Ok(Reply::Ok.into());
    }
    if args.is(2, "OFF") {
        ctx.session.reply_mode = ReplyMode::Off;
    } else if !args.is(2, "SKIP") {
        return Err(ClientError::SYNTAX);
    } else if ctx.session.reply_mode != ReplyMode::Off {
        ctx.session.reply_mode = ReplyMode::SkipNext;
    }
    Ok(Reply::Silent.into())
}

fn pause(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let writes_only = match args.len() {
        3 => false,
        4 if args.is(3, "ALL") => false,
        4 if args.is(3, "WRITE") => true,
        4 => return Err(ClientError::fixed("ERR CLIENT PAUSE mode must be WRITE or ALL")),
        _ => return Err(too_many(args)),
    };
    let timeout_ms = integer_timeout_ms(args.get(2))?;
    let until_ms = ctx.now_ms.saturating_add(timeout_ms);
    let began_ms = ctx.node.monotonic_ms;
    let then = Box::new(move |ctx: &mut Ctx<'_>, _| Ok(when_writes_have_ended(ctx, began_ms, false)));
    Ok(Answer::AskThen(CoreRequest::ClientPause { until_ms, writes_only }, then))
}

/// As in Redis, the data no longer changes once a pause is answered. Here that means waiting for the writes
/// that have begun, or for the end of the pause. After a moment, the cores are asked less often.
fn when_writes_have_ended(ctx: &Ctx<'_>, began_ms: u64, was_quiet: bool) -> Answer {
    let then = move |ctx: &mut Ctx<'_>, responses: Vec<CoreResponse>| {
        let is_quiet =
            responses.iter().all(|response| matches!(response, CoreResponse::Held { quiet: true, .. }));
        if !is_quiet && ctx.node.monotonic_ms >= began_ms + limits::CLIENT_PAUSE_WAIT_MAX_MS {
            return Err(ClientError::fixed(
                "ERR the pause is in force, but earlier writes are still running or wait for replicas",
            ));
        }
        // Once is not enough: a write may have gone from a core that had not responded to one that had.
        Ok(match is_quiet && was_quiet {
            true => Reply::Ok.into(),
            false => when_writes_have_ended(ctx, began_ms, is_quiet),
        })
    };
    let is_early = ctx.node.monotonic_ms < began_ms + limits::CLIENT_PAUSE_WAIT_MS;
    let ask = if was_quiet || is_early { Answer::AskThen } else { Answer::AskAtTick };
    ask(CoreRequest::Held { by: Some(ctx.session.id) }, Box::new(then))
}

/// Sent as a pause that ended in the past.
fn unpause(_: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(tell_all(CoreRequest::ClientPause { until_ms: 0, writes_only: false }))
}

fn no_evict(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    ctx.session.no_evict = on_or_off(args)?;
    Ok(Reply::Ok.into())
}

fn no_touch(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    ctx.session.no_touch = on_or_off(args)?;
    Ok(Reply::Ok.into())
}

fn on_or_off(args: &Args<'_>) -> Result<bool, ClientError> {
    match (args.is(2, "on"), args.is(2, "off")) {
        (true, _) => Ok(true),
        (_, true) => Ok(false),
        _ => Err(ClientError::SYNTAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Bench, NOW_MS};

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("CLIENT ID", ":7"),
            ("CLIENT GETNAME", "nil"),
            ("CLIENT SETNAME x:y", "OK"),
            ("CLIENT GETNAME", "x:y"),
            (
                "CLIENT SETNAME a\tb",
                "-ERR Client names cannot contain spaces, newlines or special characters.",
            ),
            ("CLIENT FOO", "-ERR unknown subcommand 'FOO'. Try CLIENT HELP."),
            ("CLIENT ID 3", "-ERR wrong number of arguments for 'client|id' command"),
            ("CLIENT SETINFO LIB-NAME hay", "OK"),
            ("CLIENT SETINFO lib-ver 1.0", "OK"),
            ("CLIENT SETINFO foo 1.0", "-ERR Unrecognized option 'foo'"),
            (
                "CLIENT SETINFO lib-ver a\tb",
                "-ERR lib-ver cannot contain spaces, newlines or special characters.",
            ),
            ("CLIENT LIST TYPE foo", "-ERR Unknown client type 'foo'"),
            ("CLIENT LIST TYPE", "-ERR syntax error"),
            ("CLIENT LIST ID", "-ERR syntax error"),
            ("CLIENT LIST ID a", "-ERR Invalid client ID"),
            ("CLIENT LIST FOO", "-ERR syntax error"),
            ("CLIENT LIST ORDER BY name", "-ERR syntax error"),
            ("CLIENT KILL ID 0", "-ERR client-id should be greater than 0"),
            ("CLIENT KILL ID a", "-ERR client-id should be greater than 0"),
            ("CLIENT KILL TYPE foo", "-ERR Unknown client type 'foo'"),
            ("CLIENT KILL USER nope", "-ERR No such user 'nope'"),
            ("CLIENT KILL SKIPME foo", "-ERR syntax error"),
            ("CLIENT KILL FOO bar", "-ERR syntax error"),
            ("CLIENT KILL ID 5 FOO", "-ERR syntax error"),
            ("CLIENT KILL MAXAGE a", "-ERR maxage is not an integer or out of range"),
            ("CLIENT REPLY FOO", "-ERR syntax error"),
            ("CLIENT PAUSE a", "-ERR timeout is not an integer or out of range"),
            ("CLIENT PAUSE -1", "-ERR timeout is negative"),
            ("CLIENT PAUSE a FOO", "-ERR CLIENT PAUSE mode must be WRITE or ALL"),
            (
                "CLIENT pause 1 all x",
                "-ERR unknown subcommand or wrong number of arguments for 'pause'. Try CLIENT HELP.",
            ),
            ("CLIENT NO-EVICT foo", "-ERR syntax error"),
            ("CLIENT NO-EVICT on", "OK"),
            ("CLIENT NO-TOUCH on", "OK"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
        assert_eq!((&bench.session.lib_name[..], &bench.session.lib_ver[..]), (&b"hay"[..], &b"1.0"[..]));
        assert!(bench.session.no_evict && bench.session.no_touch);
    }

    #[test]
    fn replies_can_be_turned_off_and_skipped() {
        let mut bench = Bench::new();
        for (call, reply, mode) in [
            ("CLIENT REPLY SKIP", "silent", ReplyMode::SkipNext),
            ("CLIENT REPLY OFF", "silent", ReplyMode::Off),
            ("CLIENT REPLY SKIP", "silent", ReplyMode::Off),
            ("CLIENT REPLY ON", "OK", ReplyMode::On),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
            assert_eq!(bench.session.reply_mode, mode, "{call}");
        }
    }

    fn filter_of(bench: &mut Bench, call: &str) -> ClientFilter {
        match bench.answer(call) {
            Ok(Answer::AskAll(
                CoreRequest::ClientKill { filter, .. } | CoreRequest::ClientList(filter),
                _,
            )) => (*filter).clone(),
            _ => panic!("{call} asks every core"),
        }
    }

    #[test]
    fn kill_spares_the_caller_unless_told_otherwise() {
        let mut bench = Bench::new();
        assert_eq!(filter_of(&mut bench, "CLIENT KILL ID 5").spare, Some(7));
        assert_eq!(filter_of(&mut bench, "CLIENT KILL SKIPME no ID 5").spare, None);
        assert_eq!(filter_of(&mut bench, "CLIENT KILL 1.2.3.4:5").spare, None);
        let all = filter_of(&mut bench, "CLIENT KILL all");
        assert_eq!((all.kind.as_deref(), all.addr, all.spare), (Some(&b"normal"[..]), None, None));
        let filter =
            filter_of(&mut bench, "CLIENT KILL TYPE PUBSUB ADDR a:1 LADDR b:2 USER default MAXAGE 9 ID 4");
        assert_eq!(filter.kind.as_deref(), Some(&b"pubsub"[..]));
        assert_eq!((filter.addr.as_deref(), filter.laddr.as_deref()), (Some(&b"a:1"[..]), Some(&b"b:2"[..])));
        assert_eq!((filter.max_age_seconds, filter.ids), (Some(9), vec![4]));
        assert_eq!(filter_of(&mut bench, "CLIENT LIST ID 3 4").ids, [3, 4]);
    }

    #[test]
    fn the_replication_thread_ends_the_links_of_replicas() {
        let mut bench = Bench::new();
        let answer = bench.answer("CLIENT KILL TYPE slave SKIPME no");
        assert!(matches!(
            answer,
            Ok(Answer::AskOne(_, CoreRequest::Replication(ReplicationRequest::EndFollowers), _))
        ));
        assert!(bench.run("CLIENT KILL TYPE replica ADDR a:1").starts_with("-ERR TYPE replica"));
    }

    #[test]
    fn answers_of_all_cores_become_one() {
        let mut bench = Bench::new();
        let killed = |_: &CoreRequest| vec![CoreResponse::Killed(1), CoreResponse::Killed(2)];
        assert_eq!(bench.run_with("CLIENT KILL TYPE normal", killed), ":3");
        assert_eq!(bench.run_with("CLIENT KILL 1.2.3.4:5", killed), "OK");
        let none = |_: &CoreRequest| vec![CoreResponse::Killed(0), CoreResponse::Killed(0)];
        assert_eq!(bench.run_with("CLIENT KILL 1.2.3.4:5", none), "-ERR No such client");
        let lines = |_: &CoreRequest| {
            vec![CoreResponse::Clients("id=1\n".into()), CoreResponse::Clients("id=2\n".into())]
        };
        assert_eq!(bench.run_with("CLIENT LIST", lines), "txt:id=1\nid=2\n");
        let lines = |_: &CoreRequest| {
            let (one, two) = ("id=1 addr=a:1 idle=9\nid=2 addr=a:3 idle=100\n", "id=3 addr=a:2 idle=200\n");
            vec![CoreResponse::Clients(one.into()), CoreResponse::Clients(two.into())]
        };
        let mut order = |by: &str| {
            let list = bench.run_with(&format!("CLIENT LIST ORDER BY {by}"), lines);
            list.split("id=").skip(1).map(|line| line[..1].to_owned()).collect::<String>()
        };
        assert_eq!((order("addr"), order("IDLE")), ("231".into(), "321".into()));
        assert_eq!(
            bench.run_with("CLIENT INFO", |_| vec![CoreResponse::Clients("id=7\n".into())]),
            "txt:id=7\n"
        );
    }

    #[test]
    fn a_pause_is_sent_to_every_core() {
        let mut bench = Bench::new();
        let check = |request: &CoreRequest| {
            let CoreRequest::ClientPause { until_ms, writes_only } = request else {
                return vec![CoreResponse::Held { quiet: true, ends: Vec::new() }];
            };
            assert_eq!((*until_ms, *writes_only), (NOW_MS + 50, true));
            vec![CoreResponse::Done, CoreResponse::Done]
        };
        assert_eq!(bench.run_with("CLIENT PAUSE 50 WRITE", check), "OK");
        let check = |request: &CoreRequest| {
            assert!(matches!(request, CoreRequest::ClientPause { until_ms: 0, writes_only: false }));
            vec![CoreResponse::Done]
        };
        assert_eq!(bench.run_with("CLIENT UNPAUSE", check), "OK");
    }
}
