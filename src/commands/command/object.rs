//! OBJECT: how Redis would store a value.
//!
//! Replies are those of Redis after the same history of commands, as far as the row records it.

use super::{KeyArg, KeyArgs, KeyCommand, Keys, ONE_KEY, Spec, flag};
use crate::types::any;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_storage::store::row::{Body, Extra, Row};
use haypile_storage::store::tx::{KeyRef, Tx};

pub const COMMANDS: &[KeyCommand] = &[Spec::of(ONE_KEY, "object", -2, 0)
    .keys(Keys::Find(keys))
    .since("2.2.3")
    .summary("How a key's value is held")
    .subcommands(SUBCOMMANDS)
    .run(object)];

const SUBCOMMANDS: &[Spec] = &[
    subcommand("encoding", "2.2.3", "Form in which Redis would hold the value"),
    subcommand("freq", "4.0.0", "How often a key is used, where that is counted"),
    Spec {
        arity: 2,
        flags: flag::LOADING | flag::STALE,
        keys: Keys::None,
        ..subcommand("help", "6.2.0", "Lists the subcommands")
    },
    subcommand("idletime", "2.2.3", "Seconds since the key was last used"),
    subcommand("refcount", "2.2.3", "How many keys share the value: always one"),
];

const fn subcommand(name: &'static str, since: &'static str, summary: &'static str) -> Spec {
    Spec::of(ONE_KEY, name, 3, flag::READONLY)
        .keys(Keys::Span { first: 2, last: 2, step: 1 })
        .since(since)
        .summary(summary)
}

const HELP: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Form in which Redis would hold the value: int, embstr, listpack, skiplist ...",
    "FREQ <key>",
    "    How often the key is used, as a logarithmic counter. Only while keys are evicted by LFU.",
    "IDLETIME <key>",
    "    Seconds since the key was last used, as far as memory reaches.",
    "REFCOUNT <key>",
    "    How many keys share the value: always one.",
    "HELP",
    "    Prints this help.",
];

fn keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let key = (args.len() == 3).then_some(KeyArg { arg: 2, table: None });
    Ok(key.into_iter().collect())
}

/// Redis's lists are compact up to a size, which the row of a long list does not tell.
fn encoding(tx: &mut Tx<'_>, key: KeyRef<'_>, row: &Row) -> Result<&'static str, Stop> {
    const LISTPACK_MAX_BYTES: u64 = 8192;
    const SAMPLES: u64 = 256;
    // Items that are stored in pieces are left out of the estimate.
    let has_short_items =
        matches!(&row.body, Body::Elements { extra: Extra::List(ends), .. } if ends.next_piece == 0);
    if has_short_items && any::size_bytes(tx, key, row, SAMPLES)? <= LISTPACK_MAX_BYTES {
        return Ok("listpack");
    }
    Ok(any::encoding(row))
}

fn object(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if args.is(1, "HELP") {
        return Ok(Reply::Array(HELP.iter().map(|line| Reply::Simple(line)).collect()));
    }
    let key = tx.key(args.get(2));
    // Must be read first, since reading the row counts as a use of the key.
    let (idle_seconds, frequency) = (tx.idle_seconds(key), tx.frequency(key));
    tx.note_misses(false);
    let Some(row) = tx.row(key)? else { return Ok(Reply::Nil) };
    if args.is(1, "ENCODING") {
        encoding(tx, key, &row).map(Reply::text)
    } else if args.is(1, "IDLETIME") {
        Ok(Reply::Int(i64::try_from(idle_seconds).unwrap_or(i64::MAX)))
    } else if args.is(1, "REFCOUNT") {
        Ok(Reply::Int(1))
    } else if args.is(1, "FREQ") {
        let not_tracked = ClientError::fixed(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that \
             when switching between policies at runtime LRU and LFU data will take some time to adjust.",
        );
        Ok(Reply::Int(frequency.ok_or(not_tracked)?.into()))
    } else {
        let given = quoted(args.get(1));
        Err(ClientError::new(format!("ERR unknown subcommand '{given}'. Try OBJECT HELP.")).into())
    }
}

#[cfg(test)]
mod tests {
    use crate::command::tests::Server;
    use haypile_base::resp::reply::Reply;

    #[test]
    fn encodings_follow_the_history() {
        let mut server = Server::default();
        for (command, encoding) in [
            ("SET k 12", "int"),
            ("APPEND k 3", "raw"),
            ("INCR k", "int"),
            ("SETRANGE k 0 9", "raw"),
            ("RENAME k k2", "none"),
            ("COPY k2 k", "raw"),
            ("GETSET k abc", "embstr"),
            ("GETEX k PX 5000", "embstr"),
            ("INCRBYFLOAT f 1.5", "embstr"),
            ("INCRBYFLOAT f 1.5", "embstr"),
            ("INCR f", "int"),
        ] {
            server.run(command);
            let key = if command.split(' ').nth(1) == Some("f") { "f" } else { "k" };
            let expected = if encoding == "none" { Reply::Nil } else { Reply::text(encoding) };
            assert_eq!(server.run(&format!("OBJECT ENCODING {key}")), expected, "{command}");
        }
        server.run("SET shared 9999");
        server.int("OBJECT REFCOUNT shared", 1);
        server.int("OBJECT IDLETIME shared", 0);
        assert_eq!(server.run("OBJECT IDLETIME nokey"), Reply::Nil);
        assert!(matches!(server.run("OBJECT FREQ shared"), Reply::Error(_)));
        assert!(matches!(server.run("OBJECT HELP"), Reply::Array(lines) if lines.len() == 11));
    }
}
