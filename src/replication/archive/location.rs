//! The location of an archive: a directory, or a bucket of an S3-compatible store. Objects are written
//! atomically. A request to a bucket is retried while its failure may be transient, and a download resumes
//! where it was cut off.
//!
//! This file does not know what the objects mean.

mod listing;
mod removal;
mod upload;

pub use super::retry::Retrying;

use super::bucket::Bucket;
use super::failure::{Failure, Kind};
use super::retry::Retries;
use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use haypile_base::util::files::{if_there, sync_dir};
use object_store::local::LocalFileSystem;
use object_store::path::Path as Name;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use serde::de::DeserializeOwned;
use std::fmt::{self, Display, Formatter};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::RwLock;

/// How many objects are removed with one request.
const REMOVED_TOGETHER: usize = 1000;

/// An archive's location.
#[derive(Clone)]
pub struct Location {
    store: Arc<dyn ObjectStore>,
    /// None: it is a directory.
    bucket: Option<Arc<Bucket>>,
    root: Name,
    shown: String,
    retries: Arc<Retries>,
    /// The directory in which unfinished uploads are noted.
    notes: Option<PathBuf>,
    /// A removal from a directory has this alone: it may take a directory away that another task is about to write to, to
    /// sync or to list.
    directories: Arc<RwLock<()>>,
}

/// Takes bytes of an object, and where in it they stand. It may be given some again.
pub type Sink<'s> = dyn FnMut(u64, &[u8]) -> Result<(), String> + Send + 's;

/// How far a download is.
struct Received {
    at: u64,
    /// The version of the object that the bytes are of.
    e_tag: Option<String>,
}

impl Display for Location {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

/// Whether this text names a location that is not a directory.
pub fn is_remote(text: &str) -> bool {
    text.contains("://")
}

/// Also fails for a directory that is there but takes no files, because the store's own error would not say what to do.
fn make_dir(dir: &str) -> std::io::Result<()> {
    let made =
        fs::create_dir_all(dir).and_then(|()| Ok(rustix::fs::access(dir, rustix::fs::Access::WRITE_OK)?));
    made.map_err(haypile_base::util::denied::explained)
}

impl Location {
    /// `s3://BUCKET/PREFIX`, with credentials from the environment, or a directory. `creates`: the directory need not
    /// exist.
    pub fn parse(text: &str, creates: bool) -> Result<Location, String> {
        let location = |store: Arc<dyn ObjectStore>, bucket, root| {
            let (shown, retries) = (text.trim_end_matches('/').to_owned(), Arc::new(Retries::new(drop)));
            Location { store, bucket, root, shown, retries, notes: None, directories: Arc::default() }
        };
        let Some((scheme, rest)) = text.split_once("://") else {
            // The store's own error would not say that the directory is missing.
            let found = if creates { make_dir(text) } else { fs::metadata(text).map(drop) };
            let store = found
                .map_err(|error| error.to_string())
                .and_then(|()| LocalFileSystem::new_with_prefix(text).map_err(|error| error.to_string()));
            let store = store.map_err(|why| format!("{text}: {why}"))?;
            return Ok(location(Arc::new(store.with_fsync(true)), None, Name::default()));
        };
        if scheme != "s3" {
            return Err(format!("{text}: an archive is a directory or s3://BUCKET/PREFIX"));
        }
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let bucket = Arc::new(Bucket::new(bucket).map_err(|error| format!("{text}: {error}"))?);
        let root = Name::parse(prefix.trim_end_matches('/')).map_err(|error| format!("{text}: {error}"))?;
        Ok(location(Arc::new(bucket.store.clone()), Some(bucket), root))
    }

    /// Calls `observer` whenever requests are retried or succeed again.
    pub fn on_retry(self, observer: impl Fn(Retrying) + Send + Sync + 'static) -> Location {
        Location { retries: Arc::new(Retries::new(observer)), ..self }
    }

    /// Records unfinished uploads in this directory, so that they can be aborted after a crash.
    pub fn noting_uploads_in(self, dir: PathBuf) -> Location {
        Location { notes: Some(dir), ..self }
    }

    pub fn is_bucket(&self) -> bool {
        self.bucket.is_some()
    }

    /// When a request has last succeeded.
    pub fn succeeded(&self) -> Option<Instant> {
        self.retries.succeeded()
    }

    fn name(&self, name: &str) -> Name {
        name.split('/').fold(self.root.clone(), |path, part| path.join(part))
    }

    fn at<'a>(&'a self, name: &'a str) -> impl FnOnce(Failure) -> String + 'a {
        move |failure| format!("{self}/{name}: {failure}")
    }

