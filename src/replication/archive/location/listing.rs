//! Lists the objects of an archive. Whatever else is in its location stays unseen, and so cannot be removed, or be taken
//! for a part of the archive.

use super::Location;
use crate::archive::names;
use futures_util::TryFutureExt;
use haypile_base::util::files::remove_if_there;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

struct Listed {
    name: String,
    bytes: u64,
    /// When it was written: seconds since the epoch.
    time_s: i64,
}

impl Location {
    /// The names of the archive's objects below `prefix`, sorted, with their sizes.
    pub async fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, String> {
        self.list_where(prefix, names::is_own).await
    }

    /// The same for objects with other names than those of a node's archive, directly below `prefix`.
    pub async fn list_where(
        &self,
        prefix: &str,
        is_wanted: fn(&str) -> bool,
    ) -> Result<Vec<(String, u64)>, String> {
        Ok(self.listed(prefix, is_wanted).await?.into_iter().map(|of| (of.name, of.bytes)).collect())
    }

    /// The same with the times when they were written, by the store's clock: seconds since the epoch.
    pub async fn list_times(&self, prefix: &str) -> Result<Vec<(String, i64)>, String> {
        Ok(self.listed(prefix, names::is_own).await?.into_iter().map(|of| (of.name, of.time_s)).collect())
    }

    async fn listed(&self, prefix: &str, is_wanted: fn(&str) -> bool) -> Result<Vec<Listed>, String> {
        let mut all = match &self.bucket {
            Some(bucket) => self.list_bucket(&bucket.store, prefix, is_wanted).await?,
            None => self.list_directory(prefix, is_wanted).await?,
        };
        all.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(all)
    }

    async fn list_bucket(
        &self,
        store: &dyn PaginatedListStore,
        prefix: &str,
        is_wanted: fn(&str) -> bool,
    ) -> Result<Vec<Listed>, String> {
        let (below, mut page_token, mut all) = (format!("{}/", self.name(prefix)), None, Vec::new());
        loop {
            let options = PaginatedListOptions { page_token, ..PaginatedListOptions::default() };
            let list = || store.list_paginated(Some(&below), options.clone());
            let page = self.retry(prefix, || list().map_err(|error| self.failure(error))).await;
            let page = page.map_err(self.at(prefix))?;
            all.extend(page.result.objects.iter().filter_map(|of| {
                let name = self.name_of(of.location.as_ref()).filter(|name| is_wanted(name))?.to_owned();
                Some(Listed { name, bytes: of.size, time_s: of.last_modified.timestamp() })
            }));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(all);
            }
        }
    }

    /// The name of the object that has this key in the bucket.
    pub(super) fn name_of<'k>(&self, key: &'k str) -> Option<&'k str> {
        match self.root.as_ref() {
            "" => Some(key),
            root => key.strip_prefix(root)?.strip_prefix('/'),
        }
    }

    async fn list_directory(&self, prefix: &str, is_wanted: fn(&str) -> bool) -> Result<Vec<Listed>, String> {
        let _directories_stay = self.directories.read().await;
        let (root, prefix) = (PathBuf::from(format!("{self}/")), prefix.to_owned());
        let listed = tokio::task::spawn_blocking(move || walk(&root, prefix, is_wanted)).await;
        listed.map_err(|error| error.to_string())?
    }

    /// Removes the temporary files that a crash has left in a directory, `NAME#NUMBER`, of these objects and of those below
    /// these prefixes. Nothing may be written meanwhile.
    pub async fn remove_temporary_files(&self, names: &'static [&'static str]) -> Result<(), String> {
        if self.is_bucket() {
            return Ok(());
        }
        let mut files = self.list_directory("", is_temporary).await?;
        files.retain(|file| names.contains(&file.name.split(['/', '#']).next().unwrap_or_default()));
        let files: Vec<String> = files.iter().map(|file| format!("{self}/{}", file.name)).collect();
        let remove = |path: String| remove_if_there(&path).map_err(|error| format!("{path}: {error}"));
        let removed = tokio::task::spawn_blocking(move || files.into_iter().try_for_each(remove)).await;
        removed.map_err(|error| error.to_string())?
    }
}

fn is_temporary(name: &str) -> bool {
    name.split_once('#').is_some_and(|(name, number)| names::is_own(name) && number.parse::<u32>().is_ok())
}

/// Enters only the archive's directories: others may be huge, unreadable, or links that form a circle.
fn walk(root: &Path, prefix: String, is_wanted: fn(&str) -> bool) -> Result<Vec<Listed>, String> {
    let (mut found, mut left) = (Vec::new(), vec![prefix]);
    while let Some(below) = left.pop() {
        let dir = root.join(&below);
        let failed = |error: io::Error| format!("{}: {error}", dir.display());
        let Some(entries) = if_there(fs::read_dir(&dir)).map_err(failed)? else { continue };
        for entry in entries {
            let entry = entry.map_err(failed)?;
            let name = Path::new(&below).join(entry.file_name()).display().to_string();
            if names::is_own_directory(&name) {
                left.push(name);
            } else if is_wanted(&name)
                && let Some(file) = if_there(fs::metadata(entry.path())).map_err(failed)?
                && file.is_file()
            {
                found.push(Listed { name, bytes: file.len(), time_s: file.mtime() });
            }
        }
    }
    Ok(found)
}

fn if_there<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        found => found.map(Some),
    }
}
