//! The last step: all keys are compared, the source pauses its clients' writes, and the target gets the last ones.

use super::follow::Follower;
use crate::tools::migrate::source::link::Ended;
use dial::access::Server;
use std::time::{Duration, Instant};

/// Writes resume after this if the program dies. It gives up earlier, after `WAIT_MAX`.
const PAUSE: Duration = Duration::from_secs(45);
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The pause after the end, so that nothing is written to the source while clients switch.
const LAST_PAUSE: Duration = Duration::from_secs(3600);
const LAST_COMPARISON: Duration = Duration::from_secs(3);
const UNPAUSE_WAIT: Duration = Duration::from_secs(5);
/// How often it begins again because of a disruption.
const ATTEMPTS_MAX: usize = 3;

/// After `Ended::Lost`, clients go on at the source, and a later attempt may succeed.
pub fn finish(follower: &mut Follower) -> Result<(), Ended> {
    for _ in 0..ATTEMPTS_MAX {
        follower.ask_for_comparison();
        follower.settle()?;
        let disruptions = follower.disruptions();
        let paused: Vec<Server> =
            follower.copier.source.primaries().iter().map(|primary| primary.server.clone()).collect();
        let Err(ended) = switch(follower) else { return Ok(()) };
        for server in paused {
            if let Err(why) = server.ask_once(UNPAUSE_WAIT, &["CLIENT", "UNPAUSE"]) {
                eprintln!("haypile: {server} may still hold writes, until it is sent CLIENT UNPAUSE: {why}");
            }
        }
        if !matches!(ended, Ended::Lost(_)) || follower.disruptions() == disruptions {
            return Err(ended);
        }
    }
    Err(Ended::Lost("slots or primaries keep changing".into()))
}

fn switch(follower: &mut Follower) -> Result<(), Ended> {
    let (began, from, to) = (Instant::now(), follower.copier.source.name(), follower.copier.target.name());
    let limit = Some(began + WAIT_MAX);
    pause(follower, PAUSE)?;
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
    pause(follower, LAST_PAUSE)?;
    if began.elapsed() > PAUSE {
        return Err(Ended::Lost("it has taken so long that clients write again".into()));
    }
    follower.marker.remove(&mut *follower.copier.target)?;
    let waited = began.elapsed().as_secs_f64();
    println!("{compared} keys were compared again while writes were held");
    println!(
        "Everything is in {to}; writes have waited for {waited:.1} seconds. Send the clients there now."
    );
    let addresses: Vec<&str> =
        follower.copier.source.primaries().iter().map(|primary| &*primary.address).collect();
    println!(
        "For another hour {from} holds writes. To stay there instead: CLIENT UNPAUSE at {}",
        addresses.join(", ")
    );
    Ok(())
}

fn pause(follower: &mut Follower, time: Duration) -> Result<(), Ended> {
    for primary in follower.copier.source.primaries() {
        primary.ask(0, &["CLIENT", "PAUSE", &time.as_millis().to_string(), "WRITE"]).map_err(Ended::Lost)?;
    }
    Ok(())
}
