//! What clients were told about lists to which they append, and whether that agrees with the lists in the end. Each item is
//! unique, so its place in its list says when it was written.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Lists `2n` and `2n + 1` are a pair, which transactions write and read together.
pub const LISTS: usize = 6;

/// What is known of a write, beyond its acknowledgement: it is on its primary's disk, or on enough replicas.
pub const SYNCED: u8 = 1;
pub const REPLICATED: u8 = 2;

#[derive(Clone, Debug)]
pub struct Operation {
    /// The operations of one connection follow each other in the history.
    pub connection: String,
    pub sent: Instant,
    pub ended: Instant,
    /// For a read: of all that it has seen.
    pub safety: u8,
    pub lists: Vec<usize>,
    pub kind: Kind,
    /// So many were sent together, and have ended together.
    pub pipelined: usize,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    /// With the new length of each list.
    Appended(String, Vec<usize>),
    Refused(String, String),
    /// It may have been appended or not.
    InDoubt(String),
    /// The last item of each list.
    Read(Vec<Option<String>>),
    ReadAtReplica(Vec<Option<String>>),
}

/// A time with faults, and what `docs/guarantees.md` lets them do.
#[derive(Clone, Debug)]
pub struct Episode {
    pub began: Instant,
    /// When the faults ended, if they have held packets back. Only then may a request reach the next node and begin to wait
    /// there, so it gets its `patience` again.
    pub repairs: Vec<Instant>,
    pub ended: Instant,
    /// Writes with none of these bits may be lost. `None`: no write may.
    pub loses_unless: Option<u8>,
    /// A write that may be lost may also be lost in part.
    pub tears: bool,
    /// A former primary went on serving.
    pub is_split: bool,
    /// How long a request may take.
    pub patience: Option<Duration>,
    /// The lists of a pair may be on two nodes.
    pub spans_nodes: bool,
}

pub struct History {
    pub operations: Vec<Operation>,
    pub episodes: Vec<Episode>,
    /// The time from which those in messages count.
    pub began: Instant,
}

/// The length of a list just after an item was appended.
type Places<'l> = Vec<HashMap<&'l str, usize>>;

impl Operation {
    fn item(&self) -> Option<&str> {
        match &self.kind {
            Kind::Appended(item, _) | Kind::Refused(item, _) | Kind::InDoubt(item) => Some(item),
            Kind::Read(_) | Kind::ReadAtReplica(_) => None,
        }
    }

    /// For each of its lists, the place of what it has written or seen. `None` if that is lost.
    fn places(&self, places: &Places) -> Vec<Option<usize>> {
        let item = |at: usize| match &self.kind {
            Kind::Read(seen) | Kind::ReadAtReplica(seen) => seen[at].as_deref(),
            _ => self.item(),
        };
        let place =
            |(at, list): (usize, &usize)| item(at).map_or(Some(0), |item| places[*list].get(item).copied());
        self.lists.iter().enumerate().map(place).collect()
    }
}

impl History {
    /// With `everysec`, a write is synced once a later one to the same shard is acknowledged that was sent a second after it.
    pub fn note_syncs_of_each_second(&mut self, is_trusted: impl Fn(&Operation, &Operation) -> bool) {
        for list in 0..LISTS {
            let is_write = |of: &Operation| matches!(of.kind, Kind::Appended(..)) && of.lists == [list];
            let mut writes: Vec<Operation> =
                self.operations.iter().filter(|of| is_write(of)).cloned().collect();
            writes.sort_by_key(|write| write.sent);
            for write in self.operations.iter_mut().filter(|of| is_write(of)) {
                let next =
                    writes.partition_point(|later| later.sent < write.ended + Duration::from_millis(1100));
                if writes.get(next).is_some_and(|later| is_trusted(write, later)) {
                    write.safety |= SYNCED;
                }
            }
        }
    }

    /// A replica shows a write as soon as it has it. A former primary does so too, until it has dropped its own.
    pub fn note_demotion(&mut self, port: u16, since: Instant) {
        let until = self.episodes.iter().map(|episode| episode.ended).find(|ended| *ended >= since).unwrap();
        let place = format!(" port {port}");
        for of in self.operations.iter_mut().filter(|of| (since..=until).contains(&of.ended)) {
            if let (Kind::Read(seen), true) = (&of.kind, of.connection.ends_with(&place)) {
                of.kind = Kind::ReadAtReplica(seen.clone());
            }
        }
    }

    fn during(&self, operation: &Operation) -> impl Iterator<Item = &Episode> {
        let (sent, ended) = (operation.sent, operation.ended);
        self.episodes.iter().filter(move |episode| episode.began <= ended && sent <= episode.ended)
    }

