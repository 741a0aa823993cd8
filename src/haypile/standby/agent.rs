//! The thread with which a node of a standby runs the rounds, whenever no other node does.

use super::fork::Fork;
use super::site::{Gateway, Site};
use super::slots::{Own, REPLACED, TERM_SHIFT, digests};
use super::source::CutAnswer;
use super::{apply, copy, rejoin, stage};
use crate::cluster_backup::agent::Agent as Node;
use crate::cluster_backup::cut::{Cut, NodeAtCut, RETRY_AFTER, digest};
use haypile_base::limits::cluster_backup::STALL_MAX;
use haypile_base::limits::standby::{ANSWER_WAIT, DAMAGE_CHECK_EVERY, ROUND_EVERY};
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::set::{self, TableSlots};
use haypile_base::sometimes;
use haypile_base::util::locked;
use haypile_cluster::backups::Settings;
use haypile_cluster::entries::to_json;
use haypile_cluster::shared::messages::Request as SharedRequest;
use haypile_cluster::standby::store::Store;
use haypile_cluster::standby::{Data, Progress, Report, Stage, Standby};
use haypile_control::cluster_backup::messages::SourceRequest;
use haypile_io::runtime::executor::release_thread;
use haypile_replication::protocol::position::SlotName;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_secs(1);
/// A failover at either site is no reason for an alarm.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// How often users and functions are set again although those of the source are the same.
const SHARED_EVERY: Duration = Duration::from_secs(30);
/// Where the source's logs ended at the last decided round.
const LOGS: &str = "~standby/logs";

type Logs = BTreeMap<String, NodeAtCut>;

pub fn run(node: &Node) {
    if let Err(error) = release_thread() {
        tracing::warn!(%error, "a standby follows its source only on the CPUs that no core has");
    }
    let store = node.store();
    loop {
        sleep(POLL_EVERY);
        if !node.published.is_standby() {
            continue;
        }
        match store.lock("agent") {
            Ok(Some(lock)) => {
                tracing::info!("this node follows the source for the standby");
                let mut memory = Memory::default();
                while node.published.is_standby() && lock.is_held() == Ok(true) {
                    let outcome = Agent::begin(node, &store, &mut memory)
                        .and_then(|agent| agent.map_or(Ok(()), Agent::run));
                    if let Err(why) = outcome {
                        memory.fail(&store, &why);
                        memory.look_for_damage(|| unreadable(node, &store));
                    }
                    sleep(memory.pause());
                }
            }
            Ok(None) => {}
            // The replication thread reports a registry that fails.
            Err(why) => tracing::debug!(why, "it is unknown whether this node should follow the source"),
        }
    }
}

/// Only these are given up before the source has answered. If it is lost, a damaged slot is better than none.
fn unreadable(node: &Node, store: &Store) -> TableSlots {
    // A registry that fails is reported by the rounds.
    let Ok(known) = store.known() else { return TableSlots::new() };
    let standby = known.map.standby().cloned();
    standby.map(|standby| Own::unreadable(node.login(), known, &standby)).unwrap_or_default()
}

/// What outlasts a failure.
#[derive(Default)]
struct Memory {
    /// Since when no round has been completed, and the last reason that was reported.
    failing: Option<(Instant, String)>,
    /// Since when the logs lack records that a missing node of the source may have.
    lacking_since: Option<Instant>,
    /// The slots that must be copied again, because of their damage or of what they have staged.
    unfit: TableSlots,
    /// When the nodes were last asked for damaged slots, and their answer.
    damaged: Option<(Instant, TableSlots)>,
    /// The source's, once they are followed.
    settings: Arc<Settings>,
    /// When its users and functions were last set, and why that has failed.
    shared: Option<(Instant, Option<String>)>,
}

impl Memory {
    fn pause(&self) -> Duration {
        self.failing
            .as_ref()
            .map_or(RETRY_AFTER, |(since, _)| (since.elapsed() / 4).clamp(RETRY_AFTER / 6, POLL_EVERY))
    }

