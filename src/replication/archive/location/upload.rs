//! Sends large files in parts, and removes what remains of uploads that were cut off.

use super::Location;
use crate::archive::bucket::{Bucket, Upload};
use crate::archive::failure::{Failure, Kind};
use crate::archive::names;
use futures_util::TryFutureExt;
use futures_util::future::try_join_all;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Name;
use object_store::{ObjectStoreExt, PutPayload};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, Instant};

/// Larger files are sent in parts of this size, the least that S3 takes: a cut connection loses one.
const PART_BYTES: u64 = 5 << 20;
/// The most parts that S3 allows for one object.
const PARTS_MAX: u64 = 10_000;
/// Parts that are on their way at the same time, if the last ones have taken less than `QUICK`. On a slow link each would
/// only take longer, and be more likely to be cut off.
const TOGETHER_MAX: usize = 6;
const QUICK: Duration = Duration::from_secs(3);
/// Begins the names of the files in which uploads are noted.
const NOTE: &str = "upload-";

/// A file that is being sent.
struct Source<'p> {
    path: &'p Path,
    file: File,
    bytes: u64,
}

impl Source<'_> {
    fn count(&self) -> usize {
        self.bytes.div_ceil(self.part_bytes()) as usize
    }

    fn part_bytes(&self) -> u64 {
        PART_BYTES.max(self.bytes.div_ceil(PARTS_MAX))
    }

    fn part(&self, number: usize) -> Result<PutPayload, Failure> {
        let from = number as u64 * self.part_bytes();
        let mut part = vec![0; self.part_bytes().min(self.bytes - from) as usize];
        self.file.read_exact_at(&mut part, from).map_err(failed_at(self.path))?;
        Ok(part.into())
    }
}

fn failed_at(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::new(Kind::Refused, format!("{}: {error}", path.display()))
}

impl Location {
    /// Stores a file. After a failure, `abort_uploads` removes the parts that have arrived.
    pub async fn upload(&self, file: &Path, name: &str) -> Result<(), String> {
        let unread = |error: io::Error| format!("{}: {error}", file.display());
        let bytes = fs::metadata(file).map_err(unread)?.len();
        if bytes <= PART_BYTES {
            return self.put(name, fs::read(file).map_err(unread)?).await;
        }
        let source = Source { path: file, file: File::open(file).map_err(unread)?, bytes };
        let sent = match &self.bucket {
            Some(bucket) => self.upload_to_bucket(bucket, &source, name).await,
            None => self.upload_to_directory(&source, name).await,
        };
        sent.map_err(self.at(name))
    }

    /// Its temporary file is removed when the upload is dropped.
    async fn upload_to_directory(&self, source: &Source<'_>, name: &str) -> Result<(), Failure> {
        let _directories_stay = self.directories.read().await;
        let mut upload =
            self.store.put_multipart(&self.name(name)).await.map_err(|error| self.failure(error))?;
        for number in 0..source.count() {
            upload.put_part(source.part(number)?).await.map_err(|error| self.failure(error))?;
        }
        upload.complete().await.map(drop).map_err(|error| self.failure(error))
    }

