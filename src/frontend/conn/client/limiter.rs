//! Decides on one core which commands `client_limits` slows or refuses. `haypile_base::meter` does the sums.
//! A command that has to wait stays in its connection's input.

use super::connection::{Connection, Connections};
use crate::request::Run;
use crate::request::session::{Limited, Session};
use crate::request::transaction::Transaction;
use haypile_base::config::Config;
use haypile_base::config::client_limits::Tenant;
use haypile_base::error::ClientError;
use haypile_base::limits::clients::RECHECK_MS;
use haypile_base::meter::{self, Account, Meter};
use haypile_base::resp::args::Args;
use haypile_base::slot::TableId;
use haypile_commands::command::flag;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::sync::Arc;

const SENTINELS_CHANNEL: &[u8] = b"__sentinel__:hello";

/// Only commands on data count. So nodes can always reach each other, and an administrator can log in and lift a limit.
fn counts(run: Run, args: &Args<'_>) -> bool {
    let spec = run.spec();
    // Other nodes send these as ordinary clients. A sentinel's PING would wait behind its greeting, and it would fail over.
    let is_of_node = match spec.name {
        "slotsrestore" | "slotsrestore-async" => true,
        "publish" => args.len() == 3 && args.get(1) == SENTINELS_CHANNEL,
        "subscribe" => args.len() == 2 && args.get(1) == SENTINELS_CHANNEL,
        _ => false,
    };
    let is_on_data = matches!(run, Run::Keys(_))
        || spec.has(flag::WRITE | flag::READONLY | flag::RUNS_SCRIPT | flag::PUBSUB);
    is_on_data && !is_of_node && !spec.has(flag::ADMIN) && !spec.name.ends_with("unsubscribe")
}

pub(crate) enum Decision {
    Run,
    Wait,
    /// The error is in the session, in `Limited::refusal`.
    Refuse,
}

#[derive(Default)]
pub(crate) struct Limiter {
    /// There is any limit.
    pub is_on: bool,
    tables: FxHashMap<TableId, Arc<Meter>>,
    users: FxHashMap<Vec<u8>, Arc<Meter>>,
    /// The ids of the connections that wait, by their `due_ms`.
    waiting: BTreeSet<(u64, u64)>,
}

impl Limiter {
    /// The caller must hold the lock of the newest configuration, because all cores share the meters.
    pub fn configure(&mut self, config: &Config) {
        meter::configure(&config.client_limits);
        *self = Limiter { waiting: std::mem::take(&mut self.waiting), ..Limiter::default() };
        for meter in meter::all() {
            self.is_on = true;
            match meter.tenant.clone() {
                Tenant::Table(table) => self.tables.insert(table, meter),
                Tenant::User(name) => self.users.insert(name.into(), meter),
            };
        }
    }

    /// As `configure`, while there are connections.
    pub fn reconfigure(&mut self, config: &Config, connections: &mut Connections) {
        let was_on = self.is_on;
        self.configure(config);
        if was_on && !self.is_on {
            for index in connections.select(|_| true) {
                connections[index].session.limited = None;
            }
        }
    }

    fn meters(&self, session: &Session) -> [Option<&Arc<Meter>>; 2] {
        // A forwarded command was charged at the node of its client.
        match session.is_forwarded || session.is_own || session.is_primary {
            true => [None, None],
            false => [self.tables.get(&session.table), self.users.get(&session.user.name[..])],
        }
    }

    /// Whether the connection is under a limit, or was at its last command.
    #[cold]
    pub fn concerns(&self, session: &Session) -> bool {
        session.limited.is_some() || self.meters(session).iter().any(Option::is_some)
    }

