//! The data directory: its lock, its identity, and whether the configuration fits it.
//!
//! `haypile.id` has the identity, and is written when the directory is made and when shards are added. `lock` is held
//! while a server runs.

use haypile_base::config::InstanceMode;
use haypile_base::error::Fault;
use haypile_base::slot::assignment::{Assignment, Role};
use haypile_base::slot::{ShardId, SlotHash, TableId, set};
use haypile_base::util::atomic_file;
use haypile_engine::routing::files;
use haypile_engine::routing::placement::Placement;
use haypile_replication::archive::UNFINISHED;
use haypile_storage::checkpoint::is_settings_file;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The format version of the directory. A higher one is refused.
const DIRECTORY_FORMAT: u32 = 1;

/// What was fixed when the directory was made. Only the number of shards can change later: it may grow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    pub format: u32,
    /// 40 hex digits, chosen at random.
    pub id: String,
    pub shards: u16,
    /// `crc32` or `crc16`.
    pub slot_hash: String,
    pub slots: u16,
}

impl Identity {
    pub fn hash(&self) -> SlotHash {
        SlotHash::named(&self.slot_hash, self.slots)
    }
}

/// A data directory in use by this process.
pub struct DataDir {
    pub path: PathBuf,
    pub identity: Identity,
    /// Which shard each slot is on.
    pub placement: Placement,
    /// Held until the process ends.
    _lock: File,
}

/// What the configuration says about the directory. A new one is created like this, and an existing one must match.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// None: as many as the directory has, or `shards_if_new`. If it is more than the directory has, shards are
    /// added.
    pub shards: Option<u16>,
    pub shards_if_new: u16,
    pub hash: SlotHash,
}

