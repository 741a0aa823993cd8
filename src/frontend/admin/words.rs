//! What the commands share to read arguments, and to make replies and errors of them.

use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;

/// None if the argument is no integer, or does not fit the type.
pub fn integer<T: TryFrom<i64>>(arg: &[u8]) -> Option<T> {
    parse_i64(arg)?.try_into().ok()
}

pub fn tcp_port(arg: &[u8]) -> Option<u16> {
    integer(arg).filter(|port| *port > 0)
}

/// Redis's error for more arguments than a subcommand takes.
pub fn too_many(args: &Args<'_>) -> ClientError {
    let (command, given) = (quoted(args.get(0)).to_ascii_uppercase(), quoted(args.get(1)));
    ClientError::new(format!(
        "ERR unknown subcommand or wrong number of arguments for '{given}'. Try {command} HELP."
    ))
}

/// A map whose keys are names.
pub fn fields<'n>(all: impl IntoIterator<Item = (&'n str, Reply)>) -> Reply {
    Reply::Map(all.into_iter().map(|(name, value)| (Reply::text(name), value)).collect())
}