    /// Decides whether a command runs, waits or is refused. A waiting command comes here again, but is charged once.
    #[cold]
    pub fn decide(&mut self, of: &mut Connection, run: Run, args: &Args<'_>, monotonic_ms: u64) -> Decision {
        if !counts(run, args) {
            return Decision::Run;
        }
        let (conn, session) = (of.id, &mut of.session);
        if let Some(limited) = &session.limited {
            self.waiting.remove(&(limited.due_ms, conn));
        }
        let meters = self.meters(session);
        if meters.iter().all(Option::is_none) {
            session.limited = None;
            return Decision::Run;
        }
        let limited = session.limited.get_or_insert_default();
        if limited.refusal.is_none() {
            limited.refusal = charge(limited, meters, (session.commands, args), &session.transaction).err();
        }
        if limited.refusal.is_some() {
            return Decision::Refuse;
        }
        let wait_ms = limited.accounts.iter_mut().flatten().map(Account::wait_ms).max().unwrap_or(0);
        if wait_ms == 0 {
            limited.awaits_reply = true;
            return Decision::Run;
        }
        limited.due_ms = monotonic_ms + wait_ms.min(RECHECK_MS);
        self.waiting.insert((limited.due_ms, conn));
        // A client that waits for its limit must not count as idle.
        session.last_command_ms = monotonic_ms;
        Decision::Wait
    }

    /// Whether a command of this connection waits for its limit.
    pub fn holds(&self, conn: u64, session: &Session) -> bool {
        session.limited.as_ref().is_some_and(|limited| self.waiting.contains(&(limited.due_ms, conn)))
    }

    pub fn retry_at(&mut self, due_ms: u64, conn: u64) {
        self.waiting.insert((due_ms, conn));
    }

    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn retry_due(&mut self, monotonic_ms: u64, connections: &mut Connections) {
        while let Some((_, conn)) =
            self.waiting.first().copied().filter(|(due_ms, _)| *due_ms <= monotonic_ms)
        {
            self.waiting.pop_first();
            connections.retry(conn);
        }
    }
}

/// Charges the bytes of replies to the connection's limits. Refusals, replies to commands that do not count, and the
/// output of subscribers and MONITOR are free: delaying commands would not slow them, so the debt could grow for ever.
#[cold]
pub(crate) fn charge_replies(Connection { session, pending, .. }: &mut Connection, bytes: usize) {
    let Some(limited) = session.limited.as_mut().filter(|limited| limited.awaits_reply) else { return };
    limited.awaits_reply =
        !pending.is_empty() || !pending.out.is_empty() || session.transaction.is_admitted();
    if !session.monitoring && !session.subscriptions.any() {
        limited.accounts.iter().flatten().for_each(|account| account.charge_replies(bytes as u64));
    }
}

/// Counts the connection at these meters, and charges the command with this number once. An error is the `refusal`.
fn charge(
    limited: &mut Limited,
    meters: [Option<&Arc<Meter>>; 2],
    (number, args): (u64, &Args<'_>),
    transaction: &Transaction,
) -> Result<(), (ClientError, bool)> {
    for (account, meter) in limited.accounts.iter_mut().zip(meters) {
        account.take_if(|account| meter.is_none_or(|meter| !Arc::ptr_eq(&account.meter, meter)));
        if let Some(meter) = meter.filter(|_| account.is_none()) {
            let full = || {
                (ClientError::new(format!("ERR max number of clients reached for {}", meter.tenant)), true)
            };
            *account = Some(meter.connect().ok_or_else(full)?);
        }
    }
    if limited.charged == Some(number) {
        return Ok(());
    }
    // Once a transaction is admitted, its further commands wait instead of being refused. Otherwise a transaction that
    // is larger than a second's allowance could never run.
    if !transaction.is_admitted()
        && let Some(account) = limited.accounts.iter().flatten().find(|account| account.refuses())
    {
        return Err((
            ClientError::new(format!("ERR rate limit exceeded for {}", account.meter.tenant)),
            false,
        ));
    }
    let bytes = args.iter(0).map(|word| word.len() as u64).sum();
    limited.accounts.iter_mut().flatten().for_each(|account| account.charge_command(bytes));
    limited.charged = Some(number);
    Ok(())
}
