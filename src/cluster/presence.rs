//! The events about nodes that fell silent or came back.
//!
//! They have a log of their own in the registry, with a bound for each node, so that a node which keeps failing
//! pushes out only its own events.

use crate::audit;
use crate::change::{self, Event};
use crate::entries::value_of;
use crate::registry::Found;
use haypile_base::limits;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key of the log in the registry.
pub const PRESENCE: &str = "presence";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct NodeEvent {
    /// The node's id.
    node: String,
    silent: bool,
    event: Event,
}

/// The events, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PresenceLog(Vec<NodeEvent>);

impl PresenceLog {
    pub fn read(found: &BTreeMap<String, Found>) -> Result<PresenceLog, String> {
        Ok(value_of(found, PRESENCE, "the events of nodes")?.unwrap_or_default())
    }

    /// Whether the last event of this node says that it fell silent.
    pub fn says_silent(&self, node: &str) -> bool {
        self.0.iter().rfind(|of| of.node == node).is_some_and(|of| of.silent)
    }

    /// Adds an event, and drops the oldest one of the same node, or else of any, if there are too many.
    pub fn add(&mut self, node: &str, silent: bool, event: Event) {
        let own: Vec<usize> = (0..self.0.len()).filter(|at| self.0[*at].node == node).collect();
        if own.len() >= limits::PRESENCE_EVENTS_PER_NODE_MAX {
            self.0.remove(own[0]);
        } else if self.0.len() >= limits::PRESENCE_EVENTS_MAX {
            // Without its last event, a silent node would be reported again.
            let is_needed = |at: usize| {
                self.0[at].silent && self.0[at + 1..].iter().all(|later| later.node != self.0[at].node)
            };
            let oldest = (0..self.0.len()).find(|at| !is_needed(*at));
            self.0.remove(oldest.unwrap_or(0));
        }
        self.0.push(NodeEvent { node: node.to_owned(), silent, event });
    }
}

/// The changes of the cluster and the events of its nodes and clients, oldest first.
pub fn all_events(found: &BTreeMap<String, Found>) -> Result<Vec<Event>, String> {
    let mut of_nodes: Vec<Event> = PresenceLog::read(found)?.0.into_iter().map(|of| of.event).collect();
    of_nodes.extend(audit::events(found)?);
    of_nodes.sort_by_key(|event| event.at_ms);
    let (mut of_nodes, mut all) = (of_nodes.into_iter().peekable(), Vec::new());
    // The changes keep their order, even if their authors' clocks differ.
    for change in change::events(found)? {
        all.extend(std::iter::from_fn(|| of_nodes.next_if(|event| event.at_ms <= change.at_ms)));
        all.push(change);
    }
    all.extend(of_nodes);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::{EVENTS, to_json};

    fn event(at_ms: u64, what: &str) -> Event {
        Event { at_ms, by: "h:1".into(), what: what.into() }
    }

    #[test]
    fn a_node_that_keeps_failing_pushes_out_only_its_own_events() {
        let mut log = PresenceLog::default();
        log.add("a", true, event(2, "a fell silent"));
        (10..1_010).for_each(|at_ms| log.add("b", at_ms % 2 == 0, event(at_ms, "b")));
        assert!(log.says_silent("a") && !log.says_silent("b") && !log.says_silent("c"));
        let changes = [event(1, "first"), event(5, "second"), event(4, "third")];
        let entry = |key: &str, text: String| (key.to_owned(), Found { value: text.into(), revision: 1 });
        let found = [entry(PRESENCE, to_json(&log)), entry(EVENTS, to_json(&changes))].into();
        let all = all_events(&found).unwrap();
        let texts: Vec<&str> = all.iter().map(|event| &*event.what).collect();
        assert_eq!(texts[..5], ["first", "a fell silent", "second", "third", "b"]);
        assert_eq!((all.len(), all[4].at_ms), (4 + limits::PRESENCE_EVENTS_PER_NODE_MAX, 1_000));
    }

    #[test]
    fn the_log_is_bounded_and_remembers_who_is_still_silent() {
        let mut log = PresenceLog::default();
        log.add("gone", true, event(0, ""));
        for node in (0..200).map(|node| node.to_string()) {
            log.add(&node, true, event(1, ""));
            log.add(&node, false, event(2, ""));
        }
        assert_eq!(log.0.len(), limits::PRESENCE_EVENTS_MAX);
        assert!(log.says_silent("gone"));
    }
}
