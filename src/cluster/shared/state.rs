//! The shared state: a small head, which every poll of the registry returns, and the bulky values that it
//! names.
//!
//! Each value begins with a tag, and the head says which tag the value at each key must have. So a node sees
//! from the head alone which values it lacks, and never takes a value of another version for the right one.

use crate::entries::value_of;
use crate::map::UnknownFields;
use crate::registry::{BULK, Found};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use haypile_base::invariant;
use haypile_base::limits::{
    SHARED_PARAMETERS_MAX_BYTES, SHARED_SCRIPTS_MAX, SHARED_SCRIPTS_MAX_BYTES, SHARED_VALUE_MAX_BYTES,
};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// The key of the head in the registry.
pub const HEAD: &str = "shared";
const FUNCTIONS: &str = "~functions";
const USERS: &str = "~users";
/// The key of the parameter that `Head::notify` holds.
pub const NOTIFY: &str = "notify_keyspace_events";
/// How many of the last changes the head lists.
const CHANGES_LISTED: usize = 16;
/// The counters in a head from another node must be below this, so that counting on cannot overflow.
const COUNTERS_END: u64 = 1 << 62;

/// Values by their key in the registry. Each is a tag, a space, and the content in Base64.
pub type Values = BTreeMap<String, String>;

/// Whether a key of the registry belongs to the shared state.
pub fn is_key(key: &str) -> bool {
    key == HEAD || key.starts_with(BULK)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Counts the changes. 0: the registry has no head.
    pub version: u64,
    /// A random number for each of the last changes, by which a writer recognises its own if the response was
    /// lost.
    changes: Vec<u64>,
    /// 0 while a node of an earlier version is a member, and each node has its own functions, scripts and
    /// `notify-keyspace-events`. Otherwise a random number for the time since then.
    pub round: u64,
    /// The tag of the functions. 0: there are none.
    pub functions: u64,
    pub shares_users: bool,
    /// The tag of the users. 0: each node still has those of its configuration.
    pub users: u64,
    pub scripts: ScriptNumbers,
    /// The letters of `notify-keyspace-events`. None: each node still has those of its configuration.
    pub notify: Option<String>,
    /// The other parameters of all nodes, by key. They are in the head because earlier versions keep its unknown
    /// fields, and drop unknown values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    #[serde(flatten)]
    others: UnknownFields,
}

/// Scripts are numbered as they are loaded. Those from `first` to before `next` are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScriptNumbers {
    /// Changes with each SCRIPT FLUSH.
    pub series: u64,
    pub first: u64,
    pub next: u64,
}

impl ScriptNumbers {
    fn tag(self, number: u64) -> String {
        format!("{}-{number}", self.series)
    }
}

/// The keys are used in turn, so there are never more than `SHARED_SCRIPTS_MAX`.
fn script_key(number: u64) -> String {
    format!("~scripts/{}", number % SHARED_SCRIPTS_MAX)
}

fn random() -> u64 {
    fastrand::u64(1..)
}

pub fn encode(bytes: &[u8]) -> String {
    BASE64.encode(bytes)
}

pub fn decode(text: &str) -> Result<Vec<u8>, String> {
    BASE64.decode(text).map_err(|error| format!("a value of the shared state is damaged: {error}"))
}

fn content(value: &str) -> &str {
    value.split_once(' ').map_or("", |(_, content)| content)
}

/// Reads a head that another node sends.
pub(super) fn read_sent_head<'d, D: Deserializer<'d>>(from: D) -> Result<Head, D::Error> {
    Head::deserialize(from)?.checked(COUNTERS_END).map_err(serde::de::Error::custom)
}

impl Head {
    pub fn read(found: &BTreeMap<String, Found>) -> Result<Head, String> {
        let head = value_of::<Head>(found, HEAD, "the shared state")?;
        // Whatever a node has taken from another, and has counted on from, must stay readable.
        head.unwrap_or_default().checked(2 * COUNTERS_END)
    }

    /// Refuses numbers that no series of changes leads to.
    fn checked(self, counters_end: u64) -> Result<Head, String> {
        let (version, ScriptNumbers { first, next, .. }) = (self.version, self.scripts);
        let are_scripts_valid = next.checked_sub(first).is_some_and(|kept| kept <= SHARED_SCRIPTS_MAX);
        if are_scripts_valid && version.max(next) < counters_end {
            return Ok(self);
        }
        Err(format!("the shared state is damaged: it has version {version}, and scripts {first} to {next}"))
    }

    /// `parameters` and `notify`.
    pub(crate) fn all_parameters(&self) -> BTreeMap<String, String> {
        let notify = self.notify.clone().map(|letters| (NOTIFY.to_owned(), letters));
        self.parameters.clone().into_iter().chain(notify).collect()
    }

    /// Whether a node that has `own` takes this head. Two heads have the same version only after the registry
    /// was restored from a backup.
    pub fn replaces(&self, own: &Head) -> bool {
        self.version >= own.version && self != own
    }

