//! What the sections of INFO are made from, and how their lines are written.

use crate::request::node::{KeyCount, Node};
use haypile_base::metrics::CoreStats;
use haypile_base::metrics::commands::CommandStats;
use haypile_base::slot::{SlotHash, TableId};
use haypile_engine::scheduler::messages::TableKeys;
use std::collections::BTreeMap;
use std::fmt::Write;

/// The numbers of keys, by table.
pub type Tables = BTreeMap<TableId, TableKeys>;

/// The figures from which the lines are made.
pub struct Figures<'a> {
    pub node: &'a Node,
    pub total: &'a CoreStats,
    /// By core.
    pub cores: &'a [CoreStats],
    pub tables: &'a Tables,
    /// The state of the count that `INFO keyspace 1` starts.
    pub counted: &'a KeyCount,
    pub commands: &'a CommandStats,
    /// The sections to write.
    pub wanted: &'a [&'static str],
}

impl Figures<'_> {
    pub fn is_cluster(&self) -> bool {
        self.node.hash == SlotHash::Crc16
    }
}

/// The text of INFO, as far as it is written.
#[derive(Default)]
pub struct Lines(String);

impl Lines {
    /// Begins a section, after an empty line unless it is the first.
    pub fn title(&mut self, title: &str) {
        if !self.0.is_empty() {
            self.0.push_str("\r\n");
        }
        self.0.push_str(&format!("# {title}\r\n"));
    }

    pub fn into_text(self) -> String {
        self.0
    }

    /// Writes `name:value`. It stays one line, whatever a client or another node has put into the value.
    pub fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        let from = self.0.len();
        write!(self.0, "{name}:{value}").expect("a string takes everything");
        // Python's clients end a line at the last two as well.
        let breaks = |char: char| char.is_control() || matches!(char, '\u{2028}' | '\u{2029}');
        if self.0[from..].contains(breaks) {
            let line = self.0.split_off(from).replace(breaks, " ");
            self.0.push_str(&line);
        }
        self.0.push_str("\r\n");
    }

    /// Writes a size twice: in bytes, and as `name_human`.
    pub fn bytes(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        self.field(&format!("{name}_human"), human(bytes));
    }

    /// A line for Pika's tools, which find what they look for anywhere in the text. Clients of Redis would take
    /// `db0 Strings_keys=1` for the line of db0, or fail because it has no colon, so to them it is a comment. It
    /// comes last in its section: to some of them a comment is a title.
    pub fn for_pika(&mut self, name: &str, value: impl std::fmt::Display) {
        self.field(&format!("# {name}"), value);
    }
}

/// A size in Redis's format: two decimals and a unit letter.
fn human(bytes: u64) -> String {
    if bytes < 1024 {
        return format!("{bytes}B");
    }
    let power = bytes.ilog(1024).min(4);
    let unit = ["K", "M", "G", "T"][power as usize - 1];
    format!("{:.2}{unit}", bytes as f64 / 1024_u64.pow(power) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_read_as_in_redis() {
        for (bytes, text) in [
            (0, "0B"),
            (1023, "1023B"),
            (1_287_744, "1.23M"),
            (12_427_264, "11.85M"),
            (25_276_514_304, "23.54G"),
            (32_768, "32.00K"),
            (1 << 52, "4096.00T"),
        ] {
            assert_eq!(human(bytes), text);
        }
    }
}
