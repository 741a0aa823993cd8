//! Coordinates a distributed transaction on the core of its client: repeats attempts until one commits.

use super::attempt::{Attempt, Plan};
use super::commit::commit;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::forward::work::UNREACHABLE;
use crate::conn::scope::{now_ms, sleep, until, with_core};
use crate::conn::tasks::unless;
use crate::conn::transactions::messages::{Failure, Key, Mode, Refused, Work, too_large, too_slow};
use crate::request::session::Session;
use haypile_base::error::ClientError;
use haypile_base::keyevent::Note;
use haypile_base::limits;
use haypile_base::limits::distributed::{ATTEMPT_MS, BYTES_MAX, CONFLICTS_MAX};
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{ShardId, Slot, TableId, set};
use haypile_commands::command::execute::Executed;
use haypile_commands::command::{Group, flag};
use haypile_commands::program;
use haypile_engine::scheduler::keyspace_events;
use haypile_engine::scheduler::messages::{Message, OwnedCall, Tracking};
use haypile_engine::shard::encoded::size_bytes;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::tx::Effect;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Decides after each failure whether to try again, and pauses before that.
#[derive(Default)]
pub(super) struct Retries {
    count: u32,
    /// When the first failure came, by the monotonic clock.
    since_ms: Option<u64>,
}

impl Retries {
    pub async fn after(&mut self, ticket: ReplyTicket, failure: Failure) -> Result<(), ClientError> {
        let patience_ms = match failure {
            Failure::Error { error } => return Err(error),
            Failure::Paused => limits::FORWARD_PATIENCE.as_millis() as u64,
            Failure::Unavailable | Failure::Lost
                if with_core(|core| core.connections.has_waited_in_vain(ticket)) =>
            {
                0
            }
            Failure::Busy | Failure::Unavailable | Failure::Lost => limits::FORWARD_WAIT_MS,
        };
        if now_ms() >= *self.since_ms.get_or_insert_with(now_ms) + patience_ms {
            with_core(|core| core.connections.note_waited_in_vain(ticket));
            return Err(UNREACHABLE);
        }
        self.count += 1;
        sleep((1 << self.count.min(10)).min(2 * limits::FORWARD_PAUSE_MS)).await;
        Ok(())
    }
}

/// `uses_others` is set if a failed attempt has needed another node.
pub(crate) async fn coordinate(
    ticket: ReplyTicket,
    call: OwnedCall,
    uses_others: &mut bool,
) -> Result<Reply, ClientError> {
    let mut retries = Retries::default();
    let mut plan = loop {
        match Plan::new(call.clone()) {
            Ok(plan) => break plan,
            Err(failure) => retries.after(ticket, failure).await?,
        }
    };
    // A woken client goes before the clients that are blocked on its keys, or it would wait for itself.
    let is_woken = with_core(|core| core.waits.is_registered(ticket.conn()));
    let (mut mode, mut conflicts) = (if is_woken { Mode::Wait } else { Mode::Try }, 0);
    loop {
        if let Some(reply) = with_core(|core| reply_without_running(core, ticket, &plan.call)) {
            return Ok(reply);
        }
        let mut attempt = Attempt::new();
        let mut failure = match run(ticket, &mut attempt, &mut plan, mode).await {
            Ok(reply) => return Ok(reply),
            Err(failure) => failure,
        };
        let busy = std::mem::take(&mut attempt.busy);
        *uses_others |= attempt.nodes.keys().any(|peer| attempt.map.own() != Some(peer));
        drop(attempt);
        if failure == Failure::Busy && conflicts < 2 * CONFLICTS_MAX {
            (mode, conflicts) = (Mode::Wait, conflicts + 1);
            plan.is_whole |= conflicts > CONFLICTS_MAX;
            match until(now_ms() + ATTEMPT_MS, plan.let_others_pass(&busy)).await.ok_or_else(too_slow)? {
                Ok(()) => {
                    with_core(|core| core.owner.context.stats.distributed_retries += 1);
                    continue;
                }
                Err(other) => failure = other,
            }
        }
        retries.after(ticket, failure).await?;
        with_core(|core| core.owner.context.stats.distributed_retries += 1);
    }
}

/// The reply if the command must not run: an EXEC whose watched keys may have changed unnoticed, or a blocking command
/// whose client has disconnected, so that a popped item would be lost. Its first run is not dropped, as that of any command.
pub(crate) fn reply_without_running(core: &Core, ticket: ReplyTicket, call: &OwnedCall) -> Option<Reply> {
    let is_gone = core.connections.by_id(ticket.conn()).is_none_or(|index| core.connections[index].closing);
    match call.command.spec.group {
        Group::Transactions if program::block::has_watched_keys(&call.call().args) => (is_gone
            || core.cluster.watches.has_ended(ticket.conn(), &core.forwarding))
        .then_some(Reply::NilArray),
        _ => {
            let has_run = core.waits.is_registered(ticket.conn());
            let is_dropped = is_gone && (has_run || core.connections.by_id(ticket.conn()).is_none());
            (is_dropped && call.command.spec.has(flag::BLOCKING)).then_some(Reply::Silent)
        }
    }
}

