//! MIGRATE. The replication thread moves the keys, so no core waits for the other server.

use super::replication::replication_request;
use super::row;
use super::words::integer;
use crate::request::{Answer, Ctx, FrontCommand};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits::MIGRATE_WAIT_MAX;
use haypile_base::resp::args::Args;
use haypile_base::slot::assignment::Peer;
use haypile_commands::command::flag::{DANGEROUS, NO_MULTI, NOSCRIPT, PAUSABLE, WRITE};
use haypile_commands::command::options::int;
use haypile_commands::command::{Group, KeyArg, Keys};
use haypile_engine::scheduler::messages::{Migration, ReplicationRequest};
use std::ops::Range;
use std::time::Duration;

const FLAGS: u32 = WRITE | DANGEROUS | PAUSABLE | NO_MULTI | NOSCRIPT;

pub const COMMANDS: &[FrontCommand] = &[row(Group::Generic, "migrate", -6, FLAGS, migrate)
    .with_keys(Keys::Find(|args| Ok(options(args)?.keys.map(|arg| KeyArg { arg, table: None }).collect())))
    .docs("2.6.0", "O(N) in the values", "Moves keys to another server")];

/// What a timeout of 0 or less stands for; as in Redis.
const TIMEOUT_DEFAULT_MS: u64 = 1_000;

/// The ranges are among the arguments.
struct Options {
    copy: bool,
    replace: bool,
    login: Range<usize>,
    keys: Range<usize>,
}

fn options(args: &Args<'_>) -> Result<Options, ClientError> {
    let (mut options, mut at) = (Options { copy: false, replace: false, login: 0..0, keys: 3..4 }, 6);
    while at < args.len() {
        match (&args.get(at).to_ascii_lowercase()[..], args.len() - at - 1) {
            (b"copy", _) => options.copy = true,
            (b"replace", _) => options.replace = true,
            (b"auth", 1..) => (options.login, at) = (at + 1..at + 2, at + 1),
            (b"auth2", 2..) => (options.login, at) = (at + 1..at + 3, at + 2),
            (b"keys", _) if args.get(3).is_empty() => {
                return Ok(Options { keys: at + 1..args.len(), ..options });
            }
            (b"keys", _) => {
                return Err(ClientError::fixed(
                    "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
                ));
            }
            _ => return Err(ClientError::SYNTAX),
        }
        at += 1;
    }
    Ok(options)
}

fn migrate(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let Options { copy, replace, login, keys } = options(args)?;
    let timeout_ms = u64::try_from(int(args.get(5))?).ok().filter(|ms| *ms > 0).unwrap_or(TIMEOUT_DEFAULT_MS);
    // As in Redis, a wrong port is noticed when connecting fails.
    let port = integer(args.get(2)).unwrap_or(0);
    let own = |range: Range<usize>| range.map(|at| Bytes::copy_from_slice(args.get(at))).collect();
    let migration = Migration {
        table: ctx.session.table,
        keys: own(keys),
        to: Peer { host: String::from_utf8_lossy(args.get(1)).into_owned(), port },
        to_table: int(args.get(4))?,
        login: own(login),
        timeout: Duration::from_millis(timeout_ms).min(MIGRATE_WAIT_MAX),
        copy,
        replace,
    };
    Ok(replication_request(ctx, ReplicationRequest::Migrate(Box::new(migration))))
}