    fn look_for_damage(&mut self, look: impl FnOnce() -> TableSlots) {
        if self.damaged.as_ref().is_some_and(|(at, _)| at.elapsed() < DAMAGE_CHECK_EVERY) {
            return;
        }
        let damaged = look();
        let (_, before) = self.damaged.replace((Instant::now(), damaged.clone())).unzip();
        self.unfit = set::union(&self.unfit, &set::common(&damaged, &before.unwrap_or_default()));
    }

    fn fail(&mut self, store: &Store, why: &str) {
        tracing::debug!(why, "a round of the standby has failed");
        let (since, reported) = self.failing.get_or_insert_with(|| (Instant::now(), String::new()));
        if since.elapsed() < REPORT_AFTER || reported == why {
            return;
        }
        tracing::error!(why, "the standby does not follow its source");
        let noted = store.map().and_then(|map| {
            let Some(standby) = map.standby() else { return Ok(()) };
            store
                .change_progress(standby, &[], |progress| {
                    Ok(Progress { error: Some(why.into()), ..progress })
                })
                .map(drop)
        });
        match noted {
            Ok(()) => *reported = why.into(),
            Err(why) => tracing::debug!(why, "the other nodes do not know why"),
        }
    }
}

/// One term. It ends with the first failure at this site.
struct Agent<'a> {
    node: &'a Node,
    store: &'a Store,
    memory: &'a mut Memory,
    /// Of this cluster.
    id: String,
    standby: Standby,
    progress: Progress,
    own: Own,
    gateway: Gateway,
    source: Site,
    logs: Logs,
    round: u64,
}

