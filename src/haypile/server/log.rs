//! The server's own log lines: where they are written, as text or as JSON.

use haypile_base::config::{Config, LogFormat};
use haypile_base::util::denied::explained;
use haypile_base::util::locked;
use haypile_frontend::conn::shared::LevelHandle;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::time::SystemTime;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriter};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

/// Sends log lines to standard error or the configured file, as text or JSON. Returns the handle that changes the
/// level.
pub fn start(config: &Config) -> Result<LevelHandle, String> {
    let (writer, ansi) = if config.logfile.is_empty() {
        (BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal())
    } else {
        let file = LogFile::open(config.logfile.clone().into()).map_err(explained);
        (BoxMakeWriter::new(file.map_err(|error| format!("opening {}: {error}", config.logfile))?), false)
    };
    let (level, handle) = reload::Layer::new(config.loglevel.filter());
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(OneLine(writer))
        .with_timer(SystemTime)
        .with_target(false)
        .with_thread_names(true);
    let lines = match config.log_format {
        LogFormat::Json => lines.json().boxed(),
        LogFormat::Text => lines.with_ansi(ansi).boxed(),
    };
    // The Raft library logs each of its steps. The module `registry` logs what an operator needs.
    let lines = lines.with_filter(filter_fn(|line| !line.target().starts_with("openraft")));
    tracing_subscriber::registry().with(level).with(lines).init();
    Ok(handle)
}

/// Keeps each event on one line, and escapes control characters that a client or another node may have put into it. An
/// event is written with one call.
struct OneLine<W>(W);

impl<'w, W: MakeWriter<'w>> MakeWriter<'w> for OneLine<W> {
    type Writer = OneLine<W::Writer>;

    fn make_writer(&'w self) -> Self::Writer {
        OneLine(self.0.make_writer())
    }
}

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        let mut line = String::with_capacity(event.len());
        for (at, char) in text.char_indices() {
            match char {
                '\n' => line.push_str("\\n"),
                '\x1b' if is_colour(&text[at + 1..]) => line.push(char),
                // Escaped as in JSON, so that a JSON line stays valid.
                _ if char.is_control() => line.push_str(&format!("\\u{:04x}", u32::from(char))),
                _ => line.push(char),
            }
        }
        line.push('\n');
        self.0.write_all(line.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Whether what follows an escape only chooses a colour, as in lines for a terminal.
fn is_colour(sequence: &str) -> bool {
    let rest =
        sequence.strip_prefix('[').map(|rest| rest.trim_start_matches(|char: char| char.is_ascii_digit()));
    rest.is_some_and(|rest| rest.starts_with('m'))
}

/// A log file that is opened again when its path leads to another file or to none, as after a rotation.
struct LogFile {
    path: PathBuf,
    open: Mutex<Arc<File>>,
}

impl LogFile {
    fn open(path: PathBuf) -> io::Result<LogFile> {
        let open = Mutex::new(Arc::new(append_to(&path)?));
        Ok(LogFile { path, open })
    }
}

fn append_to(path: &PathBuf) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

impl MakeWriter<'_> for LogFile {
    type Writer = Arc<File>;

    fn make_writer(&self) -> Arc<File> {
        let mut open = locked(&self.open);
        let file = |of: Metadata| (of.dev(), of.ino());
        let is_there = std::fs::metadata(&self.path).map(file).ok() == open.metadata().map(file).ok();
        // If the new file cannot be created, lines go on in the old one.
        if !is_there && let Ok(new) = append_to(&self.path) {
            *open = Arc::new(new);
        }
        open.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_go_on_in_a_new_file_when_the_old_one_is_moved_away() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, moved) = (dir.path().join("log"), dir.path().join("log.1"));
        let log = LogFile::open(path.clone()).expect("it is writable");
        let write = |line: &[u8]| log.make_writer().write_all(line).expect("it is writable");
        write(b"a\n");
        write(b"b\n");
        std::fs::rename(&path, &moved).expect("it is there");
        write(b"c\n");
        assert_eq!(std::fs::read(moved).expect("it is there"), b"a\nb\n");
        assert_eq!(std::fs::read(path).expect("it is there"), b"c\n");
    }
}
