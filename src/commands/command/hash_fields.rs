//! Commands that read or set fields of a hash, and in the same step remove them or choose when they end: HGETDEL, HGETEX and
//! HSETEX.

use super::hash_expire::options::{Expiry, FieldOptions, only_fields};
use super::{Group, KeyCommand, Spec, flag};
use crate::types::hash::{FieldExpiry, Hash};
use haypile_base::error::Stop;
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;

const ONE_KEY: Spec =
    Spec { group: Group::Hash, since: "8.0.0", complexity: "O(N) in the fields given", ..super::ONE_KEY };

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "hgetdel", -5, flag::WRITE | flag::FAST | flag::ANSWERS_TOO)
        .summary("Returns the values of fields and removes them")
        .run(hgetdel),
    Spec::of(ONE_KEY, "hgetex", -5, flag::WRITE | flag::FAST | flag::ANSWERS_TOO)
        .summary("Returns the values of fields and sets or removes their expiry")
        .run(hgetex),
    Spec::of(ONE_KEY, "hsetex", -6, flag::WRITE | flag::DENYOOM | flag::FAST)
        .summary("Sets fields and their expiry")
        .run(hsetex),
];

fn hgetdel(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    tx.note_misses(false);
    let hash = Hash::load(tx, key)?;
    let fields = only_fields(args, &tx.scope)?;
    let Some(mut hash) = hash else { return Ok(Reply::Array(vec![Reply::Nil; fields.len()])) };
    let (mut replies, mut removed) = (Vec::with_capacity(fields.len()), false);
    tx.for_each_together(fields, |tx, field| {
        replies.push(hash.get(tx, field)?.map_or(Reply::Nil, Reply::bulk));
        removed |= hash.remove(tx, field)?;
        Ok(())
    })?;
    hash.save(tx)?;
    if removed {
        tx.notify(Classes::HASH, "hdel", key);
    }
    Ok(Reply::Array(replies))
}

fn hgetex(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    tx.note_misses(false);
    let hash = Hash::load(tx, key)?;
    let FieldOptions { expiry, fields, .. } = FieldOptions::parse(args, false, &tx.scope)?;
    let Some(mut hash) = hash else { return Ok(Reply::Array(vec![Reply::Nil; fields.len()])) };
    let (mut replies, mut event) = (Vec::with_capacity(fields.len()), None);
    tx.for_each_together(fields.map(|at| args.get(at)), |tx, field| {
        let Some(value) = hash.get(tx, field)? else {
            replies.push(Reply::Nil);
            return Ok(());
        };
        replies.push(Reply::bulk(value));
        match expiry.unwrap_or(Expiry::Keep) {
            Expiry::At(moment) if tx.is_expired(moment) => {
                hash.remove(tx, field)?;
                event = Some("hdel");
            }
            Expiry::At(moment) => {
                hash.set_expiry(tx, field, Some(moment))?;
                event = Some("hexpire");
            }
            Expiry::Persist if hash.inspect(tx, field)?.is_some_and(|(_, ends_ms)| ends_ms.is_some()) => {
                hash.set_expiry(tx, field, None)?;
                event = Some("hpersist");
            }
            Expiry::Persist | Expiry::Keep => {}
        }
        Ok(())
    })?;
    hash.save(tx)?;
    if let Some(event) = event {
        tx.notify(Classes::HASH, event, key);
    }
    Ok(Reply::Array(replies))
}

fn hsetex(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let FieldOptions { expiry, fields_exist, key_exists, fields } =
        FieldOptions::parse(args, true, &tx.scope)?;
    let fields = fields.step_by(2);
    if fields_exist.is_some() || key_exists.is_some() {
        let hash = Hash::load(tx, tx.key(args.get(1)))?;
        if key_exists == Some(hash.is_none()) || fields_exist == Some(true) && hash.is_none() {
            return Ok(Reply::Int(0));
        }
        if let Some((hash, exist)) = hash.zip(fields_exist) {
            let mut holds = true;
            tx.for_each_together(fields.clone(), |tx, at| {
                holds = holds && hash.inspect(tx, args.get(at))?.is_some() == exist;
                Ok(())
            })?;
            if !holds {
                return Ok(Reply::Int(0));
            }
        }
    }
    let expiry = match expiry {
        None | Some(Expiry::Persist) => FieldExpiry::Never,
        Some(Expiry::Keep) => FieldExpiry::Keep,
        Some(Expiry::At(moment)) => FieldExpiry::At(moment),
    };
    set_fields(tx, args, fields, expiry)
}

