//! The salvage of a running node, whose data files are damaged.

use dial::access::Server;
use dial::client::{Client, Reply};
use haypile_cluster::cli::is_confirmed;
use serde::Deserialize;
use std::io::{self, Write};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

/// The node reads all rows of the damaged slots for its list.
const ANSWER_WAIT: Duration = Duration::from_secs(3600);
const POLL_EVERY: Duration = Duration::from_millis(200);
const POLLS_PER_PROGRESS: u64 = 50;
const GARBLED: &str = "the node's reply cannot be understood";
const WARNING: &str = "The lost keys will count as missing, and the broken ones are deleted, on all copies. If a node \
                       with a good copy can be brought back, do that instead.";

#[derive(Deserialize)]
struct Status {
    damaged_slots: u64,
    slots: String,
    is_healing: bool,
    why_unhealed: String,
    unreplaced_files: u64,
    why_unreplaced: String,
    is_scrubbing: bool,
    scrub_done_bytes: u64,
    scrub_bytes: u64,
    scrub_error: String,
}

type Name = Vec<u8>;

/// What one slot has lost.
struct Loss {
    table: String,
    slot: String,
    token: Vec<u8>,
    ranges: Vec<[Option<Name>; 2]>,
    lost: Vec<Name>,
    broken: Vec<Name>,
}

impl Loss {
    fn parse(reply: &Reply) -> Option<Loss> {
        use Reply::{Array, Text};
        let Array(fields) = reply else { return None };
        let [Text(table), Text(slot), Text(token), Array(ends), Array(lost), Array(broken), ..] = &fields[..]
        else {
            return None;
        };
        let name = |reply: &Reply| if let Text(name) = reply { Some(name.clone()) } else { None };
        let [table, slot] = [table, slot].map(|number| number.escape_ascii().to_string());
        let [lost, broken] = [lost, broken].map(|names| names.iter().filter_map(name).collect());
        let ranges = ends.as_chunks().0.iter().map(|ends| ends.each_ref().map(name)).collect();
        Some(Loss { table, slot, token: token.clone(), ranges, lost, broken })
    }

    fn print(&self, out: &mut impl Write) -> io::Result<()> {
        let place = format!("table {} slot {}", self.table, self.slot);
        for [from, to] in &self.ranges {
            let shown = |end: &Option<Name>, words: [&str; 2]| match end.as_deref().unwrap_or_default() {
                [] => String::new(),
                [name @ .., 0] => format!(" {} \"{}\"", words[1], name.escape_ascii()),
                name => format!(" {} \"{}\"", words[0], name.escape_ascii()),
            };
            writeln!(
                out,
                "lost range: {place}{}{}",
                shown(from, ["from", "after"]),
                shown(to, ["before", "through"])
            )?;
        }
        let keys = self
            .lost
            .iter()
            .map(|name| ("lost", name))
            .chain(self.broken.iter().map(|name| ("broken", name)));
        keys.into_iter()
            .try_for_each(|(kind, name)| writeln!(out, "{kind} key: {place} \"{}\"", name.escape_ascii()))
    }

    fn is_within(&self, shown: &Loss) -> bool {
        (&self.table, &self.slot) == (&shown.table, &shown.slot)
            && self.ranges.iter().all(|range| shown.ranges.contains(range))
            && self.broken.iter().all(|name| shown.broken.binary_search(name).is_ok())
    }
}

struct Node(Client);

impl Node {
    fn ask(&mut self, words: &[&[u8]]) -> Result<Reply, String> {
        self.0.ask(words).map_err(|why| format!("{}: {why}", words[0].escape_ascii()))
    }

    fn status(&mut self) -> Result<Status, String> {
        let Reply::Text(text) = self.ask(&[b"HAYPILE-DAMAGE", b"STATUS"])? else {
            return Err(GARBLED.into());
        };
        serde_json::from_slice(&text).map_err(|why| format!("{GARBLED}: {why}"))
    }

