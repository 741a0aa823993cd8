//! `haypile export`: writes a snapshot of a node to an RDB file. It asks for the snapshot as a Redis replica would.

use super::target::node::NodeOptions;
use crate::failure::failed;
use clap::Parser;
use dial::access::Server;
use dial::client::{Failure, ask_for_status};
use dial::refusal::Refusal;
use dial::stream::Stream;
use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use haypile_base::util::progress::Progress;
use haypile_commands::types::dump::Reader;
use haypile_replication::to_redis::rdb_file::NOTE_WITHOUT_TIMES;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// Writes all databases and functions of a server to an RDB file, as of one moment. The server goes on meanwhile.
#[derive(Parser)]
#[command(bin_name = "haypile export", disable_help_flag = true)]
pub struct Options {
    /// The file to write. It gets this name only when it is complete, and replaces an existing RDB file, but no
    /// other.
    file: PathBuf,
    /// The oldest server that must be able to load the file. The first has no expiry times of single fields.
    #[arg(long = "for", value_name = "SERVER", default_value = "redis-7.0")]
    reader: For,
    /// Accept a file with only the slots that the server has, if it is in a cluster or in sharding mode and lacks some.
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    from: NodeOptions,
    #[arg(long, action = clap::ArgAction::Help, help = "Print this help")]
    help: Option<bool>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum For {
    #[value(name = "redis-7.0")]
    Redis7,
    #[value(name = "redis-7.4")]
    Redis74,
    #[value(name = "redis-8.8")]
    Redis88,
    #[value(name = "valkey-9")]
    Valkey9,
}

impl For {
    /// The REPLCONF option that requests such a file. Earlier builds know only the first.
    fn option(self) -> [String; 2] {
        let reader = match self {
            For::Redis7 => return ["version".into(), "7.0.0".into()],
            For::Redis74 => Reader::Redis74,
            For::Redis88 => Reader::Redis88,
            For::Valkey9 => Reader::Valkey9,
        };
        ["rdb-version".into(), reader.version().to_string()]
    }
}

/// The server sends a heartbeat at least once a second.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const READ_BYTES: usize = 256 << 10;
const LINE_MAX_BYTES: usize = 1024;
/// The name of the server and the version of the format.
const RDB_START_BYTES: u64 = 9;
const MARK_BYTES: usize = 40;
/// How much of the end of the snapshot is inspected: the end mark, the checksum, and a note before them.
const END_BYTES: usize = 128;

/// Runs `haypile export` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    let Options { file, reader, partial, from, .. } = Options::parse_from(args);
    let to = file.clone();
    match from.existing().and_then(|from| from.with(move |server| export(server, &to, reader, partial))) {
        Ok((bytes, is_part)) => {
            let part = if is_part { ", only the slots that this node has" } else { "" };
            println!("{}: {bytes} bytes{part}", file.display());
            ExitCode::SUCCESS
        }
        Err(why) => failed(why),
    }
}

/// Returns the length of the file, and whether other nodes may have other slots.
fn export(from: &Server, to: &Path, reader: For, partial: bool) -> Result<(u64, bool), String> {
    refuse_other_file(to).map_err(|error| format!("{}: {error}", to.display()))?;
    let to = &atomic_file::link_target(to);
    let part = atomic_file::beside(to);
    let said = |error: io::Error| format!("{}: {error}", part.display());
    let begun = from.connect().and_then(|stream| {
        stream.tcp().set_read_timeout(Some(SILENCE_MAX))?;
        let [option, value] = reader.option();
        ask_for_status(&stream, &["REPLCONF", "capa", "eof", "rdb-only", "1", &option, &value])?;
        if partial {
            match ask_for_status(&stream, &["REPLCONF", "rdb-partial", "1"]) {
                // A version without the option sends its slots anyway.
                Err(Failure::Refused(why)) if Refusal::of(&why) == Refusal::UnknownOption => {}
                asked => asked?,
            }
        }
        Ok(stream)
    });
    let mut stream = begun.map_err(|why| format!("{from}: {why}"))?;
    let file = File::create(&part).map_err(said)?;
    let written = receive(&mut stream, from, &file).and_then(|bytes| {
        file.set_len(bytes).and_then(|()| file.sync_all()).map_err(said)?;
        fs::rename(&part, to).map_err(said)?;
        Ok(bytes)
    });
    if written.is_err() {
        // The first error is the one to report, not a failure to remove the partial file.
        let _ = fs::remove_file(&part);
    }
    written.map(|bytes| (bytes, is_sharded(from)))
}