impl DataDir {
    /// Opens or creates the directory. Every error says what to do.
    pub fn open(path: &Path, wanted: Wanted) -> Result<DataDir, Fault> {
        let fault = |doing: &str, why: &dyn std::fmt::Display| at(path, doing, why);
        fs::create_dir_all(path).map_err(|error| fault("making the data directory", &error))?;
        let lock = lock(path)?;
        // An earlier process may have ended between renaming a file and syncing the directory.
        File::open(path).and_then(|dir| dir.sync_all()).map_err(|error| fault("syncing it", &error))?;
        let file = path.join("haypile.id");
        let mut identity = match fs::read_to_string(&file) {
            Ok(text) => read(&text).map_err(|why| fault("reading haypile.id", &why))?,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                refuse_foreign_files(path)?;
                let identity = fresh(wanted).map_err(|error| fault("choosing an identity", &error))?;
                make_shards(path, 0..identity.shards).map_err(|error| fault("making the shards", &error))?;
                // The directory's own name must be durable too.
                if let Ok(parent) = File::open(atomic_file::directory(path)) {
                    parent.sync_all().map_err(|error| fault("making the data directory", &error))?;
                }
                write(path, &identity).map_err(|error| fault("writing haypile.id", &error))?;
                identity
            }
            Err(error) => return Err(fault("reading haypile.id", &error)),
        };
        // A restore may have been killed just after its last step.
        remove_downloads(path).map_err(|error| fault("removing what was fetched for it", &error))?;
        check_identity(&identity, wanted).map_err(|why| fault("starting", &why))?;
        let mut placement = placement(path, &identity)?;
        refuse_missing_shards(path, &placement)?;
        if let Some(shards) = wanted.shards.filter(|shards| *shards > identity.shards) {
            let grown = placement.grown(shards);
            tracing::info!(from = identity.shards, to = shards, "adding shards, which have no slots yet");
            make_shards(path, identity.shards..shards).map_err(|error| fault("adding shards", &error))?;
            identity.shards = shards;
            grow(path, &identity, &placement, &grown).map_err(|error| fault("adding shards", &error))?;
            placement = grown;
        }
        files::list_all(path);
        Ok(DataDir { path: path.to_path_buf(), identity, placement, _lock: lock })
    }

    /// Creates the directory of a new node from the files that `fill` puts there. The directory may hold nothing but an
    /// unfinished restore. `of` includes the number of shards. After an error it is empty again, except for what `fill`
    /// keeps in `UNFINISHED`.
    pub fn restore(
        path: &Path,
        of: Wanted,
        fill: impl FnOnce() -> Result<(), String>,
    ) -> Result<DataDir, Fault> {
        let fault = |why: &dyn std::fmt::Display| at(path, "restoring", why);
        refuse_occupied(path)?;
        fs::create_dir_all(path).map_err(|error| fault(&error))?;
        let lock = lock(path)?;
        refuse_occupied(path)?;
        empty(path).map_err(|error| fault(&error))?;
        let made = fill().and_then(|()| {
            let identity = fresh(of).map_err(|error| error.to_string())?;
            // This comes last, because no server starts here without it.
            write(path, &identity).map_err(|error| error.to_string())
        });
        if let Err(why) = made {
            empty(path).map_err(|error| fault(&format!("{why}; and removing the rest: {error}")))?;
            return Err(fault(&why));
        }
        remove_downloads(path).map_err(|error| fault(&error))?;
        drop(lock);
        DataDir::existing(path)
    }

    /// Opens an existing directory for an offline tool. Fails while a server uses it.
    pub fn existing(path: &Path) -> Result<DataDir, Fault> {
        let file = path.join("haypile.id");
        let text = fs::read_to_string(&file).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                at(path, "opening it", &"no data directory of haypile: name the one given as --data-dir")
            }
            _ => at(path, "reading haypile.id", &error),
        })?;
        let identity = read(&text).map_err(|why| at(path, "reading haypile.id", &why))?;
        let placement = placement(path, &identity)?;
        Ok(DataDir { path: path.to_path_buf(), identity, placement, _lock: lock(path)? })
    }

    pub fn shard(&self, shard: u16) -> PathBuf {
        shard_dir(&self.path, shard)
    }

    /// The slots that the node has in sharding mode, from `slots.toml`; None in classic mode. `tables`: the number of
    /// databases in classic mode.
    pub fn assignment(&self, mode: InstanceMode, tables: u32) -> Result<Option<Arc<Assignment>>, Fault> {
        let file = files::path(&self.path);
        let refused = |why: String| at(&self.path, "starting", &why);
        match (mode, files::read(&file)?) {
            (InstanceMode::Classic, None) => Ok(None),
            (InstanceMode::Classic, Some(_)) => Err(refused(
                "it is of a node in sharding mode (it holds slots.toml): start with --instance-mode sharding"
                    .into(),
            )),
            (InstanceMode::Sharding, Some(kept)) => {
                let may_be = self.identity.hash().slots_of_a_table();
                let fits = |table: &TableId| kept.slots(*table).is_some_and(|slots| may_be.contains(&slots));
                if let Some(table) = kept.tables().find(|table| !fits(table)) {
                    return Err(refused(format!(
                        "slots.toml gives table {} a number of slots that it cannot have",
                        table.0
                    )));
                }
                Ok(Some(Arc::new(kept)))
            }
            (InstanceMode::Sharding, None) => {
                let first = self.first_assignment(tables)?;
                if first.own().is_empty() {
                    // This must be written now: once the shards have logs, the directory looks as if it had run in
                    // classic mode.
                    self.keep_first_assignment(mode, tables)?;
                }
                Ok(Some(Arc::new(first)))
            }
        }
    }

    /// Writes `slots.toml` at the first start in sharding mode. For a directory with data, that is done only when
    /// nothing can refuse the start any more: after a refusal, the next start may be in classic mode, or with more
    /// databases.
    pub fn keep_first_assignment(&self, mode: InstanceMode, tables: u32) -> Result<(), Fault> {
        let file = files::path(&self.path);
        if mode == InstanceMode::Classic || file.exists() {
            return Ok(());
        }
        let written = files::write(&file, None, &self.first_assignment(tables)?);
        written.map_err(|error| Fault::new("writing slots.toml", error))
    }

    /// A new node has one table and none of its slots. One that has run in classic mode may have data in any
    /// database, so it is the primary of all of them.
    fn first_assignment(&self, tables: u32) -> Result<Assignment, Fault> {
        let slots = self.identity.slots;
        let mut first = Assignment::default();
        first.add_table(TableId(0), slots);
        let has_run = has_run(&self.path, self.identity.shards);
        if has_run.map_err(|error| at(&self.path, "listing the logs", &error))? {
            let all = set::all(slots);
            (1..tables).for_each(|table| first.add_table(TableId(table), slots));
            (0..tables).for_each(|table| first.set(TableId(table), &all, &Role::Primary));
        }
        Ok(first)
    }
}

