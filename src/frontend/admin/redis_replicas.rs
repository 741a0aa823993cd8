//! REPLCONF, PSYNC and SYNC: how a Redis, or a program that acts as one, becomes a replica of this node.

use super::row;
use crate::request::{Answer, Ctx, FrontCommand};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{ADMIN, DANGEROUS, LOADING, NOSCRIPT, STALE};
use haypile_commands::types::dump::Reader;
use haypile_replication::protocol::handshake::RedisPeer;
use haypile_replication::protocol::status::Link;

const COPIES: u32 = ADMIN | NOSCRIPT | DANGEROUS;

pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "replconf", -1, ADMIN | NOSCRIPT | LOADING | STALE | DANGEROUS, replconf).docs(
        "3.0.0",
        "O(1)",
        "Announces the capabilities of a Redis replica; sent by replicas only",
    ),
    row(Server, "psync", -3, COPIES, psync).docs(
        "2.8.0",
        "O(N) with N being the number of keys, unless little is missing",
        "Makes the connection the replication link of a Redis replica",
    ),
    row(Server, "sync", 1, COPIES, |ctx, _| attach_replica(ctx, |_| {})).docs(
        "1.0.0",
        "O(N) with N being the number of keys",
        "As PSYNC, for programs that take only full copies",
    ),
];

fn replconf(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len().is_multiple_of(2) {
        return Err(ClientError::SYNTAX);
    }
    for at in (1..args.len()).step_by(2) {
        let value = args.get(at + 1);
        let number = || parse_i64(value).ok_or(ClientError::NOT_INTEGER);
        if args.is(at, "ack") || args.is(at, "getack") {
            // These mean something only once the connection is a replication link.
            return Ok(Reply::Silent.into());
        }
        if args.is(at, "ip-address") {
            ctx.session.follower_host = host(value)?;
            continue;
        }
        let peer = ctx.session.redis_peer.get_or_insert_default();
        if args.is(at, "listening-port") {
            peer.port = u16::try_from(number()?).map_err(|_| ClientError::NOT_INTEGER)?;
        } else if args.is(at, "capa") {
            peer.takes_mark |= value.eq_ignore_ascii_case(b"eof");
            // Redis announces this from 8.0 on.
            if value.eq_ignore_ascii_case(b"rdb-channel-repl") && !peer.names_version {
                peer.reader = Reader::Redis74;
            }
        } else if args.is(at, "version") {
            let major = value.split(|byte| *byte == b'.').next().and_then(parse_i64);
            let reader = if major >= Some(9) { Reader::Valkey9 } else { Reader::Redis7 };
            (peer.reader, peer.names_version) = (reader, true);
        } else if args.is(at, "rdb-version") {
            let reader = u16::try_from(number()?).ok().and_then(Reader::of_version);
            let reader = reader.ok_or(ClientError::fixed("ERR rdb-version must be 9, 10, 12, 14 or 80"))?;
            (peer.reader, peer.names_version) = (reader, true);
        } else if args.is(at, "rdb-only") {
            peer.only_copy = number()? == 1;
        } else if args.is(at, "rdb-partial") {
            peer.takes_part = number()? == 1;
        } else if args.is(at, "rdb-filter-only") {
            (peer.only_copy, peer.only_functions) = filter(value)?;
        } else {
            let name = quoted(args.get(at));
            return Err(ClientError::new(format!("ERR Unrecognized REPLCONF option: {name}")));
        }
    }
    Ok(Reply::Ok.into())
}

/// Checks a replica's host, which becomes part of lines in INFO.
fn host(value: &[u8]) -> Result<Option<String>, ClientError> {
    let host = std::str::from_utf8(value).ok();
    let host = host.filter(|host| host.len() < 256 && host.chars().all(|c| c.is_ascii_graphic() && c != ','));
    let host = host.ok_or(ClientError::fixed("ERR Invalid replica host"))?;
    Ok(Some(host.to_owned()).filter(|host| !host.is_empty()))
}

/// Whether only the full sync is wanted, without the stream, and whether only functions are.
fn filter(value: &[u8]) -> Result<(bool, bool), ClientError> {
    match value.trim_ascii() {
        b"" => Ok((true, false)),
        b"functions" => Ok((true, true)),
        other => {
            let other = quoted(other);
            Err(ClientError::new(format!("ERR Unsupported rdb-filter-only option: {other}")))
        }
    }
}

fn psync(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let offset = parse_i64(args.get(2)).ok_or(ClientError::NOT_INTEGER)?;
    let name = String::from_utf8_lossy(args.get(1)).into_owned();
    attach_replica(ctx, |peer| {
        peer.knows_streams = true;
        peer.resumes = u64::try_from(offset).ok().map(|offset| (name, offset));
    })
}

fn attach_replica(
    ctx: &mut Ctx<'_>,
    set_options: impl FnOnce(&mut RedisPeer),
) -> Result<Answer, ClientError> {
    let status = ctx.node.status();
    let lacks = status.incomplete.is_node()
        || status.following.as_ref().is_some_and(|of| !of.complete || of.link == Link::Sync);
    drop(status);
    if lacks {
        return Err(ClientError::fixed("NOMASTERLINK Can't SYNC while not connected with my master"));
    }
    set_options(ctx.session.redis_peer.get_or_insert_default());
    Ok(Answer::RedisFollower)
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn replconf_options_are_remembered_until_psync() {
        let mut bench = Bench::new();
        assert_eq!(bench.run("REPLCONF listening-port 6380"), "OK");
        assert_eq!(bench.run("REPLCONF capa eof capa psync2"), "OK");
        assert_eq!(bench.run("REPLCONF ACK 7"), "silent");
        for (call, error) in [
            ("REPLCONF capa", "ERR syntax error"),
            ("REPLCONF colour red", "ERR Unrecognized REPLCONF option: colour"),
            ("REPLCONF ip-address a,b", "ERR Invalid replica host"),
            ("REPLCONF rdb-filter-only keys", "ERR Unsupported rdb-filter-only option: keys"),
            ("PSYNC ? x", "ERR value is not an integer or out of range"),
        ] {
            assert_eq!(bench.run(call), format!("-{error}"), "{call}");
        }
        bench.run("PSYNC abc 9");
        let peer = bench.session.redis_peer.as_deref().expect("it has said something");
        assert!(peer.port == 6380 && peer.takes_mark && peer.knows_streams && !peer.only_copy);
        assert_eq!(peer.resumes, Some(("abc".into(), 9)));
    }
}
