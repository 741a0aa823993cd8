//! For tests: arguments made of a line of text, and replies as text.

use super::args::{Args, Span};
use super::reply::Reply;

/// A command line, split at spaces.
pub struct Words {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl Words {
    pub fn new(line: &str) -> Words {
        Words::of(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    pub fn of(words: &[&[u8]]) -> Words {
        let mut bytes = Vec::new();
        let mut spans = Vec::new();
        for word in words {
            spans.push(Span { start: bytes.len() as u32, len: word.len() as u32 });
            bytes.extend_from_slice(word);
        }
        Words { bytes, spans }
    }

    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }
}

/// A short text for a reply, distinguishing its kinds where tests care.
pub fn show(reply: &Reply) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let list = |items: &[Reply]| items.iter().map(show).collect::<Vec<_>>().join(", ");
    match reply {
        Reply::Ok => "OK".into(),
        Reply::Nil => "nil".into(),
        Reply::Long(_) => "long".into(),
        Reply::Blocked(blocked) => format!("waits {} ms", blocked.timeout_ms),
        Reply::NilArray => "nil array".into(),
        Reply::Int(number) => format!(":{number}"),
        Reply::Simple(word) => format!("+{word}"),
        Reply::Bulk(bytes) => text(bytes),
        Reply::Error(error) => format!("-{}", error.0),
        Reply::Array(items) => format!("[{}]", list(items)),
        Reply::Set(items) | Reply::Push(items) => format!("~[{}]", list(items)),
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::Keyed(pairs) => {
            let pairs: Vec<_> =
                pairs.iter().map(|(key, value)| format!("{}: {}", show(key), show(value))).collect();
            format!("{{{}}}", pairs.join(", "))
        }
        Reply::Digits(digits) => text(digits),
        Reply::Double(number) => number.to_string(),
        Reply::ByProtocol(both) => show(&both[0]),
        Reply::Bool(value) => value.to_string(),
        Reply::Verbatim(bytes) => format!("txt:{}", text(bytes)),
        Reply::Ready(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Again(_) => unreachable!("no command here runs a script"),
        Reply::Silent => "silent".into(),
        Reply::Noted(noted) => show(&noted.0),
    }
}
