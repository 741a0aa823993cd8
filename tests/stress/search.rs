//! Chooses the cases of a search. Most come from fresh seeds. The others vary a case that has reached a rare state, and
//! have a fault at that moment.

use crate::case::{Case, Setup};
use crate::logs::Reached;
use crate::plan::{Catalog, case_of, variation};
use crate::variables::is_wanted;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// One of so many cases is a variation.
const VARIED: u64 = 4;

/// A state, as the nodes' logs name it.
#[derive(Default)]
struct State {
    /// How many cases have reached it, or were varied to meet it.
    visits: u64,
    /// The last case that has reached it and can be varied, with the event and the node.
    example: Option<(Arc<Case>, usize, usize)>,
}

pub struct Search {
    catalog: Catalog,
    is_simulated: bool,
    states: Mutex<BTreeMap<String, State>>,
}

impl Search {
    pub fn new(is_simulated: bool) -> Search {
        Search { catalog: Catalog::read(), is_simulated, states: Mutex::default() }
    }

    /// A variation depends on the cases before it, so only its saved text replays it.
    pub fn case(&self, seed: u64) -> Case {
        let fresh = case_of(seed, self.is_simulated, &self.catalog);
        // In a search for one setup, most seeds are left out. Variations must not take their place.
        (seed % VARIED == 1 && is_wanted(&fresh)).then(|| self.vary_rarest(seed)).flatten().unwrap_or(fresh)
    }

    fn vary_rarest(&self, seed: u64) -> Option<Case> {
        let mut states = self.states.lock().unwrap();
        let with_examples = states.iter_mut().filter(|(_, state)| state.example.is_some());
        let (message, state) = with_examples.min_by_key(|(message, state)| {
            (state.visits, crc32fast::hash(format!("{message}{seed}").as_bytes()))
        })?;
        state.visits += 1;
        let (case, event, node) = state.example.as_ref()?;
        Some(variation(case, *event, *node, message, seed))
    }

    /// For a case that has passed.
    pub fn learn(&self, case: Case, reached: Reached) {
        let (case, mut states) = (Arc::new(case), self.states.lock().unwrap());
        for (message, (event, node)) in reached {
            let state = states.entry(message).or_default();
            state.visits += 1;
            // The model's commands and faults take turns, so no fault can wait for a state.
            if case.setup != Setup::Model && event < case.events.len() {
                state.example = Some((case.clone(), event, node));
            }
        }
    }

    /// The states of `sometimes!` that no case has reached.
    pub fn missed(&self) -> Vec<&String> {
        let states = self.states.lock().unwrap();
        self.catalog
            .sometimes
            .iter()
            .filter(|name| !states.contains_key(&format!("sometimes: {name}")))
            .collect()
    }
}

#[test]
fn the_rarest_state_gets_a_fault() {
    let search = Search::new(true);
    let case: Case =
        "schedule 7\nsetup replicas\nnode 1 1\nnode 1 1\nkill 0\nwait 90\nstop 1".parse().unwrap();
    search.learn(case.clone(), [("common".into(), (0, 0)), ("rare".into(), (1, 1))].into());
    search.learn(case, [("common".into(), (0, 0))].into());
    let varied = search.case(1).to_string();
    assert!(
        varied.starts_with("schedule 7\n") && varied.contains("kill 0\nawait 1 20000 rare\n"),
        "{varied}"
    );
    assert_eq!(search.case(2).schedule, Some(2));
}
