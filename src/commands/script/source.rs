//! A script as a client sends it: its name, and the flags in its first line.

use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::parse;
use sha1::{Digest, Sha1};

/// The hash of a script's text, by which clients call it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Sha([u8; 20]);

impl Sha {
    pub fn of(text: &[u8]) -> Sha {
        Sha(Sha1::digest(text).into())
    }

    /// From 40 hexadecimal digits in any case.
    pub fn parse(text: &[u8]) -> Option<Sha> {
        let digit = |byte: u8| match byte {
            b'0'..=b'9' => Some(byte - b'0'),
            b'a'..=b'f' | b'A'..=b'F' => Some((byte | 32) - b'a' + 10),
            _ => None,
        };
        let mut sha = [0; 20];
        if text.len() != 40 {
            return None;
        }
        for (byte, &[high, low]) in sha.iter_mut().zip(text.as_chunks().0) {
            *byte = digit(high)? << 4 | digit(low)?;
        }
        Some(Sha(sha))
    }
}

impl std::fmt::Display for Sha {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let digit = |bits: u8| b"0123456789abcdef"[usize::from(bits)];
        let mut digits = [0; 40];
        for (two, byte) in digits.as_chunks_mut().0.iter_mut().zip(self.0) {
            *two = [digit(byte >> 4), digit(byte & 15)];
        }
        f.write_str(std::str::from_utf8(&digits).expect("they are ASCII"))
    }
}

/// What a script or function declares about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(u8);

impl Flags {
    pub const NO_WRITES: Flags = Flags(1);
    pub const ALLOW_OOM: Flags = Flags(2);
    pub const ALLOW_STALE: Flags = Flags(4);
    pub const NO_CLUSTER: Flags = Flags(8);
    pub const ALLOW_CROSS_SLOT_KEYS: Flags = Flags(16);
    /// A script without a first line for flags. It may do whatever the commands that it calls may.
    pub const UNDECLARED: Flags = Flags(32);

    /// In Redis's order.
    const NAMES: [(Flags, &str); 5] = [
        (Flags::NO_WRITES, "no-writes"),
        (Flags::ALLOW_OOM, "allow-oom"),
        (Flags::ALLOW_STALE, "allow-stale"),
        (Flags::NO_CLUSTER, "no-cluster"),
        (Flags::ALLOW_CROSS_SLOT_KEYS, "allow-cross-slot-keys"),
    ];

    pub fn named(name: &[u8]) -> Option<Flags> {
        Flags::NAMES.iter().find(|(_, own)| own.as_bytes() == name).map(|(flag, _)| *flag)
    }

    /// Those in the first line of a script, if it has a valid one.
    pub fn of(text: &[u8]) -> Option<Flags> {
        text.starts_with(b"#!").then(|| first_line(text).ok()).flatten().map(|(flags, _)| flags)
    }

    /// The names of all flags.
    pub fn all() -> impl Iterator<Item = &'static str> {
        Flags::NAMES.into_iter().map(|(_, name)| name)
    }

    pub fn has(self, other: Flags) -> bool {
        self.0 & other.0 != 0
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Flags::NAMES.into_iter().filter(move |(flag, _)| self.has(*flag)).map(|(_, name)| name)
    }
}

impl std::ops::BitOrAssign for Flags {
    fn bitor_assign(&mut self, other: Flags) {
        self.0 |= other.0;
    }
}

/// A script for EVAL.
#[derive(Clone, Debug)]
pub struct Script {
    pub sha: Sha,
    /// The hash in hexadecimal digits.
    pub name: String,
    pub flags: Flags,
    /// The whole text, with the first line for flags.
    pub text: Bytes,
    /// Where the text for Lua begins: after that line, but with its end, so that Lua counts lines as the client does.
    pub(super) lua_from: usize,
}

impl Script {
    /// # Errors
    /// The first line begins with `#!`, but has flags that Redis does not know. Lua's own errors come from
    /// `Engine::check`, or when the script runs.
    pub fn new(text: Bytes) -> Result<Script, ClientError> {
        let (flags, lua_from) = match text.starts_with(b"#!") {
            true => first_line(&text)?,
            false => (Flags::UNDECLARED, 0),
        };
        let sha = Sha::of(&text);
        Ok(Script { sha, name: sha.to_string(), flags, text, lua_from })
    }
}

fn first_line(text: &[u8]) -> Result<(Flags, usize), ClientError> {
    let error =
        |what: &str, word: &[u8]| ClientError::new(format!("ERR {what}{}", String::from_utf8_lossy(word)));
    let end = memchr::memchr(b'\n', text).ok_or_else(|| error("Invalid script shebang", b""))?;
    let words = words(&text[..end]).ok_or_else(|| error("Invalid engine in script shebang", b""))?;
    let mut words = words.iter().map(|word| &word[..]);
    let engine = words.next().unwrap_or_default();
    if engine != b"#!lua" {
        return Err(error("Unexpected engine in script shebang: ", engine));
    }
    let mut flags = Flags::default();
    for word in words {
        let names =
            word.strip_prefix(b"flags=").ok_or_else(|| error("Unknown lua shebang option: ", word))?;
        for name in names.split(|byte| *byte == b',').filter(|_| !names.is_empty()) {
            flags |= Flags::named(name).ok_or_else(|| error("Unexpected flag in script shebang: ", name))?;
        }
    }
    Ok((flags, end))
}

/// The words of a first line, which may be quoted as in an inline command. `None`: a quote is not closed.
pub(super) fn words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut text, mut spans) = (Vec::new(), Vec::new());
    parse::split_line(line, &mut text, &mut spans).ok()?;
    Some(Args::new(&text, &spans).iter(0).map(<[u8]>::to_vec).collect())
}