    /// Whether the change that made `other` has led to this head.
    pub(crate) fn includes(&self, other: &Head) -> bool {
        other.changes.last().is_some_and(|change| self.changes.contains(change))
    }

    /// The keys that this head names, each with the tag of its value.
    pub(crate) fn tags(&self) -> BTreeMap<String, String> {
        let whole = [(FUNCTIONS, self.functions), (USERS, self.users)].into_iter();
        let whole = whole.filter(|(_, tag)| *tag != 0).map(|(key, tag)| (key.to_owned(), tag.to_string()));
        let numbers = (self.scripts.first..self.scripts.next).take(SHARED_SCRIPTS_MAX as usize);
        whole.chain(numbers.map(|number| (script_key(number), self.scripts.tag(number)))).collect()
    }
}

/// A head with all the values that it names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub head: Head,
    pub(crate) values: Values,
}

impl State {
    /// The state with this head, made of the values that are here and those that are given.
    ///
    /// # Errors
    /// The keys for which neither has the right value.
    pub fn with(&self, head: &Head, given: &Values) -> Result<State, Vec<String>> {
        let (mut values, mut lacking) = (Values::new(), Vec::new());
        for (key, tag) in head.tags() {
            let is_right = |value: &&String| value.split_once(' ').is_some_and(|(own, _)| own == tag);
            match self.values.get(&key).into_iter().chain(given.get(&key)).find(is_right) {
                Some(value) => drop(values.insert(key, value.clone())),
                None => lacking.push(key),
            }
        }
        if lacking.is_empty() { Ok(State { head: head.clone(), values }) } else { Err(lacking) }
    }

    pub fn values_at(&self, keys: &[String]) -> Values {
        keys.iter().filter_map(|key| Some((key.clone(), self.values.get(key)?.clone()))).collect()
    }

    /// A copy with the next version, for the caller to change.
    pub fn next(&self) -> State {
        let mut next = self.clone();
        next.head.version += 1;
        next.head.changes.push(random());
        next.head.changes.drain(..next.head.changes.len().saturating_sub(CHANGES_LISTED));
        next
    }

    /// Begins to share functions, scripts and `notify-keyspace-events`.
    pub fn begin_round(&mut self) {
        self.head.round = random();
    }

    /// Leaves functions, scripts and `notify-keyspace-events` to each node again. Users stay shared once any
    /// are stored: a node that went back to its configuration could give rights that were taken away.
    pub fn end_round(&mut self) {
        let head = &mut self.head;
        (head.round, head.functions, head.notify) = (0, 0, None);
        head.scripts.first = head.scripts.next;
        head.shares_users &= head.users != 0;
        self.values.retain(|key, _| key == USERS);
    }

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, String> {
        self.values.get(key).map(|value| decode(content(value))).transpose()
    }

    /// `what` names the value in the error.
    fn put(&mut self, key: &str, tag: &str, what: &str, bytes: &[u8]) -> Result<(), String> {
        if bytes.len() > SHARED_VALUE_MAX_BYTES {
            let size = bytes.len();
            return Err(format!(
                "{what} would take {size} bytes, and a cluster shares at most {SHARED_VALUE_MAX_BYTES}"
            ));
        }
        self.values.insert(key.to_owned(), format!("{tag} {}", encode(bytes)));
        Ok(())
    }

    /// The functions, as FUNCTION DUMP returns them.
    pub fn functions(&self) -> Result<Option<Vec<u8>>, String> {
        self.get(FUNCTIONS)
    }

    pub fn set_functions(&mut self, dump: &[u8]) -> Result<(), String> {
        self.head.functions = random();
        self.put(FUNCTIONS, &self.head.functions.to_string(), "the functions", dump)
    }

    /// The users, as an ACL file has them.
    pub fn users(&self) -> Result<Option<Vec<u8>>, String> {
        self.get(USERS)
    }

    pub fn set_users(&mut self, text: &[u8]) -> Result<(), String> {
        (self.head.shares_users, self.head.users) = (true, random());
        self.put(USERS, &self.head.users.to_string(), "the users", text)
    }

    /// The parameters that hold for all nodes, by their keys in a configuration file. None is a password.
    pub fn parameters(&self) -> Result<BTreeMap<String, String>, String> {
        Ok(self.head.all_parameters())
    }

    /// Replaces all parameters.
    pub fn set_parameters(&mut self, all: &BTreeMap<String, String>) -> Result<(), String> {
        let size: usize = all.iter().map(|(key, value)| key.len() + value.len()).sum();
        if size > SHARED_PARAMETERS_MAX_BYTES {
            return Err(format!(
                "the parameters would take {size} bytes, and a cluster shares at most {SHARED_PARAMETERS_MAX_BYTES}"
            ));
        }
        self.head.parameters = all.clone();
        self.head.notify = self.head.parameters.remove(NOTIFY);
        Ok(())
    }