/// Whether a server may have served clients from this directory. Before it does, every shard gets its first log
/// segment. Earlier starts may have failed or been killed before that.
fn has_run(path: &Path, shards: u16) -> io::Result<bool> {
    for shard in 0..shards {
        let first = match fs::read_dir(shard_dir(path, shard).join("log")) {
            Ok(mut files) => files.next(),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        if first.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn shard_dir(path: &Path, shard: u16) -> PathBuf {
    path.join(format!("shard-{shard:03}"))
}

/// Creates the directories of new shards. This must precede counting them in `haypile.id`, because a shard that is
/// counted and missing is taken for lost.
fn make_shards(path: &Path, shards: Range<u16>) -> io::Result<()> {
    shards.map(|shard| shard_dir(path, shard)).try_for_each(fs::create_dir_all)?;
    File::open(path)?.sync_all()
}

/// Refuses a shard whose directory is missing or empty, such as a mount point with nothing mounted: it would begin anew
/// without its keys. That cannot be an interrupted start, since a first start opens all stores before any log, and a
/// shard that was added later has no slots before it has run.
fn refuse_missing_shards(path: &Path, placement: &Placement) -> Result<(), Fault> {
    let has_run = has_run(path, placement.shard_count());
    let has_run = has_run.map_err(|error| at(path, "listing the logs", &error))?;
    let is_missing = |shard: &ShardId| {
        let dir = shard_dir(path, shard.0);
        !dir.is_dir() || has_run && !dir.join("db/CURRENT").exists() && !placement.slots_of(*shard).is_empty()
    };
    match placement.shards().find(is_missing) {
        None => Ok(()),
        Some(shard) => {
            let why = format!(
                "{} is missing or empty, and with it all its keys: put it back, or start with a copy of the whole \
                 directory",
                shard_dir(path, shard.0).display()
            );
            Err(at(path, "starting", &why))
        }
    }
}

/// Files that a restore ignores and does not remove.
const IGNORED_FILES: [&str; 3] = ["lock", "lost+found", UNFINISHED];

fn refuse_occupied(path: &Path) -> Result<(), Fault> {
    let refused = |why: String| Err(at(path, "restoring", &why));
    if path.join("haypile.id").exists() {
        return refused("it is a data directory (it holds haypile.id): choose an empty one".into());
    }
    // A restore that was killed may have begun to put its files in place.
    let is_unfinished = path.join(UNFINISHED).is_dir();
    let is_of_restore = |name: &Path| {
        let final_name =
            name.to_str().map(|name| name.strip_suffix(".new").unwrap_or(name)).unwrap_or_default();
        final_name.starts_with("shard-")
            || ["haypile.id", haypile_engine::routing::files::LIST].contains(&final_name)
            || is_settings_file(Path::new(final_name))
    };
    match contents(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => refused(error.to_string()),
        Ok(held) => match held.iter().find(|name| !(is_unfinished && is_of_restore(name))) {
            Some(file) => refused(format!("it is not empty, it holds {}", file.display())),
            None => Ok(()),
        },
    }
}

fn contents(path: &Path) -> io::Result<Vec<PathBuf>> {
    let names = fs::read_dir(path)?.map(|entry| Ok(PathBuf::from(entry?.file_name())));
    let names: io::Result<Vec<PathBuf>> = names.collect();
    Ok(names?.into_iter().filter(|name| !IGNORED_FILES.iter().any(|of| name == Path::new(of))).collect())
}

fn empty(path: &Path) -> io::Result<()> {
    for name in contents(path)? {
        let path = path.join(name);
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
    }
    Ok(())
}

fn remove_downloads(path: &Path) -> io::Result<()> {
    let downloads = path.join(UNFINISHED);
    if downloads.exists() { fs::remove_dir_all(downloads) } else { Ok(()) }
}

/// A fault of this directory.
fn at(path: &Path, doing: &str, why: &dyn std::fmt::Display) -> Fault {
    Fault::new(format!("{doing} in {}", path.display()), why)
}

fn lock(path: &Path) -> Result<File, Fault> {
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.join("lock"))
        .map_err(|error| at(path, "opening the lock file", &error))?;
    let used = "another server uses this data directory; stop it or choose another --data-dir";
    lock.try_lock().map_err(|_| at(path, "starting", &used))?;
    Ok(lock)
}

fn read(text: &str) -> Result<Identity, String> {
    #[derive(Deserialize)]
    struct Head {
        format: u32,
    }
    let head: Head = toml::from_str(text).map_err(|error| error.to_string())?;
    if head.format > DIRECTORY_FORMAT {
        return Err(format!(
            "the data directory has format {}; this program knows up to {DIRECTORY_FORMAT}: use the program that \
             made it, or a newer one",
            head.format
        ));
    }
    let identity: Identity = toml::from_str(text).map_err(|error| error.to_string())?;
    let is_id = identity.id.len() == 40 && identity.id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_id
        || identity.shards == 0
        || identity.slots == 0
        || !["crc16", "crc32"].contains(&&*identity.slot_hash)
    {
        return Err("it holds values no server has written".into());
    }
    Ok(identity)
}

/// Fails if a directory without `haypile.id` holds anything, because it then belongs to another program.
fn refuse_foreign_files(path: &Path) -> Result<(), Fault> {
    if path.join(UNFINISHED).exists() {
        return Err(at(
            path,
            "starting",
            &"a restore has not finished there: run the same `haypile restore` again",
        ));
    }
    let listing = |error| Fault::new(format!("listing {}", path.display()), error);
    for entry in fs::read_dir(path).map_err(listing)? {
        let entry = entry.map_err(listing)?;
        let name = entry.file_name();
        // An interrupted first start leaves these.
        let is_new_shard = || {
            name.to_string_lossy().starts_with("shard-")
                && fs::read_dir(entry.path()).is_ok_and(|mut inside| inside.next().is_none())
        };
        if name != "lock" && name != "lost+found" && name != "haypile.id.new" && !is_new_shard() {
            let why = format!(
                "it holds {} but no haypile.id, so it is not a data directory of this program: choose an empty one with \
                 --data-dir",
                name.to_string_lossy()
            );
            return Err(Fault::new(format!("starting in {}", path.display()), why));
        }
    }
    Ok(())
}

fn fresh(wanted: Wanted) -> io::Result<Identity> {
    let mut random = [0; 20];
    io::Read::read_exact(&mut File::open("/dev/urandom")?, &mut random)?;
    let (slot_hash, slots) = match wanted.hash {
        SlotHash::Crc16 => ("crc16", haypile_base::slot::CLUSTER_SLOTS),
        SlotHash::Crc32 { slots } => ("crc32", slots),
    };
    Ok(Identity {
        format: DIRECTORY_FORMAT,
        id: random.iter().map(|byte| format!("{byte:02x}")).collect(),
        shards: wanted.shards.unwrap_or(wanted.shards_if_new),
        slot_hash: slot_hash.into(),
        slots,
    })
}

fn write(path: &Path, identity: &Identity) -> io::Result<()> {
    let text = toml::to_string(identity).expect("plain fields are always TOML");
    atomic_file::replace(&path.join("haypile.id"), text.as_bytes())
}

fn placement(path: &Path, identity: &Identity) -> Result<Placement, Fault> {
    files::read_placement(&files::placement_path(path), identity.slots, identity.shards)
}

/// Writes the larger number of shards to the files. The placement comes first: without the file, slots would be taken
/// to be spread evenly over the new number.
fn grow(path: &Path, identity: &Identity, now: &Placement, grown: &Placement) -> io::Result<()> {
    files::write_placement(&files::placement_path(path), now, grown)?;
    write(path, identity)
}

/// Checks the directory against the configuration. The error says what to change.
fn check_identity(identity: &Identity, wanted: Wanted) -> Result<(), String> {
    if let Some(shards) = wanted.shards
        && shards < identity.shards
    {
        return Err(format!(
            "this data directory has {} shards, not {shards}: the number only grows; leave --shards out",
            identity.shards
        ));
    }
    if identity.hash() != wanted.hash {
        let for_clients = match (identity.hash(), wanted.hash) {
            (SlotHash::Crc16, _) => "; cluster_clients = true does that, too",
            (_, SlotHash::Crc16) => ", without cluster_clients, which needs a new data directory",
            _ => "",
        };
        return Err(format!(
            "this data directory hashes keys with {} over {} slots, which is fixed: set slot_hash = \"{}\" and \
             default_slot_num = {}{for_clients}",
            identity.slot_hash, identity.slots, identity.slot_hash, identity.slots
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const WANTED: Wanted = Wanted { shards: None, shards_if_new: 2, hash: SlotHash::Crc32 { slots: 1024 } };

    fn refused(path: &Path, wanted: Wanted) -> String {
        match DataDir::open(path, wanted) {
            Ok(_) => panic!("it must be refused"),
            Err(fault) => fault.to_string(),
        }
    }

    #[test]
    fn a_directory_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), WANTED).unwrap();
        assert!(refused(dir.path(), WANTED).contains("another server uses this data directory"));
        let identity = first.identity.clone();
        assert_eq!((identity.shards, identity.id.len()), (2, 40));
        drop(first);
        let again = DataDir::open(dir.path(), Wanted { shards_if_new: 8, ..WANTED }).unwrap();
        assert_eq!(again.identity, identity);
        drop(again);
        assert!(refused(dir.path(), Wanted { shards: Some(1), ..WANTED }).contains("has 2 shards, not 1"));
        assert!(refused(dir.path(), Wanted { hash: SlotHash::Crc16, ..WANTED }).contains("crc32 over 1024"));
    }

    #[test]
    fn shards_are_added_and_slots_stay_where_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let before = DataDir::open(dir.path(), WANTED).unwrap().placement;
        let more = Wanted { shards: Some(5), ..WANTED };
        let grown = DataDir::open(dir.path(), more).unwrap();
        assert_eq!((grown.identity.shards, &grown.placement), (5, &before.grown(5)));
        drop(grown);
        let again = DataDir::open(dir.path(), WANTED).unwrap();
        assert_eq!((again.identity.shards, &again.placement), (5, &before.grown(5)));
        drop(again);
        // A process that ends between the writes of the two files leaves the old number of shards.
        write(dir.path(), &Identity { shards: 2, ..DataDir::open(dir.path(), WANTED).unwrap().identity })
            .unwrap();
        assert_eq!(DataDir::open(dir.path(), WANTED).unwrap().placement, before);
        fs::write(dir.path().join("placement.toml"), "format = 1\nshard = []\n").unwrap();
        assert!(refused(dir.path(), WANTED).contains("slot 0 stands nowhere"));
    }

    #[test]
    fn a_shard_whose_directory_is_gone_does_not_begin_anew() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open(dir.path(), WANTED).unwrap());
        fs::remove_dir(dir.path().join("shard-001")).unwrap();
        assert!(refused(dir.path(), WANTED).contains("shard-001 is missing"));
        fs::create_dir(dir.path().join("shard-001")).unwrap();
        drop(DataDir::open(dir.path(), WANTED).expect("no server has run"));
        fs::create_dir_all(dir.path().join("shard-000/db")).unwrap();
        fs::write(dir.path().join("shard-000/db/CURRENT"), "MANIFEST").unwrap();
        fs::create_dir(dir.path().join("shard-000/log")).unwrap();
        fs::write(dir.path().join("shard-000/log/00000000000000000001.log"), "records").unwrap();
        assert!(refused(dir.path(), WANTED).contains("shard-001 is missing or empty"));
        fs::remove_dir_all(dir.path().join("shard-000")).unwrap();
        fs::create_dir(dir.path().join("shard-000")).unwrap();
        // A first start may end between the shards and `haypile.id`.
        fs::remove_file(dir.path().join("haypile.id")).unwrap();
        drop(DataDir::open(dir.path(), WANTED).unwrap());
        fs::remove_file(dir.path().join("haypile.id")).unwrap();
        fs::write(dir.path().join("shard-000/log"), "records").unwrap();
        assert!(refused(dir.path(), WANTED).contains("shard-000 but no haypile.id"));
    }

    #[test]
    fn only_a_node_that_has_run_in_classic_mode_begins_as_the_primary_of_all_slots() {
        for has_run in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            drop(DataDir::open(dir.path(), WANTED).unwrap());
            // What a start creates before any core has a log.
            for shard in ["shard-000", "shard-001"].map(|name| dir.path().join(name)) {
                fs::create_dir_all(shard.join("log")).unwrap();
                fs::create_dir_all(shard.join("db")).unwrap();
                fs::write(shard.join("db/CURRENT"), "MANIFEST").unwrap();
            }
            if has_run {
                fs::write(dir.path().join("shard-000/log/00000000000000000001.log"), "records").unwrap();
            }
            let again = DataDir::open(dir.path(), WANTED).unwrap();
            assert_eq!(again.assignment(InstanceMode::Classic, 3).unwrap(), None);
            let first = again.assignment(InstanceMode::Sharding, 3).unwrap().expect("it has slots now");
            let slots = if has_run { 3 * 1024 } else { 0 };
            assert_eq!(first.own().values().map(set::SlotSet::len).sum::<usize>(), slots);
        }
    }

    #[test]
    fn a_lost_file_about_slots_is_not_taken_for_one_that_never_was() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), Wanted { shards: Some(1), ..WANTED }).unwrap();
        first.assignment(InstanceMode::Sharding, 1).unwrap();
        drop(first);
        drop(DataDir::open(dir.path(), WANTED).unwrap());
        drop(DataDir::open(dir.path(), Wanted { shards: Some(2), ..WANTED }).unwrap());
        let missing = |name: &str| format!("{name}: it is missing");
        // A directory may be older than the list. The next start then creates it.
        fs::remove_file(dir.path().join("files")).unwrap();
        drop(DataDir::open(dir.path(), WANTED).unwrap());
        fs::remove_file(dir.path().join("slots.toml")).unwrap();
        let again = DataDir::open(dir.path(), WANTED).unwrap();
        for mode in [InstanceMode::Classic, InstanceMode::Sharding] {
            let refused = again.assignment(mode, 1).expect_err("it has had slots").to_string();
            assert!(refused.contains(&missing("slots.toml")), "{refused}");
        }
        drop(again);
        fs::remove_file(dir.path().join("placement.toml")).unwrap();
        let refused = refused(dir.path(), WANTED);
        assert!(refused.contains(&missing("placement.toml")), "{refused}");
    }

    #[test]
    fn newer_and_foreign_directories_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("haypile.id"), "format = 2\nnews = true\n").unwrap();
        assert!(refused(dir.path(), WANTED).contains("has format 2"));
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("dump.rdb"), "REDIS").unwrap();
        assert!(refused(dir.path(), WANTED).contains("dump.rdb"));
    }
}