    /// Waits until the node has tried everything else.
    fn settled(&mut self, scrubs: bool) -> Result<Status, String> {
        let mut polls = 0;
        loop {
            let status = self.status()?;
            if !status.why_unreplaced.is_empty() {
                return Err(format!("a damaged file cannot be replaced: {}", status.why_unreplaced));
            }
            let is_scrubbing = scrubs && status.is_scrubbing;
            if is_scrubbing && !status.scrub_error.is_empty() {
                return Err(format!("the scrub cannot go on: {}", status.scrub_error));
            }
            let is_healing = status.unreplaced_files > 0 || status.is_healing;
            if !is_scrubbing && !is_healing {
                return Ok(status);
            }
            polls += 1;
            match (polls % POLLS_PER_PROGRESS, is_scrubbing) {
                (0, true) => eprintln!(
                    "scrubbed {} of {} MiB",
                    status.scrub_done_bytes >> 20,
                    status.scrub_bytes >> 20
                ),
                (0, false) => eprintln!("the node is trying to heal {} slots", status.damaged_slots),
                _ => {}
            }
            sleep(POLL_EVERY);
        }
    }

    fn losses(&mut self) -> Result<Vec<Loss>, String> {
        let Reply::Array(all) = self.ask(&[b"HAYPILE-DAMAGE", b"LIST"])? else { return Err(GARBLED.into()) };
        all.iter().map(|loss| Loss::parse(loss).ok_or(GARBLED.into())).collect()
    }

    /// What is left of the losses that the operator has seen.
    fn rest_of(&mut self, shown: &[Loss]) -> Result<Vec<Loss>, String> {
        let mut rest = self.losses()?;
        rest.retain(|loss| shown.iter().any(|shown| loss.is_within(shown)));
        Ok(rest)
    }

    /// Returns where the damaged files are kept.
    fn give_up(&mut self, losses: &[Loss]) -> Result<Vec<String>, String> {
        if losses.is_empty() {
            return Ok(Vec::new());
        }
        let words =
            [&b"HAYPILE-DAMAGE"[..], b"SALVAGE"].into_iter().chain(losses.iter().map(|loss| &loss.token[..]));
        let Reply::Array(places) = self.ask(&Vec::from_iter(words))? else { return Err(GARBLED.into()) };
        let shown = |place| if let Reply::Text(place) = place { String::from_utf8(place).ok() } else { None };
        Ok(places.into_iter().filter_map(shown).collect())
    }
}

pub(super) fn salvage(server: &Server, scrubs: bool, yes: bool) -> Result<ExitCode, String> {
    let mut node = Node(server.client(ANSWER_WAIT).map_err(|why| format!("{server}: {why}"))?);
    if scrubs {
        node.ask(&[b"HAYPILE-DAMAGE", b"SCRUB"])?;
    }
    let (status, shown) = (node.settled(scrubs)?, node.losses()?);
    if !shown.is_empty() {
        println!("not healed: {}", status.why_unhealed);
        shown
            .iter()
            .try_for_each(|loss| loss.print(&mut io::stdout().lock()))
            .map_err(|error| error.to_string())?;
        if !is_confirmed(yes, WARNING)? {
            return Ok(ExitCode::FAILURE);
        }
        // The rows come first: a cluster may serve no key of the slot until then.
        let mut places = std::collections::BTreeSet::from_iter(node.give_up(&shown)?);
        for loss in node.rest_of(&shown)? {
            node.ask(&[b"SELECT", loss.table.as_bytes()])?;
            loss.broken.iter().try_for_each(|name| node.ask(&[b"UNLINK", name]).map(drop))?;
        }
        let rest = node.rest_of(&shown)?;
        places.extend(node.give_up(&rest)?);
        places.iter().for_each(|place| println!("the damaged files are kept in {place}"));
    }
    match node.status()? {
        Status { damaged_slots: 0, unreplaced_files: 0, .. } => {
            println!("nothing is damaged{}", if shown.is_empty() { "" } else { " any more" });
            Ok(ExitCode::SUCCESS)
        }
        Status { slots, why_unhealed, .. } => Err(format!(
            "the slots {slots} are still damaged ({why_unhealed}). Run this on their primary, from which replicas then heal"
        )),
    }
}