impl<'a> Agent<'a> {
    /// None while there is nothing to follow.
    fn begin(node: &'a Node, store: &'a Store, memory: &'a mut Memory) -> Result<Option<Agent<'a>>, String> {
        let known = store.known()?;
        let is_following = known.progress.as_ref().is_some_and(|progress| progress.stage == Stage::Following);
        let Some(standby) = known.map.standby().filter(|_| is_following).cloned() else { return Ok(None) };
        let progress = store.change_progress(&standby, &[], |progress| match progress.stage {
            Stage::Following => Ok(Progress { term: progress.term + 1, ..progress }),
            Stage::Stopped | Stage::Promoting(_) => Err(REPLACED.into()),
        })?;
        let (id, round) = (known.id.clone(), u64::from(progress.term) << TERM_SHIFT);
        let own = Own::load(node.login(), known, &standby, progress.term, &memory.unfit)?;
        let logs = if progress.round > 0 { store.get(LOGS)?.unwrap_or_default() } else { Logs::new() };
        let (gateway, source) =
            (Gateway::new(node.login(), standby.source.clone()), Site::new(node.login(), BTreeMap::new()));
        let mut agent =
            Agent { node, store, memory, id, standby, progress, own, gateway, source, logs, round };
        if agent.standby.data == Data::OfSource {
            agent.recover()?;
        }
        agent.own.release().map(|()| Some(agent))
    }

    /// Completes the last decided round, and keeps clients from the tables that cannot get there.
    fn recover(&mut self) -> Result<(), String> {
        // If the source was the standby before, its report has kept the logs from which the last writes here were saved.
        self.store.forget_standbys(Some(&self.standby.source))?;
        let unfit = self.drop_unfit()?;
        // What is staged changes what the slots hold.
        if self.own.slots.values().any(|slot| slot.head.is_some_and(|head| head.staged.is_some())) {
            self.apply(self.progress.round)?;
            let (known, term) = (self.store.known()?, self.progress.term);
            self.own = Own::load(self.node.login(), known, &self.standby, term, &unfit)?;
        }
        // A slot is behind if all its copies have lost synced records.
        self.set_copying(&self.standby.copying | &self.own.differing(&self.progress))
    }

    fn apply(&mut self, round: u64) -> Result<(), String> {
        let applied = apply::run(&mut self.own, round);
        self.memory.unfit = set::union(&self.memory.unfit, &locked(&self.own.nodes.unfit));
        applied
    }

    /// Returns the slots that it has given up.
    fn drop_unfit(&mut self) -> Result<TableSlots, String> {
        let mut unfit = self.memory.unfit.clone();
        unfit.retain(|table, _| self.standby.follows(*table));
        if !unfit.is_empty() {
            tracing::warn!(
                slots = set::count(&unfit),
                "some slots of the standby are damaged, so they are copied"
            );
            self.copy_again(&unfit)?;
            self.memory.damaged = None;
        }
        self.memory.unfit.clear();
        Ok(unfit)
    }

    fn copy_again(&mut self, slots: &TableSlots) -> Result<(), String> {
        self.set_copying(self.standby.copying.iter().chain(slots.keys()).copied().collect())?;
        self.own.forget(slots)
    }

    fn run(mut self) -> Result<(), String> {
        loop {
            let (began, map) = (Instant::now(), self.store.map()?);
            let Some(standby) = map.standby().filter(|of| of.since_ms == self.standby.since_ms) else {
                return Ok(());
            };
            self.standby = standby.clone();
            self.own.take_map(map)?;
            if self.standby.data != Data::OfSource {
                self.rejoin()?;
                self.recover()?;
            }
            // A source that is away needs no new term here.
            let answer = match self.cut() {
                Ok(answer) => answer,
                Err(why) => {
                    self.memory.fail(self.store, &format!("the source: {why}"));
                    self.change_progress(&[], |progress| progress)?;
                    self.own.release()?;
                    sleep(self.memory.pause());
                    continue;
                }
            };
            self.take_back(answer.last_before);
            let is_urgent = answer.is_handing_over;
            if !self.follow_settings(&answer.cut.settings)? {
                return Ok(());
            }
            let has_copied = self.round(answer)?;
            if self.memory.failing.take().is_some_and(|(_, reported)| !reported.is_empty()) {
                tracing::info!("the standby follows its source again");
            }
            if !has_copied {
                sleep(if is_urgent { ROUND_EVERY / 10 } else { ROUND_EVERY }.saturating_sub(began.elapsed()));
            }
        }
    }

    fn addresses(&self) -> Vec<String> {
        self.standby.addresses.iter().chain(self.logs.values().map(|at| &at.address)).cloned().collect()
    }

    /// Fails if another term has begun.
    fn change_progress(
        &mut self,
        others: &[(&str, &str)],
        change: impl Fn(Progress) -> Progress,
    ) -> Result<(), String> {
        let term = self.progress.term;
        let checked = |progress: Progress| {
            if progress.term == term { Ok(change(progress)) } else { Err(REPLACED.into()) }
        };
        self.progress = self.store.change_progress(&self.standby, others, checked)?;
        Ok(())
    }

    /// Sets the tables that are being copied, and waits until the primaries know.
    fn set_copying(&mut self, copying: BTreeSet<TableId>) -> Result<(), String> {
        if (&copying, Data::OfSource) == (&self.standby.copying, self.standby.data) {
            return Ok(());
        }
        let what =
            if copying.is_empty() { "has all slots of its source" } else { "copies slots of its source" };
        let map = self.store.change_standby(what, |now| match now {
            Some(now) if now.since_ms == self.standby.since_ms => {
                Ok(Some(Standby { copying: copying.clone(), data: Data::OfSource, ..now.clone() }))
            }
            _ => Err(REPLACED.into()),
        })?;
        self.standby = map.standby().cloned().ok_or(REPLACED)?;
        let failures = self.own.nodes.site.await_map(&map);
        self.own.take_map(map)?;
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    fn rejoin(&mut self) -> Result<(), String> {
        let request = SourceRequest::Fork { standby: self.id.clone() };
        let fork: Option<Fork> =
            self.gateway.ask(&self.standby.addresses, request).map_err(|why| format!("the source: {why}"))?;
        let fork = fork.ok_or("the source was not promoted in place of this cluster")?;
        rejoin::run(&mut self.own, &self.standby, &fork)?;
        self.own.confirm()?;
        let missing = self.own.missing(|_| true);
        let digests = digests(self.own.reached().filter(|((table, _), _)| !missing.contains_key(table)));
        (self.round, self.logs) = (self.round + 1, fork.nodes);
        let (round, moment_ms, count) = (self.round, fork.moment_ms, set::count(&missing));
        let whole_ms = if count == 0 { moment_ms } else { 0 };
        self.change_progress(&[(LOGS, &to_json(&self.logs))], |progress| Progress {
            round,
            moment_ms,
            whole_ms,
            digests: digests.clone(),
            missing: count,
            error: None,
            ..progress
        })?;
        self.set_copying(missing.into_keys().collect())
    }

    fn cut(&mut self) -> Result<CutAnswer, String> {
        let report = Report {
            address: self.own.nodes.site.addresses.values().min().cloned().unwrap_or_default(),
            safe_until_ms: self.progress.safe_until_ms(),
            is_whole: self.progress.is_whole(&self.standby),
            follows: true,
            logs: self.logs.iter().map(|(id, at)| (id.clone(), at.logs.ends.clone())).collect(),
        };
        let request =
            SourceRequest::Cut { standby: self.id.clone(), report, settings: digest(&self.memory.settings) };
        let mut answer: CutAnswer = self.gateway.ask(&self.addresses(), request)?;
        let cut = &mut answer.cut;
        cut.settings = answer.settings.take().map_or_else(|| self.memory.settings.clone(), Arc::new);
        if cut.settings.slots().count() != cut.positions.len() {
            return Err("its cut does not fit its tables".into());
        }
        if let Some(table) = cut.missing.0.keys().find(|table| self.standby.follows(**table)) {
            return Err(format!("it does not serve all slots of table {}", table.0));
        }
        self.source.addresses = cut.nodes.iter().map(|(id, at)| (id.clone(), at.address.clone())).collect();
        self.source.bytes_per_second = self.standby.bytes_per_second;
        Ok(answer)
    }

    /// The request to hand over may reach the source after the switchover has been given up. No site would take writes.
    fn take_back(&mut self, handed_over_at: Option<u64>) {
        let Some(since_ms) = handed_over_at.filter(|ms| *ms <= self.progress.given_up) else { return };
        let request = SourceRequest::TakeBack { standby: self.id.clone(), since_ms };
        if let Err(why) = self.gateway.ask::<Vec<String>>(&self.addresses(), request) {
            tracing::debug!(why, "the source still refuses writes, so the next round asks it again");
        }
    }

    /// False if this cluster has other tables now.
    fn follow_settings(&mut self, settings: &Arc<Settings>) -> Result<bool, String> {
        let is_due = self.memory.shared.as_ref().is_none_or(|(at, _)| at.elapsed() > SHARED_EVERY);
        let (map, tables) = (&self.own.nodes.map, settings.tables.iter());
        let has_tables = tables
            .filter(|of| self.standby.follows(of.number))
            .all(|of| map.tables().any(|own| own == of.number));
        if *settings == self.memory.settings && !is_due && has_tables {
            return Ok(true);
        }
        let map = self.store.follow_tables(&settings.tables)?;
        if map.epoch() != self.own.nodes.map.epoch() {
            self.own.nodes.site.await_map(&map);
            return Ok(false);
        }
        // The keys matter more, so they are followed in any case.
        let failure = self
            .follow_shared(settings)
            .err()
            .map(|why| format!("the users or functions are not followed: {why}"));
        if let Some(why) =
            failure.as_ref().filter(|_| self.memory.shared.as_ref().is_none_or(|(_, last)| *last != failure))
        {
            tracing::error!(why, "the standby lacks settings of its source");
        }
        (self.memory.settings, self.memory.shared) = (settings.clone(), Some((Instant::now(), failure)));
        Ok(true)
    }

    fn follow_shared(&self, settings: &Settings) -> Result<(), String> {
        let cutter = self.node.cutter(None)?;
        let (known, mut requests) = (cutter.description(), Vec::new());
        if known.settings.functions != settings.functions {
            requests.push(SharedRequest::RestoreFunctions(settings.functions.clone()));
        }
        if known.settings.users != settings.users {
            requests.push(SharedRequest::RestoreUsers(settings.users.clone().unwrap_or_default()));
        }
        let Peer { host, port } =
            known.nodes.get(&self.node.id).and_then(|own| Peer::parse(own)).ok_or("it has no address")?;
        requests.iter().try_for_each(|request| {
            let asked = self.node.login()(&host, port)?.ask_once(3 * ANSWER_WAIT, &request.words());
            asked.map(drop).map_err(|why| why.to_string())
        })
    }

    /// Returns whether slots were copied.
    fn round(
        &mut self,
        CutAnswer { cut, has_all_nodes, last_before, .. }: CutAnswer,
    ) -> Result<bool, String> {
        self.memory.look_for_damage(|| self.own.nodes.site.damaged());
        self.drop_unfit()?;
        self.own.confirm()?;
        self.round += 1;
        let missing = self.missing();
        let round = stage::Round {
            number: self.round,
            standby: &self.id,
            source: &self.source,
            cut: &cut,
            before: &self.logs,
        };
        let lacking = stage::run(&mut self.own, &round, &missing)?;
        self.give_up(&lacking, has_all_nodes)?;
        self.own.confirm()?;
        let missing = self.missing();
        self.decide(&cut, &missing, last_before)?;
        self.apply(self.round)?;
        self.own.release()?;
        self.set_copying(missing.keys().copied().collect())?;
        if !missing.is_empty() {
            copy::run(&mut self.own, &self.source, &cut, &missing)?;
        }
        Ok(!missing.is_empty())
    }

    fn missing(&self) -> TableSlots {
        self.own.missing(|table| self.standby.copying.contains(&table))
    }

    /// Has these slots copied, unless a node of the source that may have their records could be back soon.
    fn give_up(&mut self, lacking: &TableSlots, has_all_nodes: bool) -> Result<(), String> {
        if !lacking.is_empty() {
            if !has_all_nodes
                && self.memory.lacking_since.get_or_insert_with(Instant::now).elapsed() < STALL_MAX
            {
                return Err(format!(
                    "the nodes of the source that answer lack records of slots {}",
                    set::shown_all(lacking)
                ));
            }
            tracing::warn!(
                which = %set::shown_all(lacking),
                slots = set::count(lacking),
                "the logs of the source do not continue some slots, so they are copied"
            );
            self.copy_again(lacking)?;
        }
        self.memory.lacking_since = None;
        Ok(())
    }

    fn decide(&mut self, cut: &Cut, missing: &TableSlots, last_before: Option<u64>) -> Result<(), String> {
        let is_reached = |(table, _): &SlotName| self.standby.follows(*table) && !missing.contains_key(table);
        let digests = digests(
            cut.settings.slots().zip(cut.positions.iter().copied()).filter(|(slot, _)| is_reached(slot)),
        );
        let (logs, round, missing) = (to_json(&cut.nodes), self.round, set::count(missing));
        let others: &[_] = if logs == to_json(&self.logs) { &[] } else { &[(LOGS, &*logs)] };
        let error = self.memory.shared.as_ref().and_then(|(_, failure)| failure.clone());
        self.change_progress(others, |progress| Progress {
            round,
            moment_ms: cut.time_ms,
            whole_ms: if missing == 0 { cut.time_ms } else { progress.whole_ms },
            digests: digests.clone(),
            missing,
            last_before,
            error: error.clone(),
            ..progress
        })?;
        sometimes!(StandbyRoundDecided);
        self.logs.clone_from(&cut.nodes);
        Ok(())
    }
}
