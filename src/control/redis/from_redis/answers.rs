//! Follows this server's replies to the commands of a Redis primary: how far its stream is applied, and whether it can go
//! on.

use super::sink::Sent;
use dial::refusal::{Refusal, is_returned_by_script};
use haypile_base::invariant;
use haypile_replication::from_redis::commands::StreamPosition;
use haypile_replication::from_redis::rdb::{ValuePart, readable};
use haypile_replication::from_redis::{SharedStatus, update};

/// Why a command of the stream was not applied. `Answers::applied` and `Answers::behind` stay before it.
#[derive(Clone, Debug)]
pub enum NotApplied {
    DiskFull,
    /// Names the command and the error.
    Refused(String),
}

pub struct Answers<'f> {
    pub status: &'f SharedStatus,
    /// Position up to which the stream is applied. None before it has begun.
    pub applied: Option<StreamPosition>,
    /// Commands of a transaction that were applied after `applied`.
    pub behind: u32,
    /// Something was refused on which all later commands depend, so everything must be copied.
    pub refused: Option<String>,
    pub not_applied: Option<NotApplied>,
    /// A part of that command, or a later one, was applied nevertheless, so the stream cannot be resumed.
    pub overtaken: bool,
    /// The name and the error of a command that could not be queued in the current transaction.
    not_queued: Option<(String, String)>,
    /// A command of the stream has been applied on this connection.
    pub has_applied_any: bool,
    /// Not shown in the status yet.
    keys: u64,
    commands: u64,
}

impl<'f> Answers<'f> {
    pub fn new(status: &'f SharedStatus) -> Answers<'f> {
        Answers {
            status,
            applied: None,
            behind: 0,
            refused: None,
            not_applied: None,
            overtaken: false,
            not_queued: None,
            has_applied_any: false,
            keys: 0,
            commands: 0,
        }
    }

    pub fn hear(&mut self, sent: Sent, reply: Result<(), String>) {
        let is_script = matches!(&sent, Sent::Command { name, .. } if is_script(name));
        match (
            sent,
            reply.or_else(
                |error| if is_script && is_returned_by_script(&error) { Ok(()) } else { Err(error) },
            ),
        ) {
            (Sent::Must(_) | Sent::Library | Sent::Queued { .. }, Ok(())) => {}
            (Sent::Key { share, .. }, Ok(())) => self.keys += u64::from(share != ValuePart::More),
            (Sent::Must(words), Err(error)) => self.refuse(format!("{words} was refused: {error}")),
            (Sent::Key { db, name, .. }, Err(error)) => {
                self.refuse(format!("key \"{}\" of database {db} was refused: {error}", readable(&name)));
            }
            (Sent::Library, Err(error)) => {
                self.refuse(format!("a library of functions was refused: {error}"))
            }
            (Sent::Queued { name }, Err(error)) => drop(self.not_queued.get_or_insert((name, error))),
            (Sent::Command { .. }, Ok(())) if self.not_applied.is_some() => self.overtaken = true,
            (Sent::Command { end, .. }, Ok(())) => {
                (self.commands, self.has_applied_any) = (self.commands + 1, true);
                self.behind = if end.is_some() { 0 } else { self.behind + 1 };
                invariant!(
                    end.zip(self.applied).is_none_or(|(end, applied)| applied.offset < end.offset),
                    "{end:?} did not count as applied before its reply"
                );
                self.applied = end.or(self.applied);
            }
            (Sent::Command { name, .. }, Err(error)) => self.fail(name, error),
        }
    }

    fn fail(&mut self, name: String, error: String) {
        // An error within a transaction or script leaves its other writes in place.
        let is_program = ["exec", "eval", "evalsha", "fcall"].iter().any(|of| name.eq_ignore_ascii_case(of));
        let not_queued = self.not_queued.take();
        self.overtaken |= is_program && not_queued.is_none() && Refusal::of(&error) != Refusal::DiskFull;
        let (name, error) = not_queued.unwrap_or((name, error));
        self.not_applied.get_or_insert_with(|| match Refusal::of(&error) {
            Refusal::DiskFull => NotApplied::DiskFull,
            _ => NotApplied::Refused(format!("{} was refused: {error}", name.to_ascii_uppercase())),
        });
    }

    /// Only the first refusal is reported: the others usually follow from it.
    fn refuse(&mut self, why: String) {
        self.refused.get_or_insert(why);
    }

    /// The stream stops at a write, which counts as missing until it is applied.
    pub fn note_stopped(&self) {
        update(self.status, |status| {
            status.stream_errors += u64::from(!std::mem::replace(&mut status.is_stopped, true));
        });
    }

    pub fn show(&mut self) {
        let (keys, commands) = (std::mem::take(&mut self.keys), std::mem::take(&mut self.commands));
        let applied = self.applied;
        update(self.status, |status| {
            if commands > 0 {
                status.stream_errors -= u64::from(std::mem::take(&mut status.is_stopped));
            }
            status.keys += keys;
            status.commands += commands;
            status.offset = applied.map_or(status.offset, |position| position.offset);
        });
    }
}

fn is_script(name: &str) -> bool {
    name.eq_ignore_ascii_case("eval") || name.eq_ignore_ascii_case("evalsha")
}
