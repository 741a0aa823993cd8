//! What a running import or capture shares with its operator: the signals that stop it, the word that finishes it, and the
//! problems that it retries.

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use std::io::{self, BufRead};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Sets `stop` at the first SIGINT or SIGTERM. The second one ends the process at once.
pub fn stop_on_signal(stop: &Arc<AtomicBool>) -> Result<(), String> {
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_shutdown(signal, 1, stop.clone())
            .and_then(|_| flag::register(signal, stop.clone()))
            .map_err(|error| format!("watching for signals: {error}"))?;
    }
    Ok(())
}

/// A flag that is set whenever the operator types `finish`.
pub fn typed() -> Arc<AtomicBool> {
    let typed = Arc::new(AtomicBool::new(false));
    let heard = typed.clone();
    // The thread waits for input until the process ends.
    thread::spawn(move || {
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            if line.trim() == "finish" {
                heard.store(true, Ordering::Relaxed);
            }
        }
    });
    typed
}

/// The current problem of a source or target, which is printed once however often an attempt fails with it.
#[derive(Default)]
pub struct Problem(String);

impl Problem {
    /// Notes the problem of `subject`, and prints it if it is new. An empty `why` says that there is none any more.
    pub fn report(&mut self, subject: &str, why: &str) {
        if self.0 != why {
            why.clone_into(&mut self.0);
            if !why.is_empty() {
                eprintln!("haypile: {subject}: {why}; trying again");
            }
        }
    }
}
