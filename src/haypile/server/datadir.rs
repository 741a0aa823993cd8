//! The data directory: its lock, its identity, and whether the configuration fits it.
//!
//! `haypile.id` has the identity, and is written when the directory is made and when shards are added. `lock` is held
//! while a server runs.

mod restoring;

use haypile_base::config::InstanceMode;
use haypile_base::error::Fault;
use haypile_base::slot::assignment::{Assignment, Role};
use haypile_base::slot::{ShardId, SlotHash, TableId, set};
use haypile_base::util::atomic_file;
use haypile_base::util::denied::explained;
use haypile_base::util::files::{if_there, sync_dir};
use haypile_control::forget_copies;
use haypile_control::primary::{lost_slots, replica_list};
use haypile_engine::routing::files;
use haypile_engine::routing::placement::Placement;
use haypile_replication::archive::{UNFINISHED, remove_downloads, ship};
use haypile_storage::disks::{self, Disks, FORMAT_WITH_DISKS, check_apart};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The format version of a directory without `disks.toml`.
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
    /// Which disk each shard is on.
    pub disks: Arc<Disks>,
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
        DataDir::open_on(path, wanted, &[])
    }

    /// Like `open`, with the disks of `data_dirs`. New ones are added. The shards of a new node are spread over them, and
    /// other shards stay where they are.
    pub fn open_on(path: &Path, wanted: Wanted, dirs: &[PathBuf]) -> Result<DataDir, Fault> {
        let fault = |doing: &str, why: &dyn std::fmt::Display| at(path, doing, why);
        let refused = |why: String| Fault::new("data_dirs", why);
        check_apart(dirs, &[path.to_owned()]).map_err(refused)?;
        fs::create_dir_all(path).map_err(|error| fault("making the data directory", &explained(error)))?;
        let lock = lock_or(path, "starting", "stop it or choose another --data-dir")?;
        // An earlier process may have ended between renaming a file and syncing the directory.
        sync_dir(path).map_err(|error| fault("syncing it", &error))?;
        let file = path.join("haypile.id");
        let mut identity = match fs::read_to_string(&file) {
            Ok(text) => read(&text).map_err(|why| fault("reading haypile.id", &why))?,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                refuse_foreign_files(path)?;
                let identity = fresh(wanted).map_err(|error| fault("choosing an identity", &error))?;
                let disks = Disks::single(path, &identity.id, identity.shards);
                disks.check(dirs, identity.shards).map_err(refused)?;
                disks.place_new(0..identity.shards).map_err(|why| fault("making the shards", &why))?;
                // The directory's own name must be durable too.
                if let Ok(parent) = File::open(atomic_file::directory(path)) {
                    parent.sync_all().map_err(|error| fault("making the data directory", &error))?;
                }
                write(path, &identity).map_err(|error| fault("writing haypile.id", &error))?;
                identity
            }
            Err(error) => return Err(fault("reading haypile.id", &error)),
        };
        let disks = open_disks(path, &identity, dirs).map_err(|why| fault("starting", &why))?;
        // A restore may have been killed just after its last step.
        let removed = disks.places().iter().try_for_each(|place| remove_downloads(place));
        removed.map_err(|error| fault("removing what was fetched for it", &error))?;
        check_identity(&identity, wanted).map_err(|why| fault("starting", &why))?;
        let mut placement = placement(path, &identity)?;
        refuse_missing_shards(&disks, &placement)?;
        disks.follow(dirs, wanted.shards.unwrap_or(identity.shards)).map_err(refused)?;
        if disks.are_listed() {
            identity.format = FORMAT_WITH_DISKS;
        }
        if disks.are_listed() && is_new(&disks, identity.shards)? {
            disks.place_new(0..identity.shards).map_err(|why| fault("making the shards", &why))?;
        }
        if let Some(shards) = wanted.shards.filter(|shards| *shards > identity.shards) {
            let grown = placement.grown(shards);
            tracing::info!(from = identity.shards, to = shards, "adding shards, which have no slots yet");
            // Their directories come before `haypile.id`: a shard that is counted and missing is taken for lost.
            disks.place_new(identity.shards..shards).map_err(|why| fault("adding shards", &why))?;
            identity.shards = shards;
            grow(path, &identity, &placement, &grown).map_err(|error| fault("adding shards", &error))?;
            placement = grown;
        }
        files::list_all(path);
        disks.tidy().map_err(|why| fault("removing what moves have left", &why))?;
        Ok(DataDir { path: path.to_path_buf(), identity, placement, disks, _lock: lock })
    }

    /// Opens an existing directory for an offline tool. Fails while a server uses it.
    pub fn existing(path: &Path) -> Result<DataDir, Fault> {
        let identity = existing_identity(path)?;
        let (placement, lock) = (placement(path, &identity)?, lock(path)?);
        let disks = open_disks(path, &identity, &[]).map_err(|why| at(path, "opening it", &why))?;
        Ok(DataDir { path: path.to_path_buf(), identity, placement, disks, _lock: lock })
    }

    /// Gives up a disk that is lost for good, and returns the shards that were on it, with their number of slots. Fails
    /// while a server uses the directory.
    pub fn forget_disk(path: &Path, disk: &Path) -> Result<(BTreeSet<ShardId>, usize), Fault> {
        let refused = |why: &str| at(path, "forgetting a disk", &why);
        let identity = existing_identity(path)?;
        let (placement, _lock) = (placement(path, &identity)?, lock(path)?);
        if identity.format < FORMAT_WITH_DISKS {
            return Err(refused("it has no disk but its data directory"));
        }
        let prepare = |shards: &BTreeSet<ShardId>| note_lost(path, &placement, shards);
        let shards = disks::forget(path, (&identity.id, identity.shards), disk, prepare)
            .map_err(|why| refused(&why))?;
        let slots = shards.iter().map(|shard| placement.slots_of(*shard).len()).sum();
        Ok((shards, slots))
    }

    /// Has the next start ask no replica for what this directory lacks. Fails while a server uses it.
    pub(crate) fn forget_replicas(path: &Path) -> Result<(), Fault> {
        existing_identity(path)?;
        let _lock = lock(path)?;
        replica_list::forget(path).map_err(|why| at(path, "forgetting its replicas", &why))
    }

    pub fn shard(&self, shard: u16) -> PathBuf {
        self.disks.shard_dir(ShardId(shard))
    }

    /// The shards that may have had keys, and lack this file.
    pub(super) fn shards_without(&self, name: &str) -> Result<Vec<ShardId>, Fault> {
        shards_without(&self.disks, &self.placement, name)
    }

    /// Whether no shard has been opened yet.
    pub fn is_new(&self) -> Result<bool, Fault> {
        is_new(&self.disks, self.identity.shards)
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
        let has_run = has_run(&self.disks, self.identity.shards);
        if has_run.map_err(|error| at(&self.path, "listing the logs", &error))? {
            let all = set::all(slots);
            (1..tables).for_each(|table| first.add_table(TableId(table), slots));
            (0..tables).for_each(|table| first.set(TableId(table), &all, &Role::Primary));
        }
        Ok(first)
    }
}