async fn run(
    ticket: ReplyTicket,
    attempt: &mut Attempt,
    plan: &mut Plan,
    mode: Mode,
) -> Result<Reply, Failure> {
    let asker = attempt.asker.clone();
    let is_late = async {
        sleep(ATTEMPT_MS).await;
        if asker.get().is_some_and(|asker| asker.is_large()) {
            std::future::pending::<()>().await;
        }
    };
    let (done, source) = unless(is_late, attempt.run(plan, mode)).await.ok_or_else(too_slow)??;
    if let Some(reply) = with_core(|core| reply_without_running(core, ticket, &plan.call)) {
        return Ok(reply);
    }
    let Executed { reply, effects, tables, look_ups } = done;
    if tables.is_some() {
        return Err(ClientError::NOT_LOCAL.into());
    }
    let mut works = works_of(attempt, &plan.call, effects);
    let reply = give_events_to_primaries(attempt, reply.expect("the handler has run to its end"), &mut works);
    let bytes = |work: &Work| {
        let events = work.events.iter().map(|event| event.channel.len() + event.payload.len());
        work.effects.iter().map(size_bytes).chain(events).sum::<usize>()
    };
    if works.values().map(bytes).sum::<usize>() > BYTES_MAX {
        return Err(too_large().into());
    }
    let slots = works.values().flat_map(|work| &work.effects).map(|effect| (effect.table, effect.slot));
    let written: BTreeSet<(TableId, Slot)> = slots.collect();
    // Its keys would stay latched while it waits for copies that cannot come.
    let full = with_core(|core| core.node.with_full_replicas.clone());
    if written.len() > 1
        && full.is_some_and(|full| written.iter().any(|(table, slot)| set::holds(&full, *table, *slot)))
    {
        return Err(Failure::Unavailable);
    }
    commit(attempt, works).await?;
    Ok(with_core(|core| {
        if let Some(index) = core.connections.by_id(ticket.conn()) {
            let (session, keys) = (&mut core.connections[index].session, source.into_keys());
            if let Some(stale) = note_for_client(session, ticket, attempt, written, keys) {
                core.post.send(core.node.core, Message::Tracking(stale));
            }
        }
        core.owner.context.stats.note_look_ups(look_ups);
        core.owner.context.note_events(ShardId(0), reply, Lsn::ZERO)
    }))
}

fn works_of(attempt: &Attempt, call: &OwnedCall, effects: Vec<Effect>) -> BTreeMap<Arc<Peer>, Work> {
    let new = || {
        let work = Work::of(call);
        let refused = if attempt.only_removes { Refused::Never } else { work.refused };
        Work { origin: attempt.origin.unwrap_or(work.origin), refused, ..work }
    };
    let mut works: BTreeMap<Arc<Peer>, Work> = BTreeMap::new();
    for effect in effects {
        works.entry(attempt.map.node_of(effect.table, effect.slot)).or_insert_with(new).effects.push(effect);
    }
    works
}

/// Moves the keyspace events from the reply to the work of their keys' nodes.
fn give_events_to_primaries(attempt: &Attempt, reply: Reply, works: &mut BTreeMap<Arc<Peer>, Work>) -> Reply {
    let Reply::Noted(noted) = reply else { return reply };
    let (reply, mut notes) = *noted;
    let (classes, usual) = with_core(|core| (core.owner.context.setting.notify, core.node.hash));
    notes.retain(|note| {
        let Note::Event(event) = note else { return true };
        let slot = attempt.map.hash_of(event.table, usual).slot_of(&event.key);
        let work = works.get_mut(&attempt.map.node_of(event.table, slot));
        work.map(|work| work.events.extend(keyspace_events::messages(event, classes))).is_none()
    });
    reply.noting(notes)
}

/// Notes what the client has written, for WAIT. If it caches values, returns the invalidation of these keys: their
/// primaries do not know that it has read them.
fn note_for_client(
    session: &mut Session,
    ticket: ReplyTicket,
    attempt: &Attempt,
    written: BTreeSet<(TableId, Slot)>,
    keys: impl Iterator<Item = Key>,
) -> Option<Tracking> {
    for (table, slot) in written {
        let peer = attempt.map.node_of(table, slot);
        if attempt.map.own() == Some(&peer) {
            session.written.note(table, slot);
        } else {
            session.written.elsewhere = true;
            session.written.forwarded.at(&peer, table).note(slot);
        }
    }
    let caches =
        session.tracking.as_ref().is_some_and(|of| of.prefixes.is_none() && of.tracks_command(ticket.seq()));
    caches.then(|| Tracking::Changed { conn: ticket.conn(), names: keys.map(|(_, name)| name).collect() })
}