    /// An answer of a store that cannot be understood may have been garbled on its way.
    fn failure(&self, error: object_store::Error) -> Failure {
        Failure::of(&error, if self.is_bucket() { Kind::Transient } else { Kind::Refused })
    }

    /// Makes a request about `name` until it succeeds or is given up. It must do no harm if it arrives twice.
    async fn retry<T, F>(&self, name: &str, mut request: impl FnMut() -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let what = format!("{self}/{name}");
        let mut attempts = self.retries.attempts(&what);
        loop {
            match request().await {
                Ok(done) => {
                    attempts.succeeded();
                    return Ok(done);
                }
                Err(failure) => attempts.failed(failure).await?,
            }
        }
    }

    async fn put_as(&self, name: &str, bytes: Bytes, mode: PutMode) -> Result<(), Failure> {
        let _directories_stay = self.directories.read().await;
        let (key, payload) = (self.name(name), PutPayload::from_bytes(bytes));
        let put = || self.store.put_opts(&key, payload.clone(), mode.clone().into());
        self.retry(name, || put().map_err(|error| self.failure(error))).await.map(drop)
    }

    pub async fn put(&self, name: &str, bytes: impl Into<Bytes>) -> Result<(), String> {
        self.put_as(name, bytes.into(), PutMode::Overwrite).await.map_err(self.at(name))
    }

    /// False: there is an object of this name already, perhaps from an attempt whose answer was lost. Some stores cannot
    /// tell, and replace it.
    pub async fn create(&self, name: &str, bytes: impl Into<Bytes>) -> Result<bool, String> {
        let bytes = bytes.into();
        match self.put_as(name, bytes.clone(), PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(failure) if failure.kind == Kind::Exists => Ok(false),
            Err(failure) if failure.kind == Kind::Unsupported => match self.get(name).await? {
                Some(_) => Ok(false),
                None => self.put(name, bytes).await.map(|()| true),
            },
            Err(failure) => Err(self.at(name)(failure)),
        }
    }

    /// None: there is no such object.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>, String> {
        let mut bytes = Vec::new();
        let mut keep = |at: u64, more: &[u8]| {
            bytes.truncate(at as usize);
            bytes.extend_from_slice(more);
            Ok(())
        };
        Ok(self.read(name, 0, &mut keep).await?.map(|_| bytes.into()))
    }

    /// Internal: as `get`, for an object that must be JSON of this type.
    #[doc(hidden)]
    pub async fn get_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, String> {
        let parsed = self.get(name).await?.map(|text| serde_json::from_slice(&text));
        parsed.transpose().map_err(|error| format!("{self}/{name}: {error}"))
    }

    /// These bytes of an object, all of which must be there.
    pub async fn get_range(&self, name: &str, range: std::ops::Range<u64>) -> Result<Bytes, String> {
        self.get_range_within(name, range.clone(), range.end).await
    }

    /// Internal: as `get_range`, and further bytes up to `limit`, as far as the object has them.
    #[doc(hidden)]
    pub async fn get_range_within(
        &self,
        name: &str,
        range: std::ops::Range<u64>,
        limit: u64,
    ) -> Result<Bytes, String> {
        let (key, (from, to)) = (self.name(name), (range.start as usize, range.end as usize));
        let get = || self.store.get_range(&key, range.start..limit).map_err(|error| self.failure(error));
        let part = match self.retry(name, get).await {
            Err(failure) if failure.kind == Kind::Unsupported => {
                let all = self.get(name).await?.filter(|all| all.len() >= to);
                all.map(|all| Bytes::copy_from_slice(&all[from..all.len().min(limit as usize)]))
            }
            part => Some(part.map_err(self.at(name))?),
        };
        part.filter(|part| part.len() >= to - from).ok_or_else(|| format!("{self}/{name} is too short"))
    }

    /// Writes an object into a file, which is on disk then.
    pub async fn download(&self, name: &str, file: &Path) -> Result<(), String> {
        let unwritten = |error: io::Error| format!("{}: {error}", file.display());
        let target = File::create(file).map_err(unwritten)?;
        let size =
            self.read(name, 0, &mut |at, bytes| target.write_all_at(bytes, at).map_err(unwritten)).await?;
        let size = size.ok_or_else(|| format!("{self}/{name} is missing"))?;
        target.set_len(size).and_then(|()| target.sync_data()).map_err(unwritten)
    }

