//! The clients of a node, as the console lists them.

use haypile_base::limits;
use serde::{Deserialize, Serialize};

/// Some fields of a line of CLIENT LIST.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    pub id: u64,
    pub address: String,
    pub name: String,
    pub user: String,
    /// The name and version of its client library, if it has told them.
    pub library: String,
    pub table: u64,
    pub age_ms: u64,
    pub idle_ms: u64,
    /// The name of its last command, without arguments. Empty if it has sent none.
    pub command: String,
    pub flags: String,
    /// The size of its buffers.
    pub memory_bytes: u64,
}

/// The clients of one node, or why they are not known.
pub struct NodeClients {
    pub address: String,
    pub clients: Result<Vec<Client>, String>,
}

/// Reads lines of CLIENT LIST, and returns the clients that were active last.
pub fn most_active(lines: &str) -> Vec<Client> {
    let mut clients: Vec<Client> = lines.lines().map(parse).collect();
    clients.sort_by_key(|client| (client.idle_ms, client.id));
    clients.truncate(limits::CONSOLE_CLIENTS_MAX);
    clients
}

fn parse(line: &str) -> Client {
    let field = |name: &str| {
        line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    };
    let text = |name: &str| shortened(field(name), limits::CONSOLE_NAME_MAX_CHARS);
    let number = |name: &str| field(name).parse::<u64>().unwrap_or_default();
    Client {
        id: number("id"),
        address: text("addr"),
        name: text("name"),
        user: text("user"),
        library: format!("{} {}", text("lib-name"), text("lib-ver")).trim().to_owned(),
        table: number("db"),
        age_ms: number("age") * 1_000,
        idle_ms: number("idle") * 1_000,
        command: Some(text("cmd")).filter(|command| command != "NULL").unwrap_or_default(),
        flags: text("flags"),
        memory_bytes: number("tot-mem"),
    }
}

pub(crate) fn shortened(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
