//! The last step: all keys are compared, the source pauses its clients' writes, and the target gets the last ones.

use super::follow::Follower;
use super::side::primary::Primary;
use crate::tools::migrate::cutover::{CATCH_UP_WAIT, LAST_COMPARISON, Pause, Source, announce};
use crate::tools::migrate::source::link::Ended;
use dial::access::Server;
use std::time::{Duration, Instant};

/// How often it begins again because of a disruption.
const ATTEMPTS_MAX: usize = 3;

/// After `Ended::Lost`, clients go on at the source, and a later attempt may succeed.
pub fn finish(follower: &mut Follower) -> Result<(), Ended> {
    for _ in 0..ATTEMPTS_MAX {
        follower.ask_for_comparison();
        follower.settle()?;
        let (disruptions, mut pause) = (follower.disruptions(), Pause::default());
        let Err(ended) = switch(follower, &mut pause) else { return Ok(()) };
        pause.release();
        if !matches!(ended, Ended::Lost(_)) || follower.disruptions() == disruptions {
            return Err(ended);
        }
    }
    Err(Ended::Lost("slots or primaries keep changing".into()))
}

fn switch(follower: &mut Follower, pause: &mut Pause) -> Result<(), Ended> {
    let (began, from, to) = (Instant::now(), follower.copier.source.name(), follower.copier.target.name());
    // It gives up by then, so the pause needs no renewal.
    let limit = Some(began + CATCH_UP_WAIT);
    pause.begin(follower.copier.source.primaries())?;
    follower.catch_up(limit)?;
    let changes = follower.copier.changes;
    let compared = follower.compare_for(LAST_COMPARISON)?;
    follower.catch_up(limit)?;
    if follower.copier.changes != changes {
        return Err(Ended::Lost(format!("clients still write to {from}")));
    }
    if let Some(name) = &follower.copier.differing {
        return Err(Ended::Lost(format!("key {name} has differed: does something else write to {to}?")));
    }
    pause.finish(follower.copier.source.primaries())?;
    follower.marker.remove(&mut *follower.copier.target)?;
    println!("{compared} keys were compared again while writes were held");
    announce(to, began);
    let addresses: Vec<&str> =
        follower.copier.source.primaries().iter().map(|primary| &*primary.address).collect();
    println!(
        "For another hour {from} holds writes. To stay there instead: CLIENT UNPAUSE at {}",
        addresses.join(", ")
    );
    Ok(())
}

impl Source for Primary {
    fn server(&self) -> &Server {
        &self.server
    }

    fn pause(&mut self, time: Duration) -> Result<bool, String> {
        self.ask(0, &["CLIENT", "PAUSE", &time.as_millis().to_string(), "WRITE"]).map(|_| true)
    }
}