fn refuse_other_file(path: &Path) -> io::Result<()> {
    let Some(is_file) = if_there(fs::metadata(path))?.map(|found| found.is_file()) else { return Ok(()) };
    let mut start = Vec::new();
    if is_file {
        File::open(path)?.take(RDB_START_BYTES).read_to_end(&mut start)?;
    }
    let version = start.strip_prefix(b"REDIS").or_else(|| start.strip_prefix(b"VALKEY"));
    let is_rdb = start.is_empty() || version.is_some_and(|version| version.iter().all(u8::is_ascii_digit));
    let why = "it is no RDB file, and is not replaced: remove it, or choose another name";
    (is_file && is_rdb).ok_or_else(|| io::Error::other(why))
}

/// False also if the server does not answer the question.
pub(crate) fn is_sharded(server: &Server) -> bool {
    let asked = server.ask_once(SILENCE_MAX, &["CONFIG", "GET", "instance-mode"]);
    asked.is_ok_and(|mode| mode.items().get(1).is_some_and(|mode| mode.text() == "sharding"))
}

/// Receives a snapshot up to its end mark. Returns its length without the mark, which has been written to the file too.
fn receive(stream: &mut Stream, from: &Server, file: &File) -> Result<u64, String> {
    let lost = |error: io::Error| {
        format!("{from}: the copy was cut: {error}. The node's log says why, for example damaged data")
    };
    stream.write_all(b"SYNC\r\n").map_err(lost)?;
    let line = first_line(stream).map_err(lost)?;
    let mark = line.strip_prefix("$EOF:").filter(|mark| mark.len() == MARK_BYTES);
    let mark = mark.ok_or_else(|| format!("{from}: {line}"))?.as_bytes();
    let mut out = BufWriter::with_capacity(READ_BYTES, file);
    let (mut bytes, mut last, mut buffer) = (0, Vec::new(), vec![0; READ_BYTES]);
    let progress = Progress::new("export", None);
    while !last.ends_with(mark) {
        let count = stream.read(&mut buffer).map_err(lost)?;
        if count == 0 {
            return Err(lost(io::ErrorKind::UnexpectedEof.into()));
        }
        out.write_all(&buffer[..count]).map_err(|error| format!("writing the file: {error}"))?;
        bytes += count as u64;
        last.extend_from_slice(&buffer[count.saturating_sub(END_BYTES)..count]);
        last.drain(..last.len().saturating_sub(END_BYTES));
        progress.at(bytes);
    }
    drop(progress);
    if memchr::memmem::find(&last, NOTE_WITHOUT_TIMES).is_some() {
        eprintln!("haypile: fields of hashes expire, but their times are not in the file: see --for");
    }
    out.flush().map_err(|error| format!("writing the file: {error}"))?;
    Ok(bytes - MARK_BYTES as u64)
}

/// The first line that is not empty. The server sends empty lines while it prepares the snapshot.
fn first_line(stream: &mut Stream) -> io::Result<String> {
    let (mut line, mut byte) = (Vec::new(), [0]);
    while line.len() < LINE_MAX_BYTES {
        stream.read_exact(&mut byte)?;
        match byte[0] {
            b'\n' if line.is_empty() => {}
            b'\n' => break,
            byte => line.push(byte),
        }
    }
    Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
}
