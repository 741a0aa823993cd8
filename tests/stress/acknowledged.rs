//! Looks in the nodes' logs for a record that a quorum has acknowledged, and that a node has truncated. That is a fault
//! even if another copy saves the write, so that no client notices. `src/control/primary/audit.rs` writes the lines.

use crate::case::{Case, Event, Fault, Setup};
use crate::history::REPLICATED;
use crate::promises;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Acknowledged {
    /// By `table/slot/term`: the highest index.
    upto: BTreeMap<String, u64>,
    /// The event, the node, `table/slot/term`, and the first index that it has dropped.
    truncated: Vec<(usize, usize, String, u64)>,
}

impl Acknowledged {
    pub fn note(&mut self, line: &str, node: usize, event: usize) {
        for (term, index) in positions(line, "acknowledged: ") {
            let highest = self.upto.entry(term.into()).or_default();
            *highest = index.max(*highest);
        }
        self.truncated
            .extend(positions(line, "truncated: ").map(|(term, from)| (event, node, term.into(), from)));
    }

    pub fn check(&self, case: &Case) -> Option<String> {
        let first_lossy = first_lossy_event(case);
        self.truncated.iter().filter(|(event, ..)| *event < first_lossy).find_map(|(_, node, term, from)| {
            let upto = self.upto.get(term).filter(|upto| *upto >= from)?;
            Some(format!(
                "acknowledged records are truncated\nnode {node}, table/slot/term {term}, {from} to {upto}"
            ))
        })
    }
}

/// The beginning of the first episode that may lose a write that a quorum has. See `Troubles::episode`.
fn first_lossy_event(case: &Case) -> usize {
    let power_cuts_max = match case.setup {
        _ if promises::safety(case) & REPLICATED == 0 => return 0,
        Setup::Cluster if case.has("always") => return usize::MAX,
        Setup::Cluster => promises::copies(case) - 2,
        Setup::Replicas => 0,
        _ => return 0,
    };
    let site_without_power = |event: &Event| {
        let line = event.to_string();
        let machine: usize = line.split(' ').nth(2).filter(|_| line.contains("power-cut"))?.parse().ok()?;
        Some(case.site_of(machine - 1))
    };
    let mut first = 0;
    for events in case.events.split_inclusive(|event| matches!(event, Event::Fault(Fault::Compare))) {
        let power_cuts = |site| events.iter().filter(|event| site_without_power(event) == Some(site)).count();
        if power_cuts(0).max(power_cuts(1)) > power_cuts_max {
            return first;
        }
        first += events.len();
    }
    usize::MAX
}

/// The words `table/slot/term.index` behind this label, split at the dot.
fn positions<'l>(line: &'l str, label: &'l str) -> impl Iterator<Item = (&'l str, u64)> {
    let words = line.split_once(label).into_iter().flat_map(|(_, rest)| rest.split(' '));
    words
        .filter_map(|word| word.split_once('.'))
        .filter_map(|(term, index)| Some((term, index.parse().ok()?)))
}

#[test]
fn only_records_after_the_acknowledged_ones_may_be_truncated() {
    let settings = vec!["--consensus-level=1".into()];
    let mut case = Case { setup: Setup::Replicas, settings, ..Case::default() };
    let check = |case: &Case, words: &str| {
        let mut seen = Acknowledged::default();
        seen.note(&format!("truncated: {words}"), 1, 0);
        seen.note("acknowledged: 0/1/7.3 0/2/7.5", 0, 0);
        seen.check(case)
    };
    assert_eq!(check(&case, "0/2/7.6 0/2/6.5"), None);
    assert!(check(&case, "0/2/7.5").is_some());
    case.events.push(Event::Fault(Fault::Order("power-cut 2".into())));
    assert_eq!(check(&case, "0/2/7.5"), None);
    // A later episode excuses nothing.
    case.events.insert(0, Event::Fault(Fault::Compare));
    assert!(check(&case, "0/2/7.5").is_some());
}
