//! A command with very many arguments or bytes, between its parsing and its start.

use bytes::Bytes;
use haypile_base::resp::args::Span;
use haypile_base::resp::parse::Parser;
use haypile_commands::command::KeyCommand;

/// A large command that may start. It takes over the received bytes instead of copying them.
pub(crate) struct LargeCommand {
    pub command: &'static KeyCommand,
    pub spans: Vec<Span>,
    /// The arguments' text, if the parser had to rewrite it (inline commands).
    pub scratch: Option<Bytes>,
    /// Length of the command, bytes. It starts where the used bytes end.
    pub length: usize,
}

impl LargeCommand {
    pub fn take(command: &'static KeyCommand, parser: &mut Parser, length: usize) -> LargeCommand {
        let scratch = parser.scratch().map(Bytes::copy_from_slice);
        LargeCommand { command, spans: parser.take_spans(), scratch, length }
    }
}
