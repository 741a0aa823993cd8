//! Sends the SST files of a base, so that the archive has none that is damaged.

use super::location::Location;
use haypile_storage::checkpoint::verify_data_file;
use haypile_storage::disks::Disks;
use haypile_storage::store::{FileError, verify_file};
use std::cell::RefCell;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::task::spawn_blocking;

pub struct DataFiles {
    disks: Arc<Disks>,
    /// The objects that this process knows to be good. Earlier versions have uploaded files without verifying them.
    verified: RefCell<HashSet<String>>,
}

impl DataFiles {
    pub fn new(disks: Arc<Disks>) -> DataFiles {
        DataFiles { disks, verified: RefCell::default() }
    }

    /// Forgets that any other objects were verified.
    pub fn trust_only(&self, objects: &[String]) {
        let objects: HashSet<&String> = objects.iter().collect();
        self.verified.borrow_mut().retain(|object| objects.contains(object));
    }

    /// Sends `file`, which is below the backup in `dir`.
    pub async fn send(
        &self,
        location: &Location,
        dir: &Path,
        file: &Path,
        object: &str,
    ) -> Result<(), String> {
        self.verify(dir, file).await?;
        location.upload(&dir.join(file), object).await?;
        self.verified.borrow_mut().insert(object.to_owned());
        Ok(())
    }

    /// Like `send`, if the archive has the object already.
    pub async fn reuse(
        &self,
        location: &Location,
        dir: &Path,
        file: &Path,
        object: &str,
    ) -> Result<(), String> {
        if self.verified.borrow().contains(object) {
            return Ok(());
        }
        if location.is_bucket() {
            // A store guards its objects itself, so this one is as good as the file that it was made from.
            self.verify(dir, file).await?;
        } else if is_damaged(format!("{location}/{object}").into()).await? {
            tracing::error!(place = %location, object, "a file of the archive is damaged, and is sent again");
            return self.send(location, dir, file, object).await;
        }
        self.verified.borrow_mut().insert(object.to_owned());
        Ok(())
    }

    async fn verify(&self, dir: &Path, file: &Path) -> Result<(), String> {
        let (disks, dir, file) = (self.disks.clone(), dir.to_owned(), file.to_owned());
        let verified = spawn_blocking(move || verify_data_file(&disks, &dir, &file, &mut |_| true));
        verified.await.map_err(|error| error.to_string())?
    }
}

pub async fn is_damaged(path: PathBuf) -> Result<bool, String> {
    let verified = spawn_blocking(move || match verify_file(&path, &mut |_| Ok(())) {
        Ok(()) => Ok(false),
        Err(FileError::Damaged { .. }) => Ok(true),
        Err(FileError::Unread(error)) => Err(format!("{}: {error}", path.display())),
    });
    verified.await.map_err(|error| error.to_string())?
}
