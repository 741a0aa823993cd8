//! Reads the reply of a Redis Cluster to CLUSTER NODES.

use std::ops::RangeInclusive;

pub const SLOTS: usize = 16_384;

#[derive(Clone, Debug, Default)]
pub struct Node {
    pub id: String,
    /// Either may be empty.
    pub ip: String,
    pub hostname: String,
    pub port: u16,
    flags: String,
    /// The id of the node that it replicates.
    pub master: Option<String>,
    /// It grows when the node takes over slots.
    pub epoch: u64,
    pub slots: Vec<RangeInclusive<usize>>,
    /// A slot that it is migrating or importing key by key. Only a node's own line says so.
    pub open: Option<String>,
}

impl Node {
    pub fn is(&self, flag: &str) -> bool {
        self.flags.split(',').any(|has| has == flag)
    }

    /// Whether MOVED or ASK may mean this node by that address.
    pub fn is_at(&self, address: &str) -> bool {
        address.rsplit_once(':').is_some_and(|(host, port)| {
            port.parse() == Ok(self.port) && ["", &self.ip, &self.hostname].contains(&host)
        })
    }
}

pub fn parse(text: &str) -> Result<Vec<Node>, String> {
    text.lines()
        .map(|line| node(line).ok_or_else(|| format!("CLUSTER NODES has the line {line:?}")))
        .collect()
}

fn node(line: &str) -> Option<Node> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [id, address, flags, master, _, _, epoch, _, slots @ ..] = &words[..] else { return None };
    let (ip, port) = address.split('@').next()?.rsplit_once(':')?;
    let range = |text: &&str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok().filter(|last| *last < SLOTS)?)
    };
    Some(Node {
        id: (*id).to_owned(),
        ip: ip.to_owned(),
        hostname: address.split(',').nth(1).unwrap_or_default().to_owned(),
        port: port.parse().ok()?,
        flags: (*flags).to_owned(),
        master: (*master != "-").then(|| (*master).to_owned()),
        epoch: epoch.parse().ok()?,
        slots: slots.iter().filter(|text| !text.starts_with('[')).map(range).collect::<Option<_>>()?,
        open: slots.iter().find_map(|text| Some(text.strip_prefix('[')?.split('-').next()?.to_owned())),
    })
}