    fn scripts_from(&self, number: u64) -> impl Iterator<Item = &str> {
        let ScriptNumbers { first, next, .. } = self.head.scripts;
        let numbers = (number.max(first)..next).take(SHARED_SCRIPTS_MAX as usize);
        numbers.filter_map(|number| self.values.get(&script_key(number))).map(|value| content(value))
    }

    /// The texts of the scripts with this number or a higher one.
    pub fn scripts(&self, from: u64) -> Result<Vec<Vec<u8>>, String> {
        self.scripts_from(from).map(decode).collect()
    }

    pub fn has_script(&self, text: &[u8]) -> bool {
        let encoded = encode(text);
        self.scripts_from(0).any(|known| known == encoded)
    }

    /// Adds a script, and drops the oldest ones if there are too many.
    pub fn add_script(&mut self, text: &[u8]) -> Result<(), String> {
        let size = |encoded: &str| encoded.len() / 4 * 3;
        let mut bytes = text.len() + self.scripts_from(0).map(size).sum::<usize>();
        let mut numbers = self.head.scripts;
        while numbers.first < numbers.next
            && (numbers.next - numbers.first >= SHARED_SCRIPTS_MAX || bytes > SHARED_SCRIPTS_MAX_BYTES)
        {
            bytes -= self.values.remove(&script_key(numbers.first)).map_or(0, |value| size(content(&value)));
            numbers.first += 1;
        }
        invariant!(
            !self.values.contains_key(&script_key(numbers.next)),
            "no script that is kept gets overwritten: {numbers:?}"
        );
        self.head.scripts = ScriptNumbers { next: numbers.next + 1, ..numbers };
        self.put(&script_key(numbers.next), &numbers.tag(numbers.next), "the script", text)
    }

    pub fn flush_scripts(&mut self) {
        self.head.scripts = ScriptNumbers { series: random(), first: 0, next: 0 };
        self.values.retain(|key, _| key == FUNCTIONS || key == USERS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::{from_json, to_json};
    use crate::shared::messages::Request;

    #[test]
    fn the_oldest_scripts_make_room() {
        let mut state = State::default();
        for number in 0..SHARED_SCRIPTS_MAX + 5 {
            state.add_script(format!("return {number}").as_bytes()).expect("it is small");
        }
        assert_eq!(state.values.len() as u64, SHARED_SCRIPTS_MAX);
        assert!(!state.has_script(b"return 4") && state.has_script(b"return 5"));
        for byte in 0..20 {
            state.add_script(&vec![byte; SHARED_VALUE_MAX_BYTES]).expect("it just fits");
        }
        let bytes: usize = state.scripts(0).expect("they are whole").iter().map(Vec::len).sum();
        assert!((SHARED_SCRIPTS_MAX_BYTES / 2..=SHARED_SCRIPTS_MAX_BYTES).contains(&bytes), "{bytes}");
        assert!(state.values.keys().eq(state.head.tags().keys()));
        assert!(state.add_script(&vec![0; SHARED_VALUE_MAX_BYTES + 1]).is_err());
    }

    #[test]
    fn a_node_asks_for_what_it_lacks_and_takes_no_value_of_another_version() {
        let mut old = State::default().next();
        old.set_users(b"ann").expect("it is small");
        old.add_script(b"return 1").expect("it is small");
        let mut new = old.next();
        new.flush_scripts();
        new.add_script(b"return 2").expect("it is small");
        let lacking = old.with(&new.head, &old.values).expect_err("the key has another script now");
        assert_eq!(lacking, ["~scripts/0"]);
        assert_eq!(old.with(&new.head, &new.values_at(&lacking)), Ok(new.clone()));
        assert!(new.head.includes(&old.head) && !old.next().head.includes(&new.head));
    }

    #[test]
    fn a_head_with_impossible_numbers_is_refused() {
        let accepted = |version: u64, first: u64, next: u64| {
            let head =
                Head { version, scripts: ScriptNumbers { series: u64::MAX, first, next }, ..Head::default() };
            let there = Found { value: to_json(&head).into_bytes(), revision: 1 };
            let sent = to_json(&Request::Take { cluster: "c".to_owned(), head, values: Values::new() });
            let stored = Head::read(&BTreeMap::from([(HEAD.to_owned(), there)]));
            (from_json::<Request>("it", sent.as_bytes()).is_ok(), stored.is_ok())
        };
        assert_eq!(accepted(7, 5, 5 + SHARED_SCRIPTS_MAX), (true, true));
        assert_eq!(accepted(COUNTERS_END, 0, 0), (false, true));
        assert_eq!(accepted(u64::MAX, 0, 0), (false, false));
        assert_eq!(accepted(7, u64::MAX, u64::MAX), (false, false));
        assert_eq!(accepted(7, 5, 6 + SHARED_SCRIPTS_MAX), (false, false));
        assert_eq!(accepted(7, 5, 4), (false, false));
    }
}