    fn may_be_lost(&self, operation: &Operation) -> bool {
        self.may_lose(operation.sent, operation.ended, operation.safety)
    }

    /// Whether a write of that time may be lost.
    pub fn may_lose(&self, sent: Instant, ended: Instant, safety: u8) -> bool {
        let mut during =
            self.episodes.iter().filter(|episode| episode.began <= ended && sent <= episode.ended);
        during.any(|episode| episode.loses_unless.is_some_and(|bits| bits & safety == 0))
    }

    fn fault(&self, what: &str, operation: &Operation, places: &Places) -> Result<(), String> {
        let Operation { connection, sent, ended, safety, lists, kind, .. } = operation;
        let [sent, ended] = [sent, ended].map(|time| (*time - self.began).as_secs_f64());
        let places = operation.places(places);
        Err(format!(
            "{what}\n{kind:?} of lists {lists:?} is at {places:?}\n{connection}, from {sent:.6} to {ended:.6} s, safety {safety}"
        ))
    }

    pub fn check(&self, lists: &[Vec<String>]) -> Result<(), String> {
        let mut places: Places = vec![HashMap::new(); lists.len()];
        for (list, items) in lists.iter().enumerate() {
            for (place, item) in (1..).zip(items) {
                if places[list].insert(item, place).is_some() {
                    return Err(format!("an item is doubled\n{item} in list {list}"));
                }
            }
        }
        self.operations.iter().try_for_each(|operation| self.check_alone(operation, &places))?;
        self.check_connections(&places)?;
        (0..lists.len()).try_for_each(|list| self.check_real_time(list, &places))?;
        self.check_pairs(&places)
    }

    fn check_alone(&self, operation: &Operation, places: &Places) -> Result<(), String> {
        let found = operation.places(places);
        let (has_all, has_any) = (found.iter().all(Option::is_some), found.iter().any(Option::is_some));
        let took = |episode: &Episode| {
            let repairs = episode.repairs.iter().map(|at| *at.clamp(&operation.sent, &operation.ended));
            let times: Vec<Instant> =
                [operation.sent].into_iter().chain(repairs).chain([operation.ended]).collect();
            times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap() / operation.pipelined as u32
        };
        // A transaction over nodes waits for its keys and its prepare records, and then asks for the decision.
        let phases = |episode: &Episode| if episode.spans_nodes && operation.lists.len() > 1 { 3 } else { 1 };
        let fault = match &operation.kind {
            _ if self.during(operation).any(|episode| {
                episode.patience.is_some_and(|most| took(episode) > most * phases(episode))
            }) =>
            {
                "a request hangs"
            }
            Kind::Refused(..) if has_any => "a refused write has taken effect",
            Kind::Appended(..) if !has_all && !self.may_be_lost(operation) => "an acknowledged write is lost",
            Kind::Appended(..) | Kind::InDoubt(_)
                if has_any != has_all && !self.during(operation).any(|of| of.tears) =>
            {
                "a transaction is torn"
            }
            Kind::Appended(_, told)
                if found.iter().zip(told).any(|(at, told)| at.is_some_and(|at| at != *told)) =>
            {
                "an item has changed its place"
            }
            Kind::Read(_) if !has_all && !self.may_be_lost(operation) => "a read has seen what is lost",
            _ => return Ok(()),
        };
        self.fault(fault, operation, places)
    }

