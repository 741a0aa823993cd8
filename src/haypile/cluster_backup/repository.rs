//! The objects in the location of a cluster's backups or archive. Objects with other names are not haypile's, and are
//! never read or removed.

use super::manifest::{Extent, Manifest, PIECE_BYTES, Piece};
use super::read_ahead::ReadAhead;
use bytes::{Bytes, BytesMut};
use haypile_base::limits::cluster_backup::CHUNK_BYTES;
use haypile_cluster::backups::{Kind, Settings};
use haypile_cluster::entries::{from_json, to_json};
use haypile_control::cluster_backup::blocks;
use haypile_control::cluster_backup::items::{Item, Items};
use haypile_replication::archive::location::{Location, Retrying, is_remote};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::runtime::{Builder, Runtime};

pub const OWNER: &str = "haypile-cluster.json";
const FORMAT: u32 = 1;

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    format: u32,
    cluster: String,
    kind: Kind,
}

fn manifest_name(number: u64) -> String {
    format!("manifests/{number:010}.manifest")
}

fn manifest_of(name: &str) -> Option<u64> {
    let number = name.strip_prefix("manifests/")?.strip_suffix(".manifest")?.parse().ok();
    number.filter(|number| manifest_name(*number) == name)
}

pub(super) fn piece_name((run, number): Piece) -> String {
    format!("pieces/{run:016x}-{number:06}.piece")
}

fn piece_of(name: &str) -> Option<Piece> {
    let (run, number) = name.strip_prefix("pieces/")?.strip_suffix(".piece")?.split_once('-')?;
    u64::from_str_radix(run, 16).ok().zip(number.parse().ok()).filter(|piece| piece_name(*piece) == name)
}

/// Also for the temporary file that a crash has left of a piece.
fn piece_or_part_of(name: &str) -> Option<Piece> {
    piece_of(
        name.split_once('#')
            .filter(|(_, number)| number.parse::<u32>().is_ok())
            .map_or(name, |(name, _)| name),
    )
}

/// Several threads may use it at once.
pub struct Repository {
    location: Location,
    runtime: Runtime,
    stored_bytes: AtomicU64,
    read_ahead: ReadAhead,
}

impl Display for Repository {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.location.fmt(f)
    }
}

/// What a command does with a request that fails and is tried again.
pub(super) fn print_stuck(why: String) {
    eprintln!("haypile: {why}");
}

impl Repository {
    pub(super) fn open(
        place: &str,
        creates: bool,
        stuck: impl Fn(String) + Send + Sync + 'static,
    ) -> Result<Repository, String> {
        let runtime =
            Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
        let location =
            runtime.block_on(async { Location::parse(place, creates) })?.on_retry(move |retrying| {
                if let Retrying::Stuck(why) = retrying {
                    stuck(why);
                }
            });
        Ok(Repository {
            location,
            runtime,
            stored_bytes: AtomicU64::new(0),
            read_ahead: ReadAhead::default(),
        })
    }

    /// Opens it for reading. None if no cluster has written there.
    pub fn find(place: &str) -> Result<Option<Repository>, String> {
        if !is_remote(place) && !Path::new(place).join(OWNER).exists() {
            return Ok(None);
        }
        let repository = Repository::open(place, false, print_stuck)?;
        Ok(repository.owner()?.map(|_| repository))
    }

    pub(super) fn existing(place: &str) -> Result<Repository, String> {
        Repository::find(place)?.ok_or_else(|| {
            format!("{place} has no backup and no archive of a cluster: {OWNER} is missing. `haypile restore` reads those of a node")
        })
    }

    pub(super) fn is_bucket(&self) -> bool {
        self.location.is_bucket()
    }

