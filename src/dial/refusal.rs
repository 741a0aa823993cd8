//! Tells the kinds of error replies apart. Other code looks at most at their codes, such as BUSY.
//!
//! A reply has only a text, so `TEXTS` has those of Redis and of all releases of haypile. Servers must keep them.

use Refusal::*;
use Text::{Begins, Has, Is};

/// Why a server has refused a command, as far as any caller cares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It does not have all its data yet.
    Loading,
    /// It has not taken up its roles in its cluster yet.
    Starting,
    /// It runs a long script, or has too many clients.
    Busy,
    /// It wants a password, or another one.
    Login,
    /// The user lacks a right.
    Forbidden,
    UnknownCommand,
    UnknownSubcommand,
    /// An option of REPLCONF.
    UnknownOption,
    /// A request to the registry.
    UnknownRequest,
    Arity,
    Syntax,
    InvalidArgument,
    NotInTransaction,
    /// EXEC has run nothing, because a command could not be queued.
    Aborted,
    Moved,
    Ask,
    /// It does not serve the slot, and knows no node that does.
    NoSlot,
    /// It has the slot, but earlier commands on this link have to be retried first.
    AwaitsFence,
    NoDatabase,
    KeyExists,
    WrongType,
    /// It can never hold this key or value.
    BadValue,
    /// It closes the connection because of the size of a command.
    TooLong,
    /// It closes the connection because of any other violation of the protocol.
    Protocol,
    /// A reply, or the libraries of functions, would exceed a limit.
    OverLimit,
    /// A library of functions cannot be loaded.
    BadFunctions,
    /// Loading a library has taken too long.
    SlowFunctions,
    /// A script has run out of memory.
    ScriptMemory,
    DiskFull,
    /// The data has reached its bound.
    Oom,
    NoQuorum,
    /// It is in another cluster of the same name.
    OtherCluster,
    Other,
}

