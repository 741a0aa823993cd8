//! What the nodes' logs tell while a case runs: the states that they reach, their panics, and whether they agree.

use crate::acknowledged::Acknowledged;
use crate::{age, message};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;

/// For each message, the last event during which it was logged, and by which node.
pub type Reached = BTreeMap<String, (usize, usize)>;

#[derive(Default)]
pub struct Logs {
    pub reached: Reached,
    /// The first panic or disagreement. It is the cause of whatever else is seen.
    pub failure: Option<String>,
    pub acknowledged: Acknowledged,
    /// How often a node has logged a subject of `agreed!` that another one had logged before.
    pub comparisons: usize,
    /// For `age::check_copies`.
    pub copied: Option<(usize, String)>,
    pub copied_by_standby: Option<(usize, String)>,
    /// The event during which a node has first given up the files of a shard.
    pub set_aside: Option<usize>,
    /// For `damage::check_bases`.
    pub lacks_base: Option<(usize, String)>,
    /// The nodes of a standby, which agree only with each other.
    pub second_site: Range<usize>,
    /// By node.
    bytes_read: BTreeMap<usize, u64>,
    /// By the subject of `agreed!` and the site: its value, and the node that has logged it first.
    agreed: BTreeMap<(String, bool), (String, usize)>,
}

impl Logs {
    /// Reads what a node has logged since the last call, during this event.
    pub fn read(&mut self, path: &Path, node: usize, event: usize) {
        let Ok(mut file) = File::open(path) else { return };
        let (read, mut bytes) = (self.bytes_read.entry(node).or_default(), Vec::new());
        file.seek(SeekFrom::Start(*read)).and_then(|_| file.read_to_end(&mut bytes)).unwrap();
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        *read += bytes.len() as u64;
        self.note(&String::from_utf8_lossy(&bytes), node, event);
    }

    /// A directory that goes back in time takes votes back, which no crash may do. The node's log must have been read.
    pub fn forget_votes(&mut self, node: usize) {
        self.agreed.retain(|(subject, _), (_, first)| {
            *first != node || !subject.starts_with("the vote of registry member")
        });
    }

    fn note(&mut self, text: &str, node: usize, event: usize) {
        if let Some(at) = text.find("panicked at ") {
            let lines: Vec<&str> = text[at..].lines().take(30).collect();
            self.failure.get_or_insert(format!("a node has {}", lines.join("\n")));
        }
        for line in text.lines() {
            self.acknowledged.note(line, node, event);
            // At a standby no table is quiet: each new term of the source is a record there.
            if age::is_copied(line) && !self.second_site.contains(&node) {
                self.copied.get_or_insert((event, line.into()));
            }
            if age::is_copied_by_standby(line) {
                self.copied_by_standby.get_or_insert((event, line.into()));
            }
            if line.contains("a patch of the primary changes is not here") {
                self.lacks_base.get_or_insert((event, line.into()));
            }
            if line.contains("a shard is set aside") {
                self.set_aside.get_or_insert(event);
            }
            match line.split_once(" agreed: ").and_then(|(_, rest)| rest.split_once(" = ")) {
                Some((subject, value)) => self.compare(subject, value, node),
                None => self.reached.extend(message::of(line).map(|message| (message, (event, node)))),
            }
        }
    }

    fn compare(&mut self, subject: &str, value: &str, node: usize) {
        let key = (subject.into(), self.second_site.contains(&node));
        let (known, first) = self.agreed.entry(key).or_insert_with(|| (value.into(), node));
        self.comparisons += usize::from(*first != node);
        if known != value {
            let text = format!(
                "the nodes disagree\n{subject} is {known} at node {first}, and {value} at node {node}"
            );
            self.failure.get_or_insert(text);
        }
    }
}

#[test]
fn two_values_for_one_subject_are_seen() {
    let mut logs = Logs::default();
    logs.note("now INFO main agreed: term 1 = a\nnow INFO main agreed: term 2 = b\n", 0, 0);
    logs.note("now INFO main agreed: term 1 = a\nnow WARN core-1 slot 7 has moved to=b\n", 1, 5);
    assert_eq!((&logs.failure, &logs.reached), (&None, &[("slot has moved".into(), (5, 1))].into()));
    logs.note("now INFO main agreed: term 2 = c\n", 2, 6);
    assert_eq!(logs.failure.unwrap(), "the nodes disagree\nterm 2 is b at node 0, and c at node 2");
}
