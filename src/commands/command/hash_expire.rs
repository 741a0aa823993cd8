//! Expiry of hash fields: HEXPIRE and HTTL in all their units.

use super::options::TimeForm;
use super::{Group, Handler, KeyCommand, Spec, flag};
use crate::types::hash::Hash;
use haypile_base::error::Stop;
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;
use options::{ExpireOptions, only_fields};

pub(super) mod options;

pub const COMMANDS: &[KeyCommand] = &[
    setter("hexpire", "Sets fields' time to live in seconds", |tx, args| {
        expire(tx, args, "hexpire", TimeForm::SECONDS)
    }),
    setter("hpexpire", "Sets fields' time to live in milliseconds", |tx, args| {
        expire(tx, args, "hpexpire", TimeForm::MILLISECONDS)
    }),
    setter("hexpireat", "Sets the Unix time in seconds at which fields expire", |tx, args| {
        expire(tx, args, "hexpireat", TimeForm::UNIX_SECONDS)
    }),
    setter("hpexpireat", "Sets the Unix time in milliseconds at which fields expire", |tx, args| {
        expire(tx, args, "hpexpireat", TimeForm::UNIX_MILLISECONDS)
    }),
    getter("httl", "Returns fields' time to live in seconds", |tx, args| {
        remaining(tx, args, TimeForm::SECONDS)
    }),
    getter("hpttl", "Returns fields' time to live in milliseconds", |tx, args| {
        remaining(tx, args, TimeForm::MILLISECONDS)
    }),
    getter("hexpiretime", "Unix time in seconds at which fields expire", |tx, args| {
        remaining(tx, args, TimeForm::UNIX_SECONDS)
    }),
    getter("hpexpiretime", "Unix time in milliseconds at which fields expire", |tx, args| {
        remaining(tx, args, TimeForm::UNIX_MILLISECONDS)
    }),
    Spec::of(ONE_KEY, "hpersist", -5, flag::WRITE | flag::FAST)
        .summary("Removes fields' time to live")
        .run(persist),
];

/// The command that the primary runs when a field of a hash falls due. Clients cannot call it.
pub static DROP_EXPIRED: KeyCommand = Spec::of(ONE_KEY, "hash field expiry", 2, flag::WRITE)
    .summary("Deletes fields past their end")
    .run(drop_expired);

/// Maximum number of fields that one run deletes.
pub const DROP_EXPIRED_MAX: usize = 256;

const ONE_KEY: Spec =
    Spec { group: Group::Hash, since: "7.4.0", complexity: "O(N) in the fields given", ..super::ONE_KEY };

const fn setter(name: &'static str, summary: &'static str, run: Handler) -> KeyCommand {
    let flags = flag::WRITE | flag::DENYOOM | flag::FAST;
    Spec::of(ONE_KEY, name, -6, flags).summary(summary).run(run)
}

const fn getter(name: &'static str, summary: &'static str, run: Handler) -> KeyCommand {
    Spec::of(ONE_KEY, name, -5, flag::READONLY | flag::FAST).summary(summary).run(run)
}

/// Replies for a single field.
const NO_FIELD: Reply = Reply::Int(-2);
const NO_END: Reply = Reply::Int(-1);
const UNCHANGED: Reply = Reply::Int(0);
const CHANGED: Reply = Reply::Int(1);
const DELETED: Reply = Reply::Int(2);

fn expire(tx: &mut Tx<'_>, args: &Args<'_>, command: &str, form: TimeForm) -> Result<Reply, Stop> {
    let hash = Hash::load(tx, tx.key(args.get(1)))?;
    let ExpireOptions { moment_ms: expire_ms, condition, fields } =
        ExpireOptions::parse(args, command, form, &tx.scope)?;
    let Some(mut hash) = hash else {
        return Ok(Reply::Array(fields.map(|_| NO_FIELD).collect()));
    };
    let replies = tx.map_together(fields.map(|at| args.get(at)), |tx, field| {
        let Some((_, ends_ms)) = hash.inspect(tx, field)? else { return Ok(NO_FIELD) };
        Ok(if !condition.allows(expire_ms as i64, ends_ms) {
            UNCHANGED
        } else if tx.is_expired(expire_ms) {
            hash.remove(tx, field)?;
            DELETED
        } else {
            hash.set_expiry(tx, field, Some(expire_ms))?;
            CHANGED
        })
    })?;
    hash.save(tx)?;
    // All fields are given the same end. If that is past, they are deleted.
    for (reply, event) in [(DELETED, "hdel"), (CHANGED, "hexpire")] {
        if replies.contains(&reply) {
            tx.notify(Classes::HASH, event, tx.key(args.get(1)));
        }
    }
    Ok(Reply::Array(replies))
}

