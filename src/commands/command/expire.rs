//! Expiry of keys: EXPIRE and TTL in all their units.
//!
//! Expired keys are invisible to every reader. The engine's maintenance deletes them later.

use super::options::{TimeForm, int};
use super::{Handler, KeyCommand, ONE_KEY, Spec, flag};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_storage::store::row::Row;
use haypile_storage::store::tx::Tx;

pub const COMMANDS: &[KeyCommand] = &[
    setter("expire", "1.0.0", "Sets a key's time to live in seconds", |tx, args| {
        expire(tx, args, "expire", TimeForm::SECONDS)
    }),
    setter("pexpire", "2.6.0", "Sets a key's time to live in milliseconds", |tx, args| {
        expire(tx, args, "pexpire", TimeForm::MILLISECONDS)
    }),
    setter("expireat", "1.2.0", "Sets the Unix time in seconds at which a key expires", |tx, args| {
        expire(tx, args, "expireat", TimeForm::UNIX_SECONDS)
    }),
    setter("pexpireat", "2.6.0", "Sets the Unix time in milliseconds at which a key expires", |tx, args| {
        expire(tx, args, "pexpireat", TimeForm::UNIX_MILLISECONDS)
    }),
    getter("ttl", "1.0.0", "Returns a key's time to live in seconds", |tx, args| {
        remaining(tx, args, TimeForm::SECONDS)
    }),
    getter("pttl", "2.6.0", "Returns a key's time to live in milliseconds", |tx, args| {
        remaining(tx, args, TimeForm::MILLISECONDS)
    }),
    getter("expiretime", "7.0.0", "Unix time in seconds at which a key expires", |tx, args| {
        remaining(tx, args, TimeForm::UNIX_SECONDS)
    }),
    getter("pexpiretime", "7.0.0", "Unix time in milliseconds at which a key expires", |tx, args| {
        remaining(tx, args, TimeForm::UNIX_MILLISECONDS)
    }),
    Spec::of(ONE_KEY, "persist", 2, flag::WRITE | flag::FAST)
        .since("2.2.0")
        .summary("Removes a key's time to live")
        .run(persist),
];

const fn setter(name: &'static str, since: &'static str, summary: &'static str, run: Handler) -> KeyCommand {
    Spec::of(ONE_KEY, name, -3, flag::WRITE | flag::FAST).since(since).summary(summary).run(run)
}

const fn getter(name: &'static str, since: &'static str, summary: &'static str, run: Handler) -> KeyCommand {
    Spec::of(ONE_KEY, name, 2, flag::READONLY | flag::FAST).since(since).summary(summary).run(run)
}

fn expire(tx: &mut Tx<'_>, args: &Args<'_>, command: &str, form: TimeForm) -> Result<Reply, Stop> {
    let condition = Condition::parse(args)?;
    let amount = int(args.get(2))?;
    let moment = form.moment_ms(amount, tx.now_ms()).ok_or_else(|| ClientError::invalid_expire(command))?;
    let key = tx.key(args.get(1));
    let Some(row) = tx.row(key)? else { return Ok(Reply::Int(0)) };
    if !condition.allows(moment, row.expire_ms) {
        return Ok(Reply::Int(0));
    }
    match u64::try_from(moment) {
        Ok(expire_ms) if !tx.is_expired(expire_ms) => {
            tx.put(key, Row { expire_ms: Some(expire_ms), ..row }, Some(true));
            tx.notify(Classes::GENERIC, "expire", key);
        }
        _ => {
            tx.delete(key);
            tx.notify(Classes::GENERIC, "del", key);
        }
    }
    Ok(Reply::Int(1))
}

/// NX, XX, GT and LT: conditions on the current expiry time.
#[derive(Clone, Copy, Default)]
pub(super) struct Condition {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Condition {
    /// Adds the condition at argument `at`; returns false if it is none.
    pub fn add(&mut self, args: &Args<'_>, at: usize) -> bool {
        let named = [("NX", &mut self.nx), ("XX", &mut self.xx), ("GT", &mut self.gt), ("LT", &mut self.lt)];
        match named.into_iter().find(|(word, _)| args.is(at, word)) {
            Some((_, said)) => *said = true,
            None => return false,
        }
        true
    }