    /// Since it was opened.
    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Relaxed)
    }

    fn owner(&self) -> Result<Option<Owner>, String> {
        match self.runtime.block_on(self.location.get_json(OWNER))? {
            Some(Owner { format, .. }) if format != FORMAT => {
                Err(format!("{self} has format {format}, and this program knows {FORMAT}"))
            }
            owner => Ok(owner),
        }
    }

    /// The id of the cluster that writes there, and what it writes.
    pub(super) fn origin(&self) -> Result<(String, Kind), String> {
        self.owner()?
            .map(|owner| (owner.cluster, owner.kind))
            .ok_or_else(|| format!("{self}/{OWNER} is missing"))
    }

    /// Makes it this cluster's, unless it is in use.
    pub(super) fn claim(&self, cluster: &str, kind: Kind) -> Result<(), String> {
        if self.owner()?.is_none() && self.manifests()?.is_empty() && self.pieces()?.0.is_empty() {
            if self.runtime.block_on(self.location.get("archive.json"))?.is_some() {
                return Err(format!(
                    "{self} has an archive.json, as the archive of a node does: choose another location"
                ));
            }
            let own = Owner { format: FORMAT, cluster: cluster.into(), kind };
            self.runtime.block_on(self.location.create(OWNER, to_json(&own)))?;
        }
        self.check_owner(cluster, kind)
    }

    pub(super) fn check_owner(&self, cluster: &str, kind: Kind) -> Result<(), String> {
        let (owner, there) = self.origin()?;
        let whose = if owner == cluster { "this" } else { "another" };
        ((&*owner, there) == (cluster, kind)).ok_or_else(|| {
            format!("{self} has the {} of {whose} cluster: choose another location", there.word())
        })
    }

    /// Their numbers, ascending.
    pub(super) fn manifests(&self) -> Result<Vec<u64>, String> {
        let all = self
            .runtime
            .block_on(self.location.list_where("manifests", |name| manifest_of(name).is_some()))?;
        Ok(all.iter().filter_map(|(name, _)| manifest_of(name)).collect())
    }

    pub(super) fn manifest(&self, number: u64) -> Result<Manifest, String> {
        let name = manifest_name(number);
        let stored = self
            .runtime
            .block_on(self.location.get(&name))?
            .ok_or_else(|| format!("{self}/{name} is missing"))?;
        let text =
            blocks::unpack((number, 0), &mut stored.into()).and_then(|text| text.ok_or("it is cut off"));
        let damaged =
            |why| format!("{self}/{name} is damaged: {why}. Move it away to use the other manifests");
        from_json(&format!("{self}/{name}"), &text.map_err(damaged)?)
    }

    /// False if another process has written one with this number.
    pub(super) fn add_manifest(&self, number: u64, manifest: &Manifest) -> Result<bool, String> {
        assert!(!manifest.all_moments().is_empty(), "only what can be restored gets a manifest");
        let (name, block) =
            (manifest_name(number), Bytes::from(blocks::pack((number, 0), to_json(manifest).as_bytes())));
        self.stored_bytes.fetch_add(block.len() as u64, Relaxed);
        // The response to an earlier attempt may have been lost.
        self.runtime.block_on(async {
            Ok(self.location.create(&name, block.clone()).await?
                || self.location.get(&name).await? == Some(block))
        })
    }

    pub(super) fn remove_manifests(&self, numbers: &[u64]) -> Result<(), String> {
        self.runtime.block_on(self.location.remove(numbers.iter().copied().map(manifest_name).collect()))
    }

    pub(super) fn pieces(&self) -> Result<Pieces, String> {
        let all =
            self.runtime.block_on(self.location.list_where("pieces", |name| piece_of(name).is_some()))?;
        Ok(Pieces(all.iter().filter_map(|(name, bytes)| Some((piece_of(name)?, *bytes))).collect()))
    }

    /// `may_remove` is called after the listing, so that nothing is removed that was written after it has agreed.
    pub(super) fn remove_pieces(
        &self,
        is_meant: impl Fn(Piece) -> bool,
        may_remove: impl FnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        let all = self
            .runtime
            .block_on(self.location.list_where("pieces", |name| piece_or_part_of(name).is_some()))?;
        let names: Vec<_> = all
            .into_iter()
            .map(|(name, _)| name)
            .filter(|name| piece_or_part_of(name).is_some_and(&is_meant))
            .collect();
        if names.is_empty() {
            Ok(())
        } else {
            may_remove().and_then(|()| self.runtime.block_on(self.location.remove(names)))
        }
    }

    pub(super) fn writer(&self, run: u64) -> Writer<'_> {
        Writer { repository: self, run, items: Vec::new(), blocks: BytesMut::new(), from: 0, end: 0 }
    }

    fn read(&self, piece: Piece, range: Range<u64>) -> Result<Bytes, String> {
        let name = piece_name(piece);
        let fetch =
            |limit| self.runtime.block_on(self.location.get_range_within(&name, range.clone(), limit));
        // A directory is read anew each time, so that files which have decayed are noticed.
        if self.is_bucket() { self.read_ahead.read(piece, range.clone(), fetch) } else { fetch(range.end) }
    }

    pub(super) fn blocks(&self, extent: Extent) -> Blocks<'_> {
        Blocks { repository: self, left: extent, fetched: BytesMut::new() }
    }

    pub(super) fn items(&self, extent: Extent) -> impl Iterator<Item = Result<Item, String>> {
        self.blocks(extent).flat_map(|block| match block {
            Ok(block) => Items(block).chain(None),
            Err(why) => Items::default().chain(Some(Err(why))),
        })
    }

    pub(super) fn settings(&self, manifest: &Manifest) -> Result<Settings, String> {
        from_json("the settings", &self.blocks(manifest.settings).collect::<Result<Vec<_>, _>>()?.concat())
    }

    pub(super) fn add_settings(&self, run: u64, settings: &Settings) -> Result<Extent, String> {
        Writer { items: to_json(settings).into(), ..self.writer(run) }.finish().map(Option::unwrap_or_default)
    }
}

