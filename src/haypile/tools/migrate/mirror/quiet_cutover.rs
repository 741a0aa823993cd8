//! The last step for a source that is followed by its keyspace events. It cannot be paused, so the operator stops its
//! clients, and this checks that they have stopped.
//!
//! Events prove nothing: the server may publish only some classes of them, and some commands raise none. So all keys are
//! compared after the last write. A short comparison is enough only if the operator vouches for the events, and one under
//! load has just found nothing that they had missed.

use super::activity::Activity;
use super::follow::Follower;
use crate::tools::migrate::source::link::Ended;
use std::time::{Duration, Instant};

/// For so long nothing may be written, and a short comparison lasts as long.
const QUIET: Duration = Duration::from_secs(3);
const WAIT_MAX: Duration = Duration::from_secs(60);

/// What the source had done until some moment.
#[derive(Clone, PartialEq, Eq)]
pub struct Seen {
    activity: Activity,
    events: u64,
    disruptions: u64,
}

impl Seen {
    fn now(follower: &mut Follower) -> Result<Seen, Ended> {
        let activity = Activity::read(&mut *follower.copier.source).map_err(Ended::Lost)?;
        Ok(Seen { activity, events: follower.copier.changes, disruptions: follower.disruptions() })
    }

    fn has_writes_since(&self, before: &Seen) -> bool {
        self.activity.has_writes_since(&before.activity) || self.events != before.events
    }

    /// Whether nothing is known to have happened that events would miss.
    fn has_only_events_since(&self, before: &Seen) -> bool {
        let (now, then) = (&self.activity, &before.activity);
        self.disruptions == before.disruptions
            && now.silent.is_some()
            && (&now.silent, &now.emptying) == (&then.silent, &then.emptying)
    }
}

/// `verified`: the beginning of the last comparison, if events had named all that it found. After `Ended::Lost`, a later
/// attempt may succeed.
pub fn finish(
    follower: &mut Follower,
    trusts_events: bool,
    verified: &mut Option<Seen>,
) -> Result<(), Ended> {
    follower.settle()?;
    let compared = match verified.take() {
        Some(since) => compare_some(follower, since, verified)?,
        None => None,
    };
    match compared {
        Some(keys) => println!(
            "{keys} keys were compared after the last write. For the others, the earlier comparison and the events count"
        ),
        None => compare_all(follower, trusts_events, verified)?,
    }
    follower.marker.remove(&mut *follower.copier.target)?;
    let (from, to) = (follower.copier.source.name(), follower.copier.target.name());
    println!("Everything is in {to}. Send the clients there now.");
    println!("Nothing keeps them from writing to {from}, and what they write there from now on is lost");
    println!("Do not run this import again: it would undo what they write to {to}");
    Ok(())
}

/// Returns the number of keys, or None if all have to be compared.
fn compare_some(
    follower: &mut Follower,
    since: Seen,
    verified: &mut Option<Seen>,
) -> Result<Option<u64>, Ended> {
    let (before, began) = (Seen::now(follower)?, Instant::now());
    if !before.has_only_events_since(&since) {
        return Ok(None);
    }
    let keys = follower.compare_for(QUIET)?;
    let after = observe(follower, began)?;
    if !after.has_only_events_since(&since) || !follower.copier.unnamed.is_empty() {
        return Ok(None);
    }
    if after.has_writes_since(&before) {
        *verified = Some(since);
        return Err(still_written(follower, "a few seconds"));
    }
    Ok(Some(keys))
}

fn compare_all(
    follower: &mut Follower,
    trusts_events: bool,
    verified: &mut Option<Seen>,
) -> Result<(), Ended> {
    let (before, began) = (Seen::now(follower)?, Instant::now());
    follower.ask_for_comparison();
    follower.settle()?;
    let after = observe(follower, began)?;
    if after.disruptions != before.disruptions {
        return Err(Ended::Lost("the comparison was interrupted".into()));
    }
    let is_all_named = follower.copier.unnamed.is_empty();
    if !after.has_writes_since(&before) {
        // Without the counter, keys that differ are the only sign of writes that raise no event.
        if after.activity.writes.is_none() && !is_all_named {
            return Err(Ended::Lost(
                "keys have differed without an event, so clients may still write".into(),
            ));
        }
        println!("all keys were compared after the last write");
        return Ok(());
    }
    let seconds = began.elapsed().as_secs();
    if !trusts_events {
        return Err(still_written(follower, &format!("about {seconds} seconds")));
    }
    if is_all_named && after.events > before.events && after.has_only_events_since(&before) {
        *verified = Some(before);
        return Err(still_written(follower, "a few seconds"));
    }
    Err(still_written(
        follower,
        &format!("about {seconds} seconds, since its events do not show every write"),
    ))
}

/// Follows until the source has been watched long enough.
fn observe(follower: &mut Follower, since: Instant) -> Result<Seen, Ended> {
    while since.elapsed() < QUIET {
        follower.step()?;
    }
    follower.catch_up(Some(Instant::now() + WAIT_MAX))?;
    Seen::now(follower)
}

fn still_written(follower: &Follower, time: &str) -> Ended {
    let from = follower.copier.source.name();
    Ended::Lost(format!("clients still write to {from}. Stop them: the last comparison then takes {time}"))
}