/// `fields`: the arguments that name them; their values stand behind them.
fn set_fields(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    fields: impl Iterator<Item = usize>,
    expiry: FieldExpiry,
) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let is_past = matches!(expiry, FieldExpiry::At(moment) if tx.is_expired(moment));
    // Redis makes the hash and deletes it again.
    let is_passing = is_past && tx.row(key)?.is_none();
    let mut hash = Hash::open(tx, key)?;
    tx.for_each_together(fields, |tx, at| {
        let field = super::name_fits(args.get(at))?;
        if !is_past {
            hash.set(tx, field, args.get(at + 1), expiry)?;
        } else if !is_passing {
            hash.convert_for(field, args.get(at + 1));
            hash.remove(tx, field)?;
        }
        Ok(())
    })?;
    if is_passing {
        tx.notify(Classes::NEW, "new", key);
    }
    if is_past {
        // Before the save, whose `del` follows the next event.
        tx.notify(Classes::HASH, "hset", key);
    }
    hash.save(tx)?;
    tx.notify(Classes::HASH, if is_past { "hdel" } else { "hset" }, key);
    if is_passing {
        tx.notify(Classes::GENERIC, "del", key);
    } else if !is_past && matches!(expiry, FieldExpiry::At(_)) {
        tx.notify(Classes::HASH, "hexpire", key);
    }
    Ok(Reply::Int(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::Server;
    use haypile_base::error::ClientError;

    fn texts(server: &mut Server, line: &str, expected: &[Option<&'static str>]) {
        let reply = |text: &Option<&'static str>| text.map_or(Reply::Nil, Reply::text);
        assert_eq!(server.run(line), Reply::Array(expected.iter().map(reply).collect()), "{line}");
    }

    fn remaining(server: &mut Server, field: &str) -> Reply {
        let Reply::Array(replies) = server.run(&format!("HTTL h FIELDS 1 {field}")) else {
            panic!("{field}")
        };
        replies.into_iter().next().expect("one for each field")
    }

    #[test]
    fn fields_are_read_and_removed() {
        for others in [3, 300] {
            let mut server = Server::default();
            for at in 0..others {
                server.int(&format!("HSET h other:{at} 1"), 1);
            }
            server.int("HSET h a 1 b 2", 2);
            texts(&mut server, "HGETDEL h FIELDS 3 a none a", &[Some("1"), None, None]);
            server.int("HLEN h", others + 1);
        }
        let mut server = Server::default();
        server.int("HSET h a 1", 1);
        texts(&mut server, "HGETDEL h FIELDS 1 a", &[Some("1")]);
        server.int("EXISTS h", 0);
        texts(&mut server, "HGETDEL h FIELDS 2 a b", &[None, None]);
    }

    #[test]
    fn fields_are_read_and_their_expiry_changes() {
        let mut server = Server::default();
        server.int("HSET h a 1 b 2", 2);
        texts(&mut server, "HGETEX h EX 100 FIELDS 2 a none", &[Some("1"), None]);
        assert_eq!(remaining(&mut server, "a"), Reply::Int(100));
        texts(&mut server, "HGETEX h FIELDS 1 a", &[Some("1")]);
        assert_eq!(remaining(&mut server, "a"), Reply::Int(100));
        texts(&mut server, "HGETEX h PERSIST FIELDS 1 a", &[Some("1")]);
        assert_eq!(remaining(&mut server, "a"), Reply::Int(-1));
        texts(&mut server, "HGETEX h PX 0 FIELDS 1 a", &[Some("1")]);
        server.int("HLEN h", 1);
        texts(&mut server, "HGETEX h PXAT 1 FIELDS 1 b", &[Some("2")]);
        server.int("EXISTS h", 0);
    }

    #[test]
    fn fields_are_set_with_an_expiry_if_all_or_none_of_them_exist() {
        let mut server = Server::default();
        server.int("HSETEX h FXX FIELDS 1 a 1", 0);
        server.int("HSETEX h FNX EX 100 FIELDS 2 a 1 b 2", 1);
        server.int("HSETEX h FNX FIELDS 2 c 1 a 2", 0);
        server.int("HSETEX h FXX KEEPTTL FIELDS 2 a 3 b 4", 1);
        assert_eq!(remaining(&mut server, "a"), Reply::Int(100));
        assert_eq!(server.run("HGET h a"), Reply::text("3"));
        server.int("HSETEX h FIELDS 1 a 5", 1);
        assert_eq!(remaining(&mut server, "a"), Reply::Int(-1));
        server.int("HSETEX h PXAT 1 FIELDS 2 a 6 new 7", 1);
        server.int("HLEN h", 1);
        server.int("HSETEX h PX 0 FIELDS 1 b 6", 1);
        server.int("EXISTS h", 0);
        server.int("HSETEX h PXAT 1 FIELDS 1 b 6", 1);
        server.int("EXISTS h", 0);
    }

    #[test]
    fn the_conditions_of_valkey_hold() {
        let mut server = Server::default();
        server.int("HSETEX h XX FIELDS 1 a 1", 0);
        server.int("HSETEX h NX FXX FIELDS 1 a 1", 0);
        server.int("HSETEX h NX FNX EX 100 FIELDS 1 a 1", 1);
        server.int("HSETEX h NX FIELDS 1 b 1", 0);
        server.int("HSETEX h XX FNX FIELDS 1 b 1", 1);
        server.fails("HSETEX h NX XX FIELDS 1 a 1", "ERR syntax error");
        assert_eq!(
            server.run("HEXPIRE h 50 XX LT FIELDS 2 a b"),
            Reply::Array(vec![Reply::Int(1), Reply::Int(0)])
        );
    }

    #[test]
    fn what_is_wrong_is_named_as_in_redis() {
        let mut server = Server::default();
        server.ok("SET s v");
        server.int("HSET h a 1", 1);
        for (line, error) in [
            ("HGETDEL s FIELD 1 a", "WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("HGETDEL h FIELDS 0 a", "ERR Number of fields must be a positive integer"),
            ("HGETDEL h FIELDS 2 a", "ERR The `numfields` parameter must match the number of arguments"),
            ("HGETEX h EX -1 FIELDS 1 a", "ERR invalid expire time, must be >= 0"),
            ("HGETEX h PX 281474976710656 FIELDS 1 a", "ERR invalid expire time in 'hgetex' command"),
            (
                "HGETEX h EX 1 PX 1 FIELDS 1 a",
                "ERR Only one of EX, PX, EXAT, PXAT or PERSIST arguments can be specified",
            ),
            ("HSETEX s FOO 1 1 1", "ERR unknown argument: FOO"),
            ("HSETEX s FIELDS 1 a 1", "WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("HSETEX h FNX FXX FIELDS 1 a 1", "ERR Only one of FXX or FNX arguments can be specified"),
            (
                "HSETEX h EX 1 KEEPTTL FIELDS 1 a 1",
                "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified",
            ),
            ("HSETEX h FIELDS 0 a 1", "ERR invalid number of fields"),
            ("HSETEX h FIELDS 2 a 1", "ERR wrong number of arguments"),
            ("HSETEX h FIELDS 1 a 1 EX", "ERR missing expire time"),
        ] {
            assert_eq!(server.run(line), Reply::Error(ClientError::fixed(error)), "{line}");
        }
    }
}