/// Runs a command that takes only fields, and collects the reply for each of them.
fn each_field(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    mut answer: impl FnMut(&mut Tx<'_>, &mut Hash<'_>, &[u8], Option<u64>) -> Result<Reply, Stop>,
) -> Result<Reply, Stop> {
    let hash = Hash::load(tx, tx.key(args.get(1)))?;
    let fields = only_fields(args, &tx.scope)?;
    let Some(mut hash) = hash else {
        return Ok(Reply::Array(fields.iter().map(|_| NO_FIELD).collect()));
    };
    let replies = tx.map_together(fields, |tx, field| match hash.inspect(tx, field)? {
        Some((_, ends_ms)) => answer(tx, &mut hash, field, ends_ms),
        None => Ok(NO_FIELD),
    })?;
    hash.save(tx)?;
    Ok(Reply::Array(replies))
}

fn remaining(tx: &mut Tx<'_>, args: &Args<'_>, form: TimeForm) -> Result<Reply, Stop> {
    each_field(tx, args, |tx, _, _, ends_ms| {
        let Some(ends_ms) = ends_ms else { return Ok(NO_END) };
        let shown_ms = if form.absolute { ends_ms } else { ends_ms.saturating_sub(tx.now_ms()) };
        let unit_ms = form.unit_ms.unsigned_abs();
        // Redis rounds up for fields, but to the nearest for keys.
        Ok(Reply::count(shown_ms.div_ceil(unit_ms)))
    })
}

fn persist(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let mut changed = false;
    let reply = each_field(tx, args, |tx, hash, field, ends_ms| match ends_ms {
        Some(_) => {
            changed = true;
            hash.set_expiry(tx, field, None).map(|()| CHANGED)
        }
        None => Ok(NO_END),
    })?;
    if changed {
        tx.notify(Classes::HASH, "hpersist", tx.key(args.get(1)));
    }
    Ok(reply)
}

