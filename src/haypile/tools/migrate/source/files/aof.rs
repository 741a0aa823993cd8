//! Loads an append-only file into a node by sending its commands in order. As in a Redis that loads the file, nothing
//! expires meanwhile, because a later command may extend a key's TTL.
//!
//! Source of the format: aof.c of Redis 7.0.

use super::reader::FileReader;
use crate::tools::migrate::counts::Counts;
use crate::tools::migrate::source::{SKIP_OPTION, VALUE_MAX_BYTES};
use crate::tools::migrate::target::loader::Loader;
use crate::tools::migrate::target::node::is_in_cluster;
use dial::access::Server;
use dial::client::Failure;
use haypile_replication::from_redis::commands::{Command, Commands, Input, StreamPosition, StreamRequest};
use haypile_replication::from_redis::rdb::{self, Event, Tokenizer};
use haypile_replication::from_redis::unsupported::{Substitute, Unsupported};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const NEITHER: &str = "it is neither an RDB file nor an append-only file";
const ANSWER_WAIT: Duration = Duration::from_secs(60);

/// Whether a file with this beginning has commands. An RDB preamble says so in an auxiliary field.
pub fn is_aof(beginning: &[u8]) -> bool {
    if !rdb::is_rdb(beginning) {
        return beginning.starts_with(b"*") || beginning.starts_with(b"#");
    }
    let mut tokenizer = Tokenizer::new(VALUE_MAX_BYTES);
    tokenizer.feed(beginning);
    loop {
        match tokenizer.advance() {
            Ok(Some(Event::Aux { name, value })) if ["aof-preamble", "aof-base"].contains(&&*name) => {
                return value != "0";
            }
            Ok(Some(Event::Begin { .. } | Event::Aux { .. })) => {}
            _ => return false,
        }
    }
}

/// Fails unless the node is empty and not in a cluster. The commands would add to existing keys, including those of an
/// earlier attempt.
pub fn check(node: &Server) -> Result<(), String> {
    let said = |why: Failure| format!("{node}: {why}");
    let mut client = node.client(ANSWER_WAIT).map_err(said)?;
    if is_in_cluster(&mut client).map_err(said)? {
        return Err(format!(
            "{node} is in a cluster, which takes no append-only file: have a redis-server load it, and use `haypile cluster import`"
        ));
    }
    let keyspace = client.ask(&["INFO", "keyspace"]).map_err(said)?.text();
    match keyspace.lines().any(|line| line.starts_with("db")) {
        true => Err(format!(
            "{node} has keys, and an append-only file would add to them: empty it before, as with FLUSHALL"
        )),
        false => Ok(()),
    }
}

/// `first`: the bytes already read from the file. `skips`: commands that haypile does not support are skipped.
/// `is_log`: the file may have commands.
pub fn load(
    mut first: Vec<u8>,
    source: &mut FileReader,
    loader: &mut Loader,
    counts: &mut Counts,
    skips: bool,
    is_log: bool,
) -> Result<(), String> {
    let mut commands = Commands::new(StreamPosition { offset: 0, db: 0 }, VALUE_MAX_BYTES);
    let (mut input, mut given) = (Input::default(), 0);
    loop {
        input.push(&first);
        given += first.len() as u64;
        while let Some(asked) = commands.advance(&mut input).map_err(|failure| failure.to_string())? {
            let StreamRequest::Command = asked else { continue };
            let command = commands.command(&input);
            match command.bytes.first() {
                Some(b'*') if !is_log => {
                    return Err("commands follow an RDB file that does not say so".into());
                }
                Some(b'*') => send(&command, loader, counts, skips)?,
                // A timestamp annotation.
                Some(b'#') => {}
                _ => return Err(NEITHER.into()),
            }
        }
        first = source.read()?;
        if first.is_empty() {
            break;
        }
    }
    // Like Redis, accept a truncated last command: the server may have been killed while it wrote.
    let done =
        commands.handed().ok_or("the end of its last transaction is missing, whose beginning is here")?;
    counts.cut_off = given - done.offset;
    Ok(())
}

