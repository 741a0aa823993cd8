//! Records refused commands and logins for ACL LOG.

use super::Ctx;
use super::client_line::{Extras, client_line};
use super::session::Session;
use bytes::Bytes;
use haypile_base::clock::Clock;
use haypile_base::resp::args::Args;
use haypile_commands::acl::Refused;
use haypile_commands::acl::log::{self, Event, Reason};

/// A client has named a user that does not exist, is disabled or has another password.
pub fn note_login(ctx: &Ctx<'_>, user: &[u8], command: &[u8]) {
    log::note(Event {
        reason: Reason::Login,
        context: context(ctx.session),
        object: Bytes::copy_from_slice(command),
        user: Bytes::copy_from_slice(user),
        client: client_in(
            ctx.session,
            &String::from_utf8_lossy(command).to_lowercase(),
            ctx.node.monotonic_ms,
        ),
        at_ms: ctx.now_ms,
    });
}

/// A user may not run a command, or not with these arguments.
pub fn note_command(
    session: &Session,
    context: &'static str,
    refused: &Refused,
    args: &Args<'_>,
    clock: &Clock,
) {
    // EXEC has taken the queue by the time it checks the commands again.
    let is_exec = context == "multi" && session.transaction.queue.is_none();
    log::note(Event {
        reason: refused.denied.into(),
        context,
        object: refused.object(args),
        user: session.user.name.clone(),
        client: client_in(session, if is_exec { "exec" } else { refused.command }, clock.monotonic_ms()),
        at_ms: clock.now_ms(),
    });
}

/// As `note_command`, for the command that an alias stands for.
pub fn note_meant(ctx: &Ctx<'_>, refused: &Refused, args: &Args<'_>) {
    log::note(Event {
        reason: refused.denied.into(),
        context: context(ctx.session),
        object: refused.object(args),
        user: ctx.session.user.name.clone(),
        client: client_in(ctx.session, refused.command, ctx.node.monotonic_ms),
        at_ms: ctx.now_ms,
    });
}

/// Where a client's next command runs, in Redis's words.
pub fn context(session: &Session) -> &'static str {
    if session.transaction.queue.is_some() { "multi" } else { "toplevel" }
}

/// The client's line in CLIENT LIST. What only its core knows is missing.
pub fn client(session: &Session, monotonic_ms: u64) -> String {
    client_line(session, &Extras::default(), monotonic_ms).trim_end().to_owned()
}

/// As `client`, while this command runs: the session still has the one before it.
pub fn client_in(session: &Session, command: &str, monotonic_ms: u64) -> String {
    let (line, running) = (client(session, monotonic_ms), format!("cmd={command}"));
    let fields = line.split(' ').map(|field| if field.starts_with("cmd=") { &running } else { field });
    fields.collect::<Vec<_>>().join(" ")
}