/// The pieces in a location, with their sizes.
pub(super) struct Pieces(BTreeMap<Piece, u64>);

impl Pieces {
    pub fn last_run(&self) -> u64 {
        self.0.last_key_value().map_or(0, |((run, _), _)| *run)
    }

    /// The first piece of an extent that is missing or too short.
    pub fn lacking(&self, extent: Extent) -> Option<Piece> {
        extent.pieces().find(|(piece, bytes)| self.0.get(piece) < Some(bytes)).map(|(piece, _)| piece)
    }
}

/// Writes a run. Its extents can be read once it is finished. After an error it must be dropped.
pub(super) struct Writer<'r> {
    repository: &'r Repository,
    run: u64,
    items: Vec<u8>,
    /// Those that are not stored yet.
    blocks: BytesMut,
    /// Where the current extent begins, and where the last block ends.
    from: u64,
    end: u64,
}

impl Writer<'_> {
    pub fn put(&mut self, item: &Item) -> Result<(), String> {
        item.put(&mut self.items);
        if self.items.len() >= CHUNK_BYTES { self.end_block() } else { Ok(()) }
    }

    fn end_block(&mut self) -> Result<(), String> {
        if !self.items.is_empty() {
            let block = blocks::pack((self.run, self.end), &self.items);
            self.items.clear();
            self.blocks.extend_from_slice(&block);
            self.end += block.len() as u64;
        }
        while self.blocks.len() as u64 >= PIECE_BYTES {
            self.store_piece()?;
        }
        Ok(())
    }

    fn store_piece(&mut self) -> Result<(), String> {
        let name = piece_name((self.run, (self.end - self.blocks.len() as u64) / PIECE_BYTES));
        let piece = self.blocks.split_to(self.blocks.len().min(PIECE_BYTES as usize));
        let Repository { location, runtime, stored_bytes, .. } = self.repository;
        stored_bytes.fetch_add(piece.len() as u64, Relaxed);
        runtime.block_on(location.put(&name, piece))
    }

    /// What was put since the last call, if anything.
    pub fn end_extent(&mut self) -> Result<Option<Extent>, String> {
        self.end_block()?;
        let from = std::mem::replace(&mut self.from, self.end);
        Ok((from < self.end).then_some(Extent { run: self.run, from, bytes: self.end - from }))
    }

    /// Returns the last extent.
    pub fn finish(mut self) -> Result<Option<Extent>, String> {
        let last = self.end_extent()?;
        if self.blocks.is_empty() { Ok(last) } else { self.store_piece().map(|()| last) }
    }
}

/// Reads the blocks of an extent. Nothing follows an error.
pub(super) struct Blocks<'r> {
    repository: &'r Repository,
    /// What is not fetched yet.
    left: Extent,
    fetched: BytesMut,
}

impl Blocks<'_> {
    fn read(&mut self) -> Result<Option<Bytes>, String> {
        let (repository, run, offset) =
            (self.repository, self.left.run, self.left.from - self.fetched.len() as u64);
        let damaged =
            |why| format!("{repository}/{} is damaged: {why}", piece_name((run, offset / PIECE_BYTES)));
        loop {
            if let Some(block) = blocks::unpack((run, offset), &mut self.fetched).map_err(damaged)? {
                return Ok(Some(block));
            }
            let Some((piece, end)) = self.left.pieces().next() else {
                return if self.fetched.is_empty() { Ok(None) } else { Err(damaged("a block is cut off")) };
            };
            let part = repository.read(piece, self.left.from % PIECE_BYTES..end)?;
            self.fetched.extend_from_slice(&part);
            self.left.from += part.len() as u64;
            self.left.bytes -= part.len() as u64;
        }
    }
}

impl Iterator for Blocks<'_> {
    type Item = Result<Bytes, String>;

    fn next(&mut self) -> Option<Result<Bytes, String>> {
        self.read().inspect_err(|_| (self.left, self.fetched) = Default::default()).transpose()
    }
}