fn send(command: &Command<'_>, loader: &mut Loader, counts: &mut Counts, skips: bool) -> Result<(), String> {
    let Command { name, bytes, db, .. } = *command;
    let substitute = match Unsupported::of(name, bytes, db) {
        Some(what) if !skips => return Err(what.refusal(SKIP_OPTION)),
        Some(what) => {
            counts.skip(&what);
            counts.skipped_keys.note_unsupported(bytes, db);
            Some(Substitute::of_unsupported(name, &what))
        }
        None => {
            counts.commands += 1;
            counts
                .skipped_keys
                .note(bytes, db)
                .or_else(|| skips.then(|| Substitute::of_any_type(name, bytes, db))?)
        }
    };
    let bytes = substitute.as_ref().map_or(bytes, |substitute| &substitute.bytes);
    loader.send_at(0, 0, db, |out| out.extend_from_slice(bytes))
}

/// The files of a directory in the order in which they were written, according to its manifest.
pub fn files_of(dir: &Path) -> Result<Vec<PathBuf>, String> {
    let said = |error: std::io::Error| format!("{}: {error}", dir.display());
    let entries = fs::read_dir(dir).map_err(said)?.collect::<Result<Vec<_>, _>>().map_err(said)?;
    let is_manifest = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "manifest");
    let manifests: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).filter(is_manifest).collect();
    let [manifest] = &manifests[..] else {
        // In the data directory of a Redis, the manifest is one level down.
        let below = dir.join("appendonlydir");
        return match manifests.is_empty() && below.is_dir() {
            true => files_of(&below),
            false => Err(format!(
                "{}: it has {} manifests of append-only files, not one",
                dir.display(),
                manifests.len()
            )),
        };
    };
    let text = fs::read_to_string(manifest).map_err(|error| format!("{}: {error}", manifest.display()))?;
    let files =
        listed(&text).map_err(|line| format!("{}: line \"{line}\" is malformed", manifest.display()))?;
    match files.is_empty() {
        true => Err(format!("{}: it names no files", manifest.display())),
        false => Ok(files.into_iter().map(|name| dir.join(name)).collect()),
    }
}

/// The file names in a manifest: the base file, then the incremental ones. A line consists of pairs of a name and a
/// value.
fn listed(text: &str) -> Result<Vec<String>, String> {
    let (mut base, mut added) = (Vec::new(), Vec::new());
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        let value =
            |name: &str| words.as_chunks().0.iter().find(|[key, _]| *key == name).map(|&[_, value]| value);
        let (Some(file), Some(number), Some(kind)) = (value("file"), value("seq"), value("type")) else {
            return Err(line.into());
        };
        let number: u64 = number.parse().map_err(|_| line.to_owned())?;
        // A manifest must not lead out of its directory.
        if file.contains('/') {
            return Err(line.into());
        }
        match kind {
            "b" => base.push((number, file.to_owned())),
            "i" => added.push((number, file.to_owned())),
            // History: replaced by other files, and about to be removed.
            "h" => {}
            _ => return Err(line.into()),
        }
    }
    added.sort_unstable();
    Ok(base.into_iter().chain(added).map(|(_, file)| file).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_names_the_base_first_and_then_what_was_added() {
        let text = "file a.2.incr.aof seq 2 type i\nfile a.1.base.rdb seq 1 type b\n# a note\n\
                    file a.0.base.rdb seq 0 type h\nfile a.1.incr.aof seq 1 type i\n";
        assert_eq!(listed(text).expect("it is right"), ["a.1.base.rdb", "a.1.incr.aof", "a.2.incr.aof"]);
        for wrong in ["file a seq 1", "file a seq x type b", "file ../a seq 1 type b", "file a seq 1 type z"]
        {
            assert_eq!(listed(wrong), Err(wrong.into()));
        }
    }
}
