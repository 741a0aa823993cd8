//! The EXECs of a core that take several steps, and how far each has got. `conn/run/exec.rs` runs them.

use crate::conn::client::pending::{LogWait, ReplyTicket};
use crate::request::FrontCommand;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_commands::program::OwnArgs;
use haypile_engine::shard::call::OwnedCall;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;

/// A command about the connection or the server that runs after the block, and its position in the queue.
pub(crate) struct TrailingCommand {
    pub command: &'static FrontCommand,
    pub args: OwnArgs,
    pub at: usize,
}

/// The step whose reply an EXEC waits for.
pub(crate) enum AwaitedStep {
    Nothing,
    /// The positions of the block's commands in the queue.
    Block(Vec<usize>),
    Server(usize),
    /// As `Server`, for a command that another node runs as a transaction of its own.
    Forwarded(usize),
}

/// An EXEC that takes several steps.
pub(crate) struct Exec {
    pub ticket: ReplyTicket,
    /// The table that was selected before.
    pub main: TableId,
    pub trailing: VecDeque<TrailingCommand>,
    pub awaited: AwaitedStep,
    /// By position in the queue.
    pub replies: Vec<Reply>,
    /// What the reply of the block waits for.
    pub log_wait: Option<LogWait>,
    /// The block, if it was forwarded. It runs here if its scripts reach for keys of other nodes.
    pub forwarded: Option<OwnedCall>,
}

/// The EXECs of a core's connections that take several steps, by connection id.
#[derive(Default)]
pub struct Execs(FxHashMap<u64, Exec>);

impl Execs {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the command that runs for this connection is part of an EXEC. Such a command must not block.
    pub fn any_of(&self, conn: u64) -> bool {
        self.0.contains_key(&conn)
    }

    /// Names of the commands that the EXEC of this connection has not begun yet.
    pub(crate) fn trailing(&self, conn: u64) -> impl Iterator<Item = &'static str> {
        self.0.get(&conn).into_iter().flat_map(|exec| &exec.trailing).map(|step| step.command.spec.name)
    }

    /// The block whose reply from another node `ticket` waits for.
    pub(crate) fn forwarded_block(&self, ticket: ReplyTicket) -> Option<&OwnedCall> {
        let exec = self.0.get(&ticket.conn())?;
        let awaits = exec.ticket.seq() == ticket.seq() && matches!(exec.awaited, AwaitedStep::Block(_));
        exec.forwarded.as_ref().filter(|_| awaits)
    }

    pub(crate) fn begin(&mut self, exec: Exec) {
        self.0.insert(exec.ticket.conn(), exec);
    }

    pub(crate) fn of(&mut self, conn: u64) -> Option<&mut Exec> {
        self.0.get_mut(&conn)
    }

    /// Drops the EXEC of a connection, whose step will never be answered.
    pub(crate) fn forget(&mut self, conn: u64) {
        self.0.remove(&conn);
    }

    pub(crate) fn end(&mut self, conn: u64) -> Exec {
        self.0.remove(&conn).expect("it is under way")
    }
}