fn drop_expired(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    // The key may have been replaced by another type.
    let mut hash = match Hash::load(tx, tx.key(args.get(1))) {
        Ok(Some(hash)) => hash,
        Ok(None) | Err(Stop::Client(_)) => return Ok(Reply::Int(0)),
        Err(stop) => return Err(stop),
    };
    let dropped = hash.drop_expired(tx, DROP_EXPIRED_MAX)?;
    hash.save(tx)?;
    if dropped > 0 {
        tx.notify(Classes::HASH, "hexpired", tx.key(args.get(1)));
    }
    Ok(Reply::count(dropped as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::{Server, find};
    use haypile_base::error::ClientError;
    use haypile_base::keyevent::Note;
    use haypile_base::resp::testing::Words;
    use haypile_storage::store::tx::Scope;

    fn ints(server: &mut Server, line: &str, expected: &[i64]) {
        let expected = Reply::Array(expected.iter().map(|int| Reply::Int(*int)).collect());
        assert_eq!(server.run(line), expected, "{line}");
    }

    fn drop_due(server: &mut Server) -> i64 {
        let words = Words::new("x h");
        let scope = server.scope;
        match server.memory.run(scope, |tx| (DROP_EXPIRED.run)(tx, &words.args())).0.unwrap() {
            Reply::Int(dropped) => dropped,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn fields_end_one_by_one_in_a_row_and_out_of_it() {
        for others in [3, 300] {
            let mut server = Server::default();
            for at in 0..others {
                server.int(&format!("HSET h other:{at} 1"), 1);
            }
            server.int("HSET h a 1 b 2 c 3", 3);
            ints(&mut server, "HPEXPIRE h 1000 FIELDS 2 a nofield", &[1, -2]);
            ints(&mut server, "HPEXPIRE h 3000 FIELDS 1 b", &[1]);
            ints(&mut server, "HPEXPIRE h 500 GT FIELDS 1 b", &[0]);
            ints(&mut server, "HPTTL h FIELDS 4 a b c nofield", &[1000, 3000, -1, -2]);
            ints(&mut server, "HTTL h FIELDS 1 b", &[3]);
            ints(&mut server, "HEXPIRE h 0 FIELDS 1 c", &[2]);
            server.int("HLEN h", others + 2);
            server.scope.now_ms += 1000;
            assert_eq!(server.run("HGET h a"), Reply::Nil);
            server.int("HLEN h", others + 1);
            server.int("HEXISTS h a", 0);
            assert_eq!(drop_due(&mut server), 1);
            assert_eq!(drop_due(&mut server), 0);
            server.int("HLEN h", others + 1);
            ints(&mut server, "HPERSIST h FIELDS 2 b a", &[1, -2]);
            server.scope.now_ms += 5000;
            assert_eq!(drop_due(&mut server), 0);
            assert_eq!(server.run("HGET h b"), Reply::text("2"));
            ints(&mut server, "HPEXPIRE h 10 FIELDS 1 b", &[1]);
            server.int("HSET h b 5", 0);
            ints(&mut server, "HPTTL h FIELDS 1 b", &[-1]);
            server.int("HINCRBY h b 5", 10);
        }
    }

    #[test]
    fn an_end_in_the_past_is_told_of_as_a_deletion() {
        let mut server = Server::default();
        server.int("HSET h a 1 b 2 c 3", 3);
        for (line, events) in [
            ("HPEXPIRE h 1000 FIELDS 2 a none", &["hexpire"][..]),
            ("HPEXPIRE h 500 GT FIELDS 1 a", &[]),
            ("HEXPIRE h 0 FIELDS 1 a", &["hdel"]),
            ("HPEXPIREAT h 1 FIELDS 2 a b", &["hdel"]),
            ("HEXPIREAT h 1 FIELDS 1 c", &["hdel", "del"]),
        ] {
            let (words, notify) = (Words::new(line), Classes::HASH.with(Classes::GENERIC));
            let notes = |tx: &mut Tx<'_>| {
                (find(&words).run)(tx, &words.args())?;
                Ok(tx.take_notes())
            };
            let notes = server.memory.run(Scope { notify, ..server.scope }, notes).0.unwrap();
            let name = |note: &Note| match note {
                Note::Event(event) => event.name,
                Note::Message(message) => panic!("{message:?}"),
            };
            assert_eq!(notes.iter().map(name).collect::<Vec<_>>(), events, "{line}");
        }
    }

    #[test]
    fn the_last_field_takes_the_key_with_it() {
        let mut server = Server::default();
        server.int("HSET h a 1", 1);
        ints(&mut server, "HPEXPIRE h 1000 FIELDS 1 a", &[1]);
        server.scope.now_ms += 1000;
        server.int("HSET h a 2", 1);
        ints(&mut server, "HPEXPIRE h 1000 FIELDS 1 a", &[1]);
        server.scope.now_ms += 1000;
        assert_eq!(drop_due(&mut server), 1);
        server.int("EXISTS h", 0);
    }

    #[test]
    fn what_only_valkey_passes_on_is_run_by_a_replica() {
        let mut server = Server::default();
        server.int("HSET h a 1", 1);
        let mut replicated = |line: &str, ignore_expiry: bool| {
            let words = Words::new(line);
            let scope = Scope { ignore_expiry, ..server.scope };
            server.memory.run(scope, |tx| (find(&words).run)(tx, &words.args())).0.is_ok()
        };
        for line in [
            "HPERSIST h anything 1 a",
            "HSETEX h KEEPTTL KEEPTTL FIELDS 1 a 2",
            "HSETEX h EX 100 PXAT 4000000000000 FIELDS 1 b 2",
            "HPEXPIREAT h 9223372036854775807 FIELDS 1 a",
        ] {
            assert_eq!([replicated(line, false), replicated(line, true)], [false, true], "{line}");
        }
        ints(&mut server, "HPEXPIRETIME h FIELDS 2 a b", &[(1 << 46) - 1, 4_000_000_000_000]);
    }

    #[test]
    fn what_is_wrong_is_named() {
        let mut server = Server::default();
        server.ok("SET s v");
        server.int("HSET h f 1", 1);
        for (line, error) in [
            ("HEXPIRE s notanum FIELDS 1 f", ClientError::WRONG_TYPE),
            ("HEXPIRE h notanum FIELDS 1 f", ClientError::NOT_INTEGER),
            ("HEXPIRE h -1 FIELDS 1 f", ClientError::fixed("ERR invalid expire time, must be >= 0")),
            ("HPEXPIREAT h 70368744177664 FIELDS 1 f", ClientError::invalid_expire("hpexpireat")),
            (
                "HTTL h NOTFIELDS 1 f",
                ClientError::fixed("ERR Mandatory argument FIELDS is missing or not at the right position"),
            ),
            (
                "HEXPIRE h 100 FIELDS 0 f",
                ClientError::fixed("ERR Parameter `numFields` should be greater than 0"),
            ),
            ("HTTL h FIELDS x f", ClientError::fixed("ERR Number of fields must be a positive integer")),
            (
                "HTTL h FIELDS 1 f g",
                ClientError::fixed("ERR The `numfields` parameter must match the number of arguments"),
            ),
        ] {
            assert_eq!(server.run(line), Reply::Error(error), "{line}");
        }
        ints(&mut server, "HTTL nokey FIELDS 2 a b", &[-2, -2]);
    }
}
