//! The regular expressions of `=~`.
//!
//! A search follows all states of the automaton at once, and pays for those that it visits. The libraries' own
//! searches cannot be counted or stopped, and their worst case is far above what usual patterns take.

use haypile_base::error::{ClientError, Stop};
use haypile_base::limits::{JSON_REGEX_CLASSES_MAX, JSON_REGEX_COMPILED_MAX_BYTES, JSON_REGEX_MAX_BYTES};
use regex_automata::nfa::thompson::{Config, NFA, State, WhichCaptures};
use regex_automata::util::primitives::StateID;
use regex_automata::util::syntax;
use std::collections::HashMap;

// What the work costs, in bytes of a document that could be passed over instead.
const VISIT_BYTES: usize = 2;
/// For each byte of a pattern that is parsed.
const PARSED_BYTES: usize = 32;
/// Parsing a class, such as `\w` with its hundreds of ranges.
const CLASS_BYTES: usize = 8 * 1024;
/// Adding the other case to a class, which may have all of Unicode.
const FOLDED_CLASS_BYTES: usize = 512 * 1024;
/// For each byte of an automaton that is built.
const BUILT_BYTES: usize = 2;

/// An automaton of up to this size is built before it is paid for.
const SMALL_MAX_BYTES: usize = 128 * 1024;

/// Takes work from the command's budget.
type Spend<'s> = dyn FnMut(usize) -> Result<(), Stop> + 's;

/// The patterns that a search has met. None stands for a malformed one.
#[derive(Default)]
pub struct Regexes {
    places: HashMap<Vec<u8>, usize, foldhash::fast::RandomState>,
    compiled: Vec<Option<Regex>>,
    bytes: usize,
}

impl Regexes {
    pub fn compiled(&mut self, pattern: &[u8], spend: &mut Spend<'_>) -> Result<Option<&mut Regex>, Stop> {
        if let Some(place) = self.places.get(pattern) {
            return Ok(self.compiled[*place].as_mut());
        }
        if self.bytes > JSON_REGEX_COMPILED_MAX_BYTES {
            *self = Regexes::default();
        }
        let nfa = compile(&String::from_utf8_lossy(pattern), spend)?;
        self.bytes += pattern.len() + size_of::<Regex>() + nfa.as_ref().map_or(0, NFA::memory_usage);
        self.places.insert(pattern.to_vec(), self.compiled.len());
        self.compiled.push(nfa.map(Regex::new));
        Ok(self.compiled.last_mut().and_then(Option::as_mut))
    }
}

/// None if the pattern is malformed.
fn compile(pattern: &str, spend: &mut Spend<'_>) -> Result<Option<NFA>, Stop> {
    const TOO_LONG: ClientError =
        ClientError::fixed("ERR JSON Path error: the regular expression is too long");
    // A pattern is parsed whole before its size is known, so that must be bounded and paid for by its looks.
    let classes = pattern.matches(['[', '\\']).count();
    if pattern.len() > JSON_REGEX_MAX_BYTES || classes > JSON_REGEX_CLASSES_MAX {
        return Err(TOO_LONG.into());
    }
    spend(
        pattern.len() * PARSED_BYTES
            + (1 + classes) * CLASS_BYTES
            + folded_classes(pattern) * FOLDED_CLASS_BYTES,
    )?;
    let Ok(parsed) = syntax::parse(pattern) else { return Ok(None) };
    let build = |max_bytes| {
        let config = Config::new().which_captures(WhichCaptures::None).nfa_size_limit(Some(max_bytes));
        NFA::compiler().configure(config).build_from_hir(&parsed).ok()
    };
    if let Some(small) = build(SMALL_MAX_BYTES) {
        spend(small.memory_usage() * BUILT_BYTES)?;
        return Ok(Some(small));
    }
    // Paying first takes the command off its core.
    spend(JSON_REGEX_COMPILED_MAX_BYTES / BUILT_BYTES)?;
    let large = build(JSON_REGEX_COMPILED_MAX_BYTES).ok_or(TOO_LONG)?;
    spend(large.memory_usage() * BUILT_BYTES)?;
    Ok(Some(large))
}

/// At most how many classes of a pattern are under the flag `i`.
fn folded_classes(pattern: &str) -> usize {
    let has_flag = |group: &str| group.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'i');
    if !pattern.split("(?").skip(1).any(has_flag) {
        return 0;
    }
    ["[", "\\p", "\\P"].iter().map(|start| pattern.matches(start).count()).sum()
}

pub struct Regex {
    nfa: NFA,
    /// For each state, the `step` in which it was last visited.
    visited: Vec<u64>,
    /// Counts the positions of all strings, so that `visited` need never be cleared.
    step: u64,
    /// The states to visit at this position, and at the next one.
    now: Vec<StateID>,
    next: Vec<StateID>,
}

impl Regex {
    fn new(nfa: NFA) -> Regex {
        Regex { visited: vec![0; nfa.states().len()], nfa, step: 0, now: Vec::new(), next: Vec::new() }
    }

    /// Whether it matches a part of the string.
    pub fn is_match(&mut self, string: &[u8], spend: &mut Spend<'_>) -> Result<bool, Stop> {
        let Regex { nfa, visited, step, now, next } = self;
        now.clear();
        next.clear();
        now.push(nfa.start_unanchored());
        for at in 0..=string.len() {
            *step += 1;
            let mut visits = 0;
            while let Some(id) = now.pop() {
                visits += 1;
                if std::mem::replace(&mut visited[id.as_usize()], *step) == *step {
                    continue;
                }
                match nfa.state(id) {
                    State::ByteRange { trans } => {
                        next.extend(trans.matches(string, at).then_some(trans.next))
                    }
                    State::Sparse(ranges) => next.extend(ranges.matches(string, at)),
                    State::Dense(table) => next.extend(table.matches(string, at)),
                    State::Look { look, next } => {
                        now.extend(nfa.look_matcher().matches(*look, string, at).then_some(*next));
                    }
                    State::Union { alternates } => now.extend_from_slice(alternates),
                    State::BinaryUnion { alt1, alt2 } => now.extend([*alt1, *alt2]),
                    State::Capture { next, .. } => now.push(*next),
                    State::Fail => {}
                    State::Match { .. } => return spend((visits + now.len()) * VISIT_BYTES).map(|()| true),
                }
            }
            spend(visits * VISIT_BYTES)?;
            if next.is_empty() {
                break;
            }
            std::mem::swap(now, next);
        }
        Ok(false)
    }
}
