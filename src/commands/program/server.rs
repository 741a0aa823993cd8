//! Commands about the server that programs may contain: what they need comes from a `Tx`, as for commands on keys.

use super::{registry, server_queries, tables};
use crate::command::{Handler, KeyArgs, KeyCommand, Keys, Spec};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Publication;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_storage::store::tx::Tx;

/// They use no key, or all of them.
const HANDLERS: &[(&str, Keys, Handler)] = &[
    ("dbsize", ALL_KEYS, tables::dbsize),
    ("echo", Keys::None, |_, args| Ok(Reply::copied(args.get(1)))),
    ("flushall", ALL_KEYS, tables::flushall),
    ("flushdb", ALL_KEYS, tables::flushdb),
    ("haypile-at", Keys::None, happened_at),
    ("keys", ALL_KEYS, tables::keys),
    ("ping", Keys::None, ping),
    ("publish", Keys::None, |tx, args| Ok(publish(tx, args, false))),
    ("randomkey", ALL_KEYS, tables::randomkey),
    ("scan", ALL_KEYS, tables::scan),
    ("select", Keys::None, select),
    ("spublish", Keys::None, |tx, args| Ok(publish(tx, args, true))),
    ("swapdb", ALL_KEYS, tables::swapdb),
    ("time", Keys::None, time),
];

const ALL_KEYS: Keys = Keys::Beyond { find: |_| Ok(KeyArgs::new()), beyond: |_| true };

/// The command for programs, if there is one. `spec`: the row of the command that clients call.
pub fn inside(spec: &'static Spec) -> Option<KeyCommand> {
    let (_, keys, run) = HANDLERS.iter().find(|(name, ..)| *name == spec.name)?;
    Some(KeyCommand { spec: Spec { keys: *keys, ..*spec }, run: *run })
}

fn ping(_: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    match args.len() {
        1 => Ok(Reply::Simple("PONG")),
        2 => Ok(Reply::copied(args.get(1))),
        _ => Err(ClientError::wrong_arity("ping").into()),
    }
}

/// A script that runs again for an answer must find the same time again, or it might never ask the same again.
fn time(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if server_queries::has_asked() {
        return server_queries::answer(args, Protocol::Resp2);
    }
    let now_us = tx.time_us();
    Ok(Reply::bulks([now_us / 1_000_000, now_us % 1_000_000].map(|part| part.to_string().into())))
}

/// HAYPILE-AT: the rest of the program runs as of this time, in milliseconds since the epoch, and sees every
/// key that had not expired by then. 0 means that the time is unknown: the commands run now, and also see
/// expired keys.
fn happened_at(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let at_ms = parse_i64(args.get(1)).and_then(|ms| u64::try_from(ms).ok());
    match at_ms.ok_or(ClientError::NOT_INTEGER)? {
        0 => tx.scope.ignore_expiry = true,
        at_ms => tx.scope.now_ms = at_ms,
    }
    Ok(Reply::Ok)
}

fn select(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let table = parse_i64(args.get(1)).ok_or(ClientError::NOT_INTEGER)?;
    let table = u32::try_from(table).ok().filter(|table| *table < tx.scope.tables);
    tx.scope.table = TableId(table.ok_or(ClientError::fixed("ERR DB index is out of range"))?);
    Ok(Reply::Ok)
}

/// Answers how many subscribers there are now. The message leaves when the effects of the program count.
fn publish(tx: &mut Tx<'_>, args: &Args<'_>, sharded: bool) -> Reply {
    let [channel, payload] = [1, 2].map(|at| Bytes::copy_from_slice(args.get(at)));
    let message = Publication { sharded, channel, payload };
    let receivers = registry::receivers(&message);
    tx.publish(message);
    Reply::count(receivers as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::{Server, find};
    use haypile_base::resp::testing::Words;

    #[test]
    fn what_is_done_at_moment_0_finds_what_has_expired_and_counts_from_now() {
        let mut server = Server::default();
        server.ok("SET k v PX 10");
        server.scope.now_ms += 1000;
        let mut at = |moment_ms: u64, line: &str| {
            let (words, moment) = (Words::new(line), moment_ms.to_string());
            let moment = Words::of(&[b"HAYPILE-AT", moment.as_bytes()]);
            let run = |tx: &mut Tx<'_>| {
                happened_at(tx, &moment.args())?;
                (find(&words).run)(tx, &words.args())
            };
            server.memory.run(server.scope, run).0.expect("memory answers everything")
        };
        assert_eq!(at(u64::MAX >> 1, "GET k"), Reply::Nil);
        assert_eq!(at(1, "GET k"), Reply::text("v"));
        assert_eq!(at(0, "GET k"), Reply::text("v"));
        assert_eq!(at(0, "PTTL k"), Reply::Int(0));
        assert_eq!(at(0, "PEXPIRE k 5000"), Reply::Int(1));
        server.int("PTTL k", 5000);
    }
}
