//! The pause of the old servers' writes while clients switch, for `cluster_import` and `mirror`. Each of them compares
//! the keys in its own way meanwhile.

use super::source::link::Ended;
use dial::access::Server;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a pause lasts, and how often it is renewed. So writes resume by themselves if this program dies.
const PAUSE: Duration = Duration::from_secs(45);
const RENEW_EVERY: Duration = Duration::from_secs(10);
/// The pause after the end, so that nothing is written to the sources while clients switch.
const LAST_PAUSE: Duration = Duration::from_secs(3600);
const UNPAUSE_WAIT: Duration = Duration::from_secs(5);
/// How long clients wait for the target to catch up, and for a comparison of some keys.
pub const CATCH_UP_WAIT: Duration = Duration::from_secs(30);
pub const LAST_COMPARISON: Duration = Duration::from_secs(3);
// The mirror waits for both without renewing the pause.
const _: () = assert!(CATCH_UP_WAIT.as_secs() + LAST_COMPARISON.as_secs() < PAUSE.as_secs());

/// A client of a server whose writes are followed.
pub trait Source {
    fn server(&self) -> &Server;

    /// Pauses the writes of the server's clients, but not their reads. False if it cannot, and need not.
    fn pause(&mut self, time: Duration) -> Result<bool, String>;
}

#[derive(Default)]
pub struct Pause {
    /// When the sources were last told to pause.
    renewed: Option<Instant>,
    /// Those that may hold writes, by address.
    servers: BTreeMap<String, Server>,
}

impl Pause {
    pub fn begin(&mut self, sources: &mut [impl Source]) -> Result<(), Ended> {
        self.extend(sources, PAUSE).map_err(Ended::Lost)
    }

    /// Renews the pause if there is one. Work that may outlast it must call this regularly.
    pub fn keep(&mut self, sources: &mut [impl Source]) -> Result<(), String> {
        let is_due = self.renewed.is_some_and(|since| since.elapsed() > RENEW_EVERY);
        if is_due { self.extend(sources, PAUSE) } else { Ok(()) }
    }

    /// For when the target has everything. Only then may the migration's marker be removed.
    pub fn finish(&mut self, sources: &mut [impl Source]) -> Result<(), Ended> {
        self.extend(sources, LAST_PAUSE).map_err(Ended::Lost)
    }

    pub fn holds_any(&self) -> bool {
        !self.servers.is_empty()
    }

    /// Lets the clients go on at the sources.
    pub fn release(&mut self) {
        for server in std::mem::take(self).servers.into_values() {
            if let Err(why) = server.ask_once(UNPAUSE_WAIT, &["CLIENT", "UNPAUSE"]) {
                eprintln!("haypile: {server} may still hold writes, until it is sent CLIENT UNPAUSE: {why}");
            }
        }
    }

    /// Fails if the pause had already run out, because clients may then have written unnoticed.
    fn extend(&mut self, sources: &mut [impl Source], time: Duration) -> Result<(), String> {
        let before = self.renewed.replace(Instant::now());
        for source in sources {
            let paused = source.pause(time);
            // After an error, only the reply may have been lost.
            if paused != Ok(false) {
                self.servers.insert(source.server().to_string(), source.server().clone());
            }
            paused?;
        }
        let has_lasted = before.is_none_or(|since| since.elapsed() <= PAUSE);
        has_lasted.ok_or_else(|| "it has taken so long that clients write again".into())
    }
}

/// `since`: when the pause began.
pub fn announce(target: &str, since: Instant) {
    let waited = since.elapsed().as_secs_f64();
    println!(
        "Everything is in {target}; writes have waited for {waited:.1} seconds. Send the clients there now."
    );
}

/// Whether an attempt has succeeded. Without `--finish`, the operator may repeat one that has not.
pub fn has_finished(attempt: Result<(), Ended>, finishes: bool) -> Result<bool, Ended> {
    match attempt {
        Err(Ended::Lost(why)) if !finishes => {
            println!("not finished: {why}\nNothing has changed for clients. Type finish to try again");
            Ok(false)
        }
        done => done.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server, and what it answers.
    impl Source for (Server, Result<bool, String>) {
        fn server(&self) -> &Server {
            &self.0
        }

        fn pause(&mut self, _: Duration) -> Result<bool, String> {
            self.1.clone()
        }
    }

    #[test]
    fn a_pause_that_has_run_out_cannot_be_finished() {
        let (mut pause, mut sources) = (Pause::default(), [(Server::here(1, String::new()), Ok(true))]);
        assert!(pause.keep(&mut sources).is_ok() && !pause.holds_any(), "only a pause is renewed");
        pause.begin(&mut sources).expect("it pauses");
        pause.renewed = pause.renewed.map(|since| since - 2 * RENEW_EVERY);
        pause.keep(&mut sources).expect("it still holds");
        pause.renewed = pause.renewed.map(|since| since - PAUSE);
        assert!(matches!(pause.finish(&mut sources), Err(Ended::Lost(_))));
    }

    #[test]
    fn a_server_whose_reply_is_lost_counts_as_paused() {
        for (answer, holds) in [(Ok(false), false), (Err("lost".to_owned()), true)] {
            let mut pause = Pause::default();
            assert_eq!(pause.begin(&mut [(Server::here(1, String::new()), answer)]).is_err(), holds);
            assert_eq!(pause.holds_any(), holds);
        }
    }
}