    /// The commands of a connection run in their order, but for two reads.
    fn check_connections(&self, places: &Places) -> Result<(), String> {
        for of_connection in self.operations.chunk_by(|one, next| one.connection == next.connection) {
            let (mut written, mut seen) = ([0; LISTS], [0; LISTS]);
            for operation in of_connection {
                for (list, place) in operation.lists.iter().zip(operation.places(places)) {
                    match (&operation.kind, place) {
                        (Kind::Appended(..), Some(place)) if place > written[*list].max(seen[*list]) => {
                            written[*list] = place
                        }
                        (Kind::Read(_), Some(place)) if place >= written[*list] => {
                            seen[*list] = seen[*list].max(place)
                        }
                        // It may take effect after later commands, but not before earlier ones.
                        (Kind::InDoubt(_), Some(place)) if place > written[*list].max(seen[*list]) => {}
                        (Kind::Appended(..) | Kind::InDoubt(_) | Kind::Read(_), Some(_)) => {
                            return self.fault("a command has overtaken another", operation, places);
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    /// What begins after something else has ended comes after it.
    fn check_real_time(&self, list: usize, places: &Places) -> Result<(), String> {
        let place = |operation: &Operation| {
            let at = operation.lists.iter().position(|own| *own == list)?;
            operation.places(places)[at].filter(|_| !matches!(operation.kind, Kind::ReadAtReplica(_)))
        };
        let placed: Vec<(&Operation, usize)> =
            self.operations.iter().filter_map(|of| Some((of, place(of)?))).collect();
        let answered = placed.iter().filter(|(of, _)| !matches!(of.kind, Kind::InDoubt(_)));
        let mut known: Vec<(Instant, usize)> = answered.map(|(of, place)| (of.ended, *place)).collect();
        known.sort();
        (1..known.len()).for_each(|at| known[at].1 = known[at].1.max(known[at - 1].1));
        for (operation, place) in placed {
            let least = known[..known.partition_point(|(ended, _)| *ended < operation.sent)]
                .last()
                .map_or(0, |of| of.1);
            match operation.kind {
                Kind::Read(_) if place < least && !self.during(operation).any(|episode| episode.is_split) => {
                    return self.fault("a read is stale", operation, places);
                }
                Kind::Appended(..) | Kind::InDoubt(_) if place <= least => {
                    return self.fault("a write is before an earlier one", operation, places);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Who reads a pair sees the same transactions in both lists.
    fn check_pairs(&self, places: &Places) -> Result<(), String> {
        let of_pairs = self.operations.iter().filter(|of| of.lists.len() == 2);
        let whole =
            of_pairs.filter_map(|of| Some((of, of.places(places).into_iter().collect::<Option<Vec<_>>>()?)));
        let (writes, reads): (Vec<_>, Vec<_>) = whole.partition(|(of, _)| of.item().is_some());
        let mut written = vec![Vec::new(); LISTS];
        for (write, at) in writes {
            write.lists.iter().zip(at).for_each(|(list, place)| written[*list].push(place));
        }
        written.iter_mut().for_each(|places| places.sort());
        for (read, at) in reads {
            let count = |half: usize| written[read.lists[half]].partition_point(|place| *place <= at[half]);
            if count(0) != count(1) {
                return self.fault("a read has seen half of a transaction", read, places);
            }
        }
        Ok(())
    }
}

#[test]
fn each_kind_of_fault_is_seen() {
    let began = Instant::now();
    let both = |item: &str, lengths: [usize; 2]| Kind::Appended(item.into(), lengths.into());
    let read = |items: [&str; 2]| Kind::Read(items.map(|item| Some(item.to_owned())).into());
    // The two writes are 0 and 1 s after the beginning, on connection "one".
    let check = |lists: [&str; 2], connection: &str, second: u64, last: Kind| {
        let kinds =
            [("one", 0, both("a", [1, 1])), ("one", 1, both("b", [2, 2])), (connection, second, last)];
        let operations = kinds.into_iter().map(|(connection, second, kind)| {
            let sent = began + Duration::from_secs(second);
            let ended = sent + Duration::from_millis(1);
            Operation {
                connection: connection.into(),
                sent,
                ended,
                safety: 0,
                lists: vec![0, 1],
                pipelined: 1,
                kind,
            }
        });
        let history = History { operations: operations.collect(), episodes: Vec::new(), began };
        let checked = history.check(&lists.map(|items| items.chars().map(String::from).collect()));
        checked.err().map_or(String::new(), |text| text.lines().next().unwrap().into())
    };
    let doubt = Kind::InDoubt("c".into());
    for (lists, connection, second, last, fault) in [
        (["ab", "ab"], "two", 2, doubt.clone(), ""),
        (["abc", "abc"], "two", 2, doubt.clone(), ""),
        (["ab", "ab"], "two", 1, read(["a", "a"]), ""),
        (["abb", "ab"], "two", 2, doubt.clone(), "an item is doubled"),
        (["a", "a"], "two", 2, doubt.clone(), "an acknowledged write is lost"),
        (["abc", "ab"], "two", 2, doubt.clone(), "a transaction is torn"),
        (["ba", "ba"], "two", 2, doubt.clone(), "an item has changed its place"),
        (
            ["abc", "abc"],
            "two",
            2,
            Kind::Refused("c".into(), "OOM".into()),
            "a refused write has taken effect",
        ),
        (["ab", "ab"], "two", 2, read(["c", "c"]), "a read has seen what is lost"),
        (["ab", "ab"], "one", 1, read(["a", "a"]), "a command has overtaken another"),
        (["ab", "ab"], "two", 2, read(["a", "a"]), "a read is stale"),
        (["ab", "ab"], "two", 0, read(["b", "b"]), "a write is before an earlier one"),
        (["ab", "ab"], "two", 1, read(["a", "b"]), "a read has seen half of a transaction"),
    ] {
        assert_eq!(check(lists, connection, second, last), fault);
    }
}