    /// Reads an object from this offset on. Returns its size. None: there is no such object.
    pub async fn read(&self, name: &str, from: u64, sink: &mut Sink<'_>) -> Result<Option<u64>, String> {
        let what = format!("{self}/{name}");
        let mut attempts = self.retries.attempts(&what);
        let (mut received, mut furthest) = (Received { at: from, e_tag: None }, from);
        loop {
            let mut take = |at: u64, bytes: &[u8]| {
                if at + bytes.len() as u64 > furthest {
                    furthest = at + bytes.len() as u64;
                    attempts.succeeded();
                }
                sink(at, bytes)
            };
            match self.read_rest(name, &mut received, &mut take).await {
                Ok(()) => {
                    attempts.succeeded();
                    return Ok(Some(received.at));
                }
                Err(failure) if failure.kind == Kind::Unsupported && received.at > 0 => received.at = 0,
                Err(failure) => match attempts.failed(failure).await {
                    Err(failure) if failure.kind == Kind::Missing => return Ok(None),
                    waited => waited.map_err(self.at(name))?,
                },
            }
        }
    }

    async fn read_rest(
        &self,
        name: &str,
        received: &mut Received,
        sink: &mut Sink<'_>,
    ) -> Result<(), Failure> {
        let range = (received.at > 0).then_some(GetRange::Offset(received.at));
        let found =
            self.store.get_opts(&self.name(name), GetOptions { range, ..GetOptions::default() }).await;
        let found = found.map_err(|error| self.failure(error))?;
        let (size, before) =
            (found.meta.size, std::mem::replace(&mut received.e_tag, found.meta.e_tag.clone()));
        if received.at > 0 && before.is_some() && before != received.e_tag {
            received.at = 0;
            return Err(Failure::new(Kind::Transient, "it was replaced while it was read"));
        }
        let mut chunks = found.into_stream();
        while received.at < size {
            let chunk = chunks.try_next().await.map_err(|error| self.failure(error))?;
            let chunk = chunk.ok_or_else(|| Failure::new(Kind::Transient, "the answer was cut off"))?;
            sink(received.at, &chunk).map_err(|why| Failure::new(Kind::Refused, why))?;
            received.at += chunk.len() as u64;
        }
        Ok(())
    }

    /// Makes the objects directly below `prefix` survive a power cut. Call it before relying on what an earlier attempt
    /// has written, which may have ended between renaming a file and syncing its directory.
    pub async fn sync(&self, prefix: &str) -> Result<(), String> {
        if self.is_bucket() {
            return Ok(());
        }
        let _directories_stay = self.directories.read().await;
        let dirs: Vec<_> =
            Path::new(prefix).ancestors().map(|dir| format!("{self}/{}", dir.display())).collect();
        let sync = |dir: String| {
            if_there(sync_dir(&dir)).map(drop).map_err(|error| format!("syncing {dir}: {error}"))
        };
        let synced = tokio::task::spawn_blocking(move || dirs.into_iter().try_for_each(sync)).await;
        synced.map_err(|error| error.to_string())?
    }

    pub async fn remove(&self, names: Vec<String>) -> Result<(), String> {
        for some in names.chunks(REMOVED_TOGETHER) {
            let removed = match &self.bucket {
                Some(bucket) => self
                    .retry(&some[0], || self.remove_once(bucket, some))
                    .await
                    .map_err(|failure| failure.to_string()),
                None => self.remove_files(some.to_vec()).await,
            };
            removed.map_err(|why| format!("{self}: removing: {why}"))?;
        }
        Ok(())
    }

    async fn remove_files(&self, names: Vec<String>) -> Result<(), String> {
        let (root, alone) = (PathBuf::from(format!("{self}/")), self.directories.clone().write_owned().await);
        let removed = tokio::task::spawn_blocking(move || {
            // The thread has the lock, since it goes on if the task is aborted.
            let _alone = alone;
            removal::remove_below(&root, &names)
        });
        removed.await.map_err(|error| error.to_string())?
    }

    async fn remove_once(&self, bucket: &Bucket, names: &[String]) -> Result<(), Failure> {
        let keys: Vec<_> = names.iter().map(|name| Ok(self.name(name))).collect();
        let mut removed = self.store.delete_stream(stream::iter(keys).boxed());
        while let Some(one) = removed.next().await {
            match one.map_err(|error| self.failure(error)) {
                // Not every store removes several objects with one request. And a bucket gives one answer for all of
                // them, so a missing one does not say that the others are gone.
                Err(Failure { kind: Kind::Unsupported | Kind::Missing, .. }) => {
                    return self.remove_singly(bucket, names).await;
                }
                Err(failure) => return Err(failure),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    async fn remove_singly(&self, bucket: &Bucket, names: &[String]) -> Result<(), Failure> {
        let store = &bucket.without_bulk_delete;
        for name in names {
            match store.delete(&self.name(name)).await.map_err(|error| self.failure(error)) {
                Err(failure) if failure.kind != Kind::Missing => return Err(failure),
                _ => {}
            }
        }
        Ok(())
    }
}