    async fn upload_to_bucket(
        &self,
        bucket: &Bucket,
        source: &Source<'_>,
        name: &str,
    ) -> Result<(), Failure> {
        let (key, failure) = (&self.name(name), |error| self.failure(error));
        let id = &self.retry(name, || bucket.store.create_multipart(key).map_err(failure)).await?;
        let note = self.note(&Upload { key: key.to_string(), upload_id: id.clone() })?;
        let send = |number| async move {
            let part = source.part(number)?;
            self.retry(name, || bucket.store.put_part(key, id, number, part.clone()).map_err(failure)).await
        };
        let (mut parts, mut together) = (Vec::<PartId>::new(), 1);
        while parts.len() < source.count() {
            let began = Instant::now();
            let numbers = parts.len()..source.count().min(parts.len() + together);
            parts.extend(try_join_all(numbers.map(send)).await?);
            together = if began.elapsed() < QUICK { TOGETHER_MAX.min(3 * together) } else { 1 };
        }
        let complete = || async {
            let Err(error) = bucket.store.complete_multipart(key, id, parts.clone()).await else {
                return Ok(());
            };
            // The upload may have completed and only the response been lost, in which case the store no
            // longer knows it. The body is not read. HEAD would be enough, but its errors have no body that
            // says whether they are transient.
            match self.store.get(key).await.map_err(failure) {
                Ok(found) if found.meta.size == source.bytes => Ok(()),
                Err(unknown) if unknown.kind != Kind::Missing => Err(unknown),
                _ => Err(failure(error)),
            }
        };
        self.retry(name, complete).await?;
        note.map_or(Ok(()), |note| fs::remove_file(&note).map_err(failed_at(&note)))
    }

    /// Not every store lists its unfinished uploads, and not for every user.
    fn note(&self, upload: &Upload) -> Result<Option<PathBuf>, Failure> {
        let Some(dir) = &self.notes else { return Ok(None) };
        let path = dir.join(format!("{NOTE}{:016x}", fastrand::u64(..)));
        let text = serde_json::to_vec(upload).expect("plain fields are always JSON");
        fs::write(&path, text).map_err(failed_at(&path))?;
        Ok(Some(path))
    }

    /// Aborts the unfinished uploads that are noted, and those of the archive's objects below these prefixes.
    /// None may be running.
    pub async fn abort_uploads(&self, prefixes: &[&str]) -> Result<(), String> {
        let Some(bucket) = &self.bucket else { return Ok(()) };
        let failed = |failure: Failure| format!("{self}: aborting unfinished uploads: {failure}");
        if let Some(dir) = &self.notes {
            self.abort_noted(bucket, dir).await.map_err(failed)?;
        }
        // The answer that names an upload may have been lost.
        for prefix in prefixes {
            let below = format!("{}/", self.name(prefix));
            match self.retry(prefix, || bucket.uploads(&below)).await {
                Ok(uploads) => {
                    for upload in uploads.iter().filter(|of| self.name_of(&of.key).is_some_and(names::is_own))
                    {
                        self.abort(bucket, upload).await.map_err(failed)?;
                    }
                }
                Err(why) if [Kind::Missing, Kind::Unsupported, Kind::Refused].contains(&why.kind) => {
                    static SAID: Once = Once::new();
                    SAID.call_once(|| {
                        tracing::warn!(%why, "the archive's unfinished uploads cannot be listed: give its bucket a rule that aborts old ones");
                    });
                }
                Err(failure) => return Err(failed(failure)),
            }
        }
        Ok(())
    }

    async fn abort_noted(&self, bucket: &Bucket, dir: &Path) -> Result<(), Failure> {
        for entry in fs::read_dir(dir).map_err(failed_at(dir))? {
            let entry = entry.map_err(failed_at(dir))?;
            if !entry.file_name().to_string_lossy().strip_prefix(NOTE).is_some_and(|id| names::is_hex(id, 16))
            {
                continue;
            }
            let path = entry.path();
            // A crash may have left a part of a note.
            if let Ok(upload) = serde_json::from_slice(&fs::read(&path).map_err(failed_at(&path))?) {
                self.abort(bucket, &upload).await?;
            }
            fs::remove_file(&path).map_err(failed_at(&path))?;
        }
        Ok(())
    }

    async fn abort(&self, bucket: &Bucket, upload: &Upload) -> Result<(), Failure> {
        let key = Name::parse(&upload.key).map_err(|error| Failure::new(Kind::Refused, error.to_string()))?;
        let abort =
            || bucket.store.abort_multipart(&key, &upload.upload_id).map_err(|error| self.failure(error));
        match self.retry(key.filename().unwrap_or_default(), abort).await {
            Err(failure) if failure.kind == Kind::Missing => Ok(()),
            aborted => aborted,
        }
    }
}