    fn parse(args: &Args<'_>) -> Result<Condition, ClientError> {
        let mut condition = Condition::default();
        for index in 3..args.len() {
            if !condition.add(args, index) {
                return Err(ClientError::new(format!("ERR Unsupported option {}", quoted(args.get(index)))));
            }
        }
        condition.check().map(|()| condition)
    }

    /// Refuses conditions that exclude each other.
    pub fn check(self) -> Result<(), ClientError> {
        let Condition { nx, xx, gt, lt } = self;
        if nx && (xx || gt || lt) {
            return Err(ClientError::fixed(
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if gt && lt {
            return Err(ClientError::fixed("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(())
    }

    /// Whether a new expiry time may be set. A missing one counts as infinitely late.
    pub fn allows(self, moment: i64, now_ends_ms: Option<u64>) -> bool {
        match now_ends_ms.map(|at| i64::try_from(at).unwrap_or(i64::MAX)) {
            Some(end) => !self.nx && (!self.gt || moment > end) && (!self.lt || moment < end),
            None => !self.xx && !self.gt,
        }
    }
}

/// The reply of TTL: -2 if the key does not exist, -1 if it has no expiry. Seconds are rounded to the nearest.
fn remaining(tx: &mut Tx<'_>, args: &Args<'_>, form: TimeForm) -> Result<Reply, Stop> {
    let now_ms = tx.now_ms();
    let Some(row) = tx.row(tx.key(args.get(1)))? else { return Ok(Reply::Int(-2)) };
    let Some(end_ms) = row.expire_ms else { return Ok(Reply::Int(-1)) };
    // Where nothing counts as expired, the end may be over.
    let shown_ms = if form.absolute { end_ms } else { end_ms.saturating_sub(now_ms) };
    let shown = match form.unit_ms {
        1 => shown_ms,
        unit_ms => shown_ms.saturating_add(unit_ms as u64 / 2) / unit_ms as u64,
    };
    Ok(Reply::Int(i64::try_from(shown).unwrap_or(i64::MAX)))
}

fn persist(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    match tx.row(key)? {
        Some(row) if row.expire_ms.is_some() => {
            tx.put(key, Row { expire_ms: None, ..row }, Some(true));
            tx.notify(Classes::GENERIC, "persist", key);
            Ok(Reply::Int(1))
        }
        _ => Ok(Reply::Int(0)),
    }
}

#[cfg(test)]
mod tests {
    use crate::command::tests::Server;
    use haypile_storage::store::tx::testing::scope;

    #[test]
    fn conditions_look_at_the_present_end() {
        let mut server = Server::default();
        server.ok("SET k v");
        for (command, done) in [
            ("PEXPIRE k 5000 XX", 0),
            ("PEXPIRE k 5000 GT", 0),
            ("PEXPIRE k 5000 LT", 1),
            ("PEXPIRE k 4000 NX", 0),
            ("PEXPIRE k 4000 GT", 0),
            ("PEXPIRE k 5000 GT", 0),
            ("PEXPIRE k 6000 GT XX", 1),
            ("PEXPIRE k 6000 LT", 0),
            ("EXPIRE nokey 1", 0),
        ] {
            server.int(command, done);
        }
        server.int("PTTL k", 6000);
        server.int("PEXPIRETIME k", scope().now_ms as i64 + 6000);
    }

    #[test]
    fn seconds_are_rounded_and_the_past_deletes() {
        let mut server = Server::default();
        server.ok("SET k v PX 1499");
        server.int("TTL k", 1);
        server.ok("SET k v PX 1500");
        server.int("TTL k", 2);
        server.int("PERSIST k", 1);
        server.int("PERSIST k", 0);
        server.int("TTL k", -1);
        server.int("EXPIREAT k 1 NX", 1);
        server.int("TTL k", -2);
        assert!(server.memory.rows.is_empty());
    }
}
