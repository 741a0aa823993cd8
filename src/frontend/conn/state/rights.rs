//! Keeps the rights of connections in line with those of their ACL users.

use crate::conn::client::connection::{ConnIndex, Connection, Connections};
use crate::conn::pubsub::messages::PubSub;
use crate::request::acl_log;
use crate::request::session::Session;
use dial::refusal::Refusal;
use haypile_base::clock::Clock;
use haypile_base::error::ClientError;
use haypile_base::resp::args::{Args, Span};
use haypile_commands::acl::{User, Users, users};
use std::sync::Arc;

/// The users have changed. `by`: the client that has changed them, which still gets its reply. Returns the connections
/// that have other rights than before.
pub fn take_users(connections: &mut Connections, pubsub: &PubSub, by: u64) -> Vec<ConnIndex> {
    let (users, all) = (users::now(), connections.select(|_| true));
    all.into_iter().filter(|index| align(connections, pubsub, *index, &users, by)).collect()
}

/// Gives a connection the rights that its user has now. Closes it if the user is gone, or may no longer
/// receive what the connection listens to. Returns whether its rights have changed.
pub fn align(
    connections: &mut Connections,
    pubsub: &PubSub,
    index: ConnIndex,
    users: &Users,
    by: u64,
) -> bool {
    let connection = &mut connections[index];
    let before = connection.session.user.clone();
    if before.is_itself() {
        return false;
    }
    match users.named(&before.name).filter(|now| now.is(&before)) {
        Some(now) if Arc::ptr_eq(now, &before) => return false,
        Some(now) => {
            connection.session.user = now.clone();
            if !hears_too_much(connection, pubsub, now, &before) {
                return true;
            }
        }
        None => (connection.session.user, connection.session.authenticated) = (User::nobody(), false),
    }
    match connection.session.id == by {
        true => connection.closing = true,
        false => connections.close_now(index),
    }
    true
}

fn hears_too_much(connection: &Connection, pubsub: &PubSub, now: &User, before: &User) -> bool {
    const MONITOR: &[u8] = b"monitor";
    let Connection { id, session, .. } = connection;
    let monitor = [Span { start: 0, len: MONITOR.len() as u32 }];
    let monitors = session.monitoring && now.check(&Args::new(MONITOR, &monitor)).is_err();
    let listens = session.subscriptions.any() && !now.keeps_channels_of(before);
    monitors || listens && pubsub.hears_forbidden(*id, now)
}

/// Notes a command that was refused, if that was because of its user.
pub fn note_refused(session: &Session, args: &Args<'_>, error: &ClientError, clock: &Clock) {
    if Refusal::of(&error.0) == Refusal::Forbidden
        && let Err(why) = session.user.check_in(session.table, args)
    {
        acl_log::note_command(session, acl_log::context(session), &why, args, clock);
    }
}

/// Checks a queued command again: its user may have lost rights since.
pub fn check_queued(session: &Session, args: &Args<'_>, clock: &Clock) -> Result<(), ClientError> {
    session.user.check_in(session.table, args).map_err(|why| {
        acl_log::note_command(session, "multi", &why, args, clock);
        why.error_in_exec()
    })
}