/// Must precede having these shards begin empty.
pub(super) fn note_lost(
    path: &Path,
    placement: &Placement,
    shards: &BTreeSet<ShardId>,
) -> Result<(), String> {
    let slots: set::SlotSet = shards.iter().flat_map(|shard| placement.slots_of(*shard)).collect();
    // A primary must not take the emptied slots for its copy.
    forget_copies(path, &slots).map_err(|error| format!("the file `copied`: {error}"))?;
    replica_list::note_lost(path, shards).map_err(|error| format!("the list of replicas: {error}"))?;
    lost_slots::add(path, &slots)?;
    ship::close(path)
}

/// Whether a server may have served clients from this directory. Before it does, every shard gets its first log
/// segment. Earlier starts may have failed or been killed before that.
fn has_run(disks: &Disks, shards: u16) -> io::Result<bool> {
    for shard in 0..shards {
        let files = if_there(fs::read_dir(disks.shard_dir(ShardId(shard)).join("log")))?;
        if files.is_some_and(|mut files| files.next().is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_new(disks: &Disks, shards: u16) -> Result<bool, Fault> {
    for dir in (0..shards).map(|shard| disks.shard_dir(ShardId(shard))) {
        if dir.join("db").try_exists().map_err(|error| at(&dir, "looking for a store", &error))? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) fn existing_identity(path: &Path) -> Result<Identity, Fault> {
    let text = fs::read_to_string(path.join("haypile.id")).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            at(path, "opening it", &"no data directory of haypile: name the one given as --data-dir")
        }
        _ => at(path, "reading haypile.id", &error),
    })?;
    read(&text).map_err(|why| at(path, "reading haypile.id", &why))
}

fn open_disks(path: &Path, identity: &Identity, dirs: &[PathBuf]) -> Result<Arc<Disks>, String> {
    Disks::open(path, (&identity.id, identity.shards, identity.format == FORMAT_WITH_DISKS), dirs)
        .map(Arc::new)
}

/// The shards that may have had keys, and lack this file. That cannot be an interrupted start, since a first start opens
/// all stores before any log, and a shard that was added later has no slots before it has run.
fn shards_without(disks: &Disks, placement: &Placement, name: &str) -> Result<Vec<ShardId>, Fault> {
    let has_run = has_run(disks, placement.shard_count());
    let has_run = has_run.map_err(|error| at(disks.data_dir(), "listing the logs", &error))?;
    let had_keys =
        |shard: &ShardId| has_run && !placement.slots_of(*shard).is_empty() && !disks.is_lost(*shard);
    let lacks = |shard: &ShardId| matches!(disks.shard_dir(*shard).join(name).try_exists(), Ok(false));
    Ok(placement.shards().filter(had_keys).filter(lacks).collect())
}

/// Refuses a shard whose directory is missing or has no store, such as a mount point with nothing mounted: it would begin
/// anew without its keys.
fn refuse_missing_shards(disks: &Disks, placement: &Placement) -> Result<(), Fault> {
    let (path, empty) = (disks.data_dir(), shards_without(disks, placement, "db")?);
    match placement.shards().find(|shard| !disks.shard_dir(*shard).is_dir() || empty.contains(shard)) {
        None => Ok(()),
        Some(shard) => {
            let why = format!(
                "{} is missing or empty, and with it all its keys: put it back, or start with a copy of the whole \
                 directory",
                disks.shard_dir(shard).display()
            );
            Err(at(path, "starting", &why))
        }
    }
}

/// A fault of this directory.
fn at(path: &Path, doing: &str, why: &dyn std::fmt::Display) -> Fault {
    Fault::new(format!("{doing} in {}", path.display()), why)
}

/// For the tools, most of which have no flag `--data-dir`.
fn lock(path: &Path) -> Result<File, Fault> {
    lock_or(path, "taking the lock", "stop it first")
}

fn lock_or(path: &Path, doing: &str, way_out: &str) -> Result<File, Fault> {
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.join("lock"))
        .map_err(|error| at(path, "opening the lock file", &explained(error)))?;
    let used = format!("another server uses this data directory; {way_out}");
    lock.try_lock().map_err(|_| at(path, doing, &used))?;
    Ok(lock)
}

fn read(text: &str) -> Result<Identity, String> {
    #[derive(Deserialize)]
    struct Head {
        format: u32,
    }
    let head: Head = toml::from_str(text).map_err(|error| error.to_string())?;
    if head.format > FORMAT_WITH_DISKS {
        return Err(format!(
            "the data directory has format {}; this program knows up to {FORMAT_WITH_DISKS}: use the program that \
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
        // Earlier versions wrote the identity under the last name.
        let harmless = ["lock", "lost+found", "haypile.id", "haypile.id.new"];
        if !harmless.contains(&atomic_file::final_name(&name.to_string_lossy())) && !is_new_shard() {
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
        let of_tool = DataDir::forget_replicas(dir.path()).unwrap_err().to_string();
        assert!(of_tool.contains("stop it first") && !of_tool.contains("--data-dir"), "{of_tool}");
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
        fs::write(dir.path().join("haypile.id"), "format = 3\nnews = true\n").unwrap();
        assert!(refused(dir.path(), WANTED).contains("has format 3"));
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("dump.rdb"), "REDIS").unwrap();
        assert!(refused(dir.path(), WANTED).contains("dump.rdb"));
    }
}
