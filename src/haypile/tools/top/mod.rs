//! `haypile top`: shows the cores, shards, commands and slow commands of a running server live in a terminal.
//!
//! Uses INFO, SLOWLOG and HAYPILE-TOP like any client, so it works from another machine. Must not know the server's
//! internals.

mod keys;
mod screen;
pub mod snapshot;

use crate::failure::failed;
use clap::Parser;
use dial::access::Named;
use dial::client::Reply;
use dial::connection::Connection;
use haypile_base::limits::hot_keys::RECORDING_MAX_MS;
use screen::Change;
use snapshot::{Slow, Snapshot};
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Shows what a server does: its cores, shards, commands and slow commands.
#[derive(Parser)]
#[command(bin_name = "haypile top", disable_help_flag = true)]
pub struct Options {
    #[command(flatten)]
    server: Named,
    /// Show the busiest keys, clients, users and tables of the server or its whole cluster instead. Commands take more
    /// CPU meanwhile.
    #[arg(long)]
    keys: bool,
    /// Seconds between updates.
    #[arg(long, default_value_t = 1.0)]
    interval_s: f64,
    /// Show one interval and exit; always so if the output is not a terminal.
    #[arg(long)]
    once: bool,
    #[arg(long, action = clap::ArgAction::Help, help = "Print this help")]
    help: Option<bool>,
}

/// Number of slow commands shown.
const SLOW_SHOWN: usize = 8;
const ANSWER_WAIT: Duration = Duration::from_millis(RECORDING_MAX_MS + 10_000);

/// Runs `haypile top` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    watch(&Options::parse_from(args)).map_or_else(failed, |()| ExitCode::SUCCESS)
}

fn watch(options: &Options) -> Result<(), String> {
    let server = options.server.server()?;
    let address = server.to_string();
    let mut server = Connection::to(&server, ANSWER_WAIT);
    let interval = Duration::try_from_secs_f64(options.interval_s.clamp(0.1, 3600.0))
        .map_err(|_| "--interval-s must be a number".to_owned())?;
    let live = io::stdout().is_terminal() && !options.once;
    let height = || if live { terminal_height() } else { usize::MAX };
    if options.keys {
        let duration_ms = (interval.as_millis() as u64).min(RECORDING_MAX_MS);
        let mut next = Instant::now();
        return show(live, || {
            sleep(next.saturating_duration_since(Instant::now()));
            next = Instant::now() + interval;
            let json = server.read(&["HAYPILE-TOP", "CLUSTER", &duration_ms.to_string()])?.text();
            let rankings = serde_json::from_str(&json).map_err(|error| format!("{address}: {error}"))?;
            Ok(keys::draw(&address, &rankings, duration_ms as f64 / 1000.0, height()))
        });
    }
    let (mut before, mut at) = (take_snapshot(&mut server)?, Instant::now());
    show(live, || {
        sleep(interval);
        let now = take_snapshot(&mut server)?;
        let slow = slow(&mut server)?;
        let change = Change { before: &before, now: &now, elapsed_s: at.elapsed().as_secs_f64() };
        let text = screen::draw(&address, &change, &slow, height());
        (before, at) = (now, Instant::now());
        Ok(text)
    })
}

/// Prints one screen, or if `live` one after the other.
fn show(live: bool, mut next: impl FnMut() -> Result<String, String>) -> Result<(), String> {
    loop {
        let text = next()?;
        let text = if live { over_the_last(&text, terminal_height()) } else { text };
        match io::stdout().lock().write_all(text.as_bytes()).and_then(|()| io::stdout().flush()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => return Err(error.to_string()),
            Err(_) => return Ok(()),
            Ok(()) if live => {}
            Ok(()) => return Ok(()),
        }
    }
}

/// Number of text lines that fit on the terminal, with one left for the cursor.
fn terminal_height() -> usize {
    let rows = rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| size.ws_row);
    // Assume the usual minimum if the terminal does not report its size.
    usize::from(if rows == 0 { 24 } else { rows }).saturating_sub(1)
}

/// Adds the control sequences that replace the screen's contents by `text`, without scrolling: from the top
/// left corner, clearing each old line, and without wrapping long lines.
fn over_the_last(text: &str, height: usize) -> String {
    let lines: String = text.lines().take(height).map(|line| format!("\x1b[K{line}\n")).collect();
    format!("\x1b[?7l\x1b[H{lines}\x1b[J\x1b[?7h")
}

fn take_snapshot(server: &mut Connection) -> Result<Snapshot, String> {
    Ok(Snapshot::parse(&server.read(&["INFO", "all"])?.text()))
}

/// The newest slow commands, with the stage that was slow.
fn slow(server: &mut Connection) -> Result<Vec<Slow>, String> {
    let entries = server.read(&["SLOWLOG", "GET", &SLOW_SHOWN.to_string()])?;
    let stages = server.read(&["SLOWLOG", "STAGES", &(2 * SLOW_SHOWN).to_string()])?;
    let stage_of = |id: &Reply| {
        let of = stages.items().iter().map(Reply::items).find(|stage| stage.first() == Some(id));
        // The cause of a wait says more than its stage.
        of.and_then(|stage| stage.iter().skip(2).take(2).map(Reply::text).rfind(|word| !word.is_empty()))
            .unwrap_or_default()
    };
    let slow = |entry: &Reply| match entry.items() {
        [id, at_s, micros, words, addr, ..] => {
            let words: Vec<String> =
                words.items().iter().map(|word| word.text().escape_debug().to_string()).collect();
            let (at_s, micros, addr) = (at_s.number(), micros.number(), addr.text());
            Some(Slow { id: id.number(), at_s, micros, stage: stage_of(id), addr, command: words.join(" ") })
        }
        _ => None,
    };
    Ok(entries.items().iter().filter_map(slow).collect())
}