enum Text {
    Is(&'static str),
    Begins(&'static str),
    Has(&'static str),
}

/// The first that fits counts. `Has` comes last, since a reply may quote the arguments of its command.
const TEXTS: &[(Refusal, Text)] = &[
    (Moved, Begins("MOVED ")),
    (Ask, Begins("ASK ")),
    (AwaitsFence, Begins("ERR Partition not found: earlier commands on this link")),
    (NoSlot, Begins("ERR Partition not found")),
    (Loading, Begins("LOADING")),
    (Loading, Is("the primary follows another node and does not have everything yet")),
    (Busy, Begins("BUSY ")),
    (Busy, Begins("ERR max number of clients")),
    (Login, Begins("NOAUTH")),
    (Login, Begins("WRONGPASS")),
    (Login, Begins("ERR operation not permitted")),
    (Forbidden, Begins("NOPERM")),
    (UnknownCommand, Begins("ERR unknown command")),
    (UnknownSubcommand, Begins("ERR unknown subcommand")),
    (UnknownOption, Begins("ERR Unrecognized")),
    (Arity, Begins("ERR wrong number")),
    (Syntax, Begins("ERR syntax")),
    (InvalidArgument, Is("ERR Invalid Argument")),
    (NotInTransaction, Begins("ERR Command not allowed inside a transaction")),
    (Aborted, Begins("EXECABORT")),
    (NoDatabase, Begins(NO_DATABASE)),
    (NoDatabase, Begins("ERR SELECT is not allowed")),
    (KeyExists, Begins("BUSYKEY")),
    (WrongType, Begins("WRONGTYPE")),
    (BadValue, Begins("ERR Bad data format")),
    (BadValue, Begins("ERR DUMP payload")),
    (BadValue, Begins("ERR string exceeds")),
    (BadValue, Begins("ERR member name is longer")),
    (BadValue, Begins("ERR key name is longer")),
    (TooLong, Begins("ERR Protocol error: invalid bulk length")),
    (TooLong, Begins("ERR Protocol error: too big request")),
    (Protocol, Begins("ERR Protocol error")),
    // With the place in a script behind them, they do not say that nothing was written.
    (DiskFull, Is("ERR no space left on the disk: writes are refused until there is")),
    (Oom, Is("OOM command not allowed when used memory > 'maxmemory'.")),
    (SlowFunctions, Has("FUNCTION LOAD timeout")),
    (BadFunctions, Has("ERR Error compiling")),
    (BadFunctions, Has("ERR Error registering")),
    (BadFunctions, Has("ERR Engine")),
    (BadFunctions, Has("payload version or checksum")),
    (OverLimit, Has("longer than reply-max-bytes")),
    (OverLimit, Has("a cluster shares at most")),
    (ScriptMemory, Has("not enough memory")),
    (Starting, Has(STARTING)),
    (Starting, Has(NOT_JOINED)),
    (UnknownRequest, Has("unknown variant")),
    (NoQuorum, Has(NO_QUORUM)),
    // Earlier versions pass on the words of the Raft library.
    (NoQuorum, Has("not enough for a quorum")),
    (OtherCluster, Has(OTHER_CLUSTER)),
];

pub const NO_DATABASE: &str = "ERR DB index is out of range";
pub const STARTING: &str = "this node is starting";
pub const NOT_JOINED: &str = "it has not joined its cluster yet";
pub const NO_QUORUM: &str = "the registry has no quorum";
pub const OTHER_CLUSTER: &str = "it is in another cluster of this name";
/// What `migration_error` says after the address of a busy target.
pub const IS_MOVING: &str = " is moving other slots";

impl Refusal {
    /// `reply` is the text of an error reply, with nothing in front of it.
    pub fn of(reply: &str) -> Refusal {
        let fits = |text: &Text| match text {
            Is(text) => reply == *text,
            Begins(text) => reply.starts_with(text),
            Has(text) => reply.contains(text),
        };
        TEXTS.iter().find(|(_, text)| fits(text)).map_or(Other, |(refusal, _)| *refusal)
    }

    /// None if this encoded reply is no error.
    #[inline]
    pub fn of_encoded(reply: &[u8]) -> Option<Refusal> {
        Some(Refusal::of(&String::from_utf8_lossy(reply.strip_prefix(b"-")?.trim_ascii_end())))
    }

    /// Whether a message quotes a reply of this kind, for example behind the address of the server.
    pub fn is_in(self, message: &str) -> bool {
        let mut own = TEXTS.iter().filter(|(refusal, _)| *refusal == self);
        own.any(|(_, Is(text) | Begins(text) | Has(text))| message.contains(text))
    }

    /// Whether it ends by itself.
    pub fn is_transient(self) -> bool {
        matches!(self, Loading | Starting | Busy)
    }

    /// Whether the server knows the command, but not with these arguments, as one of an earlier release may.
    pub fn is_of_arguments(self) -> bool {
        matches!(self, Arity | Syntax)
    }

    /// Whether the command has not run, because the node does not serve its slot.
    pub fn is_not_served(self) -> bool {
        matches!(self, Moved | NoSlot | AwaitsFence)
    }
}

/// The address of the target, if this `migration_error` says that it is busy.
pub fn busy_target(error: &str) -> Option<&str> {
    error.strip_suffix(IS_MOVING)
}

/// The address in a MOVED or ASK error.
pub fn redirection(reply: &str) -> Option<&str> {
    matches!(Refusal::of(reply), Moved | Ask).then(|| reply.trim_end().splitn(3, ' ').nth(2))?
}

/// Whether a message quotes a reply that says that the server lacks a command. Managed services have words of their own
/// for that.
pub fn lacks_command(message: &str) -> bool {
    const WORDS: [&str; 5] = ["unknown command", "not allowed", "not supported", "unsupported", "disabled"];
    let text = message.split_once("ERR ").map(|(_, text)| text.to_ascii_lowercase());
    text.is_some_and(|text| WORDS.iter().any(|words| text.contains(words)))
}

/// Whether a script has run to its end and returned this error, as it did on a Redis that replicates scripts verbatim.
/// An error that was raised names its place in the script. If in doubt, an error is the server's.
pub fn is_returned_by_script(reply: &str) -> bool {
    const OWN_CODES: [&str; 14] = [
        "BUSY",
        "CLUSTERDOWN",
        "CROSSSLOT",
        "ERR",
        "EXECABORT",
        "IOERR",
        "LOADING",
        "MISCONF",
        "NOPERM",
        "NOREPLICAS",
        "NOSCRIPT",
        "OOM",
        "READONLY",
        "WRONGTYPE",
    ];
    let (code, text) = reply.split_once(' ').unwrap_or((reply, ""));
    // `redis.error_reply` puts ERR in front of a single word.
    let is_word = code == "ERR" && !text.contains(' ');
    (is_word || !OWN_CODES.contains(&code)) && !reply.contains(" script: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_hides_another() {
        for (refusal, Is(text) | Begins(text) | Has(text)) in TEXTS {
            assert_eq!(Refusal::of(text), *refusal, "{text}");
            assert!(refusal.is_in(&format!("10.0.0.1:6379: {text}")), "{text}");
        }
    }

    #[test]
    fn what_a_reply_quotes_is_not_its_kind() {
        assert_eq!(Refusal::of("ERR unknown command 'this node is starting'"), UnknownCommand);
        assert_eq!(Refusal::of("ERR user_script:1: MOVED 1 h:1"), Other);
        assert_eq!(Refusal::of_encoded(b"$7\r\nLOADING\r\n"), None);
        assert_eq!(Refusal::of_encoded(b"-ERR Invalid Argument\r\n"), Some(InvalidArgument));
    }

    #[test]
    fn only_a_redirection_names_an_address() {
        assert_eq!([redirection("MOVED 7 h:1\r\n"), redirection("ASK 7 :2")], [Some("h:1"), Some(":2")]);
        assert_eq!([redirection("MOVED 7"), redirection("ERR at h:1")], [None, None]);
    }
}
