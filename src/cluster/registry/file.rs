//! A registry in a file, for tests and for trying out a cluster on one machine.
//!
//! A writer locks a second file beside it, and replaces the registry file atomically. Leases use the
//! machine's clock. A bulky value has a file of its own, which its entry names, so that polls need not read it.

use super::content::{Content, Swap};
use super::{Answer, BULK, Found, Registry};
use haypile_base::clock::boot_ms;
use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

/// How long to wait for the lock. Another process may have been suspended while it held it.
const LOCK_WAIT: Duration = Duration::from_secs(1);
const LOCK_PAUSE: Duration = Duration::from_millis(2);

const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct FileContent {
    format: u32,
    #[serde(flatten)]
    content: Content,
    leases: BTreeMap<String, Lease>,
}

#[derive(Serialize, Deserialize)]
struct Lease {
    seconds: u32,
    /// By `boot_ms`.
    until_ms: u64,
}

impl Lease {
    fn new(seconds: u32) -> Lease {
        Lease { seconds, until_ms: boot_ms() + u64::from(seconds) * 1000 }
    }

    /// A lease that ends further in the future than its length allows was made before the last reboot.
    fn lasts(&self) -> bool {
        (boot_ms() + 1..=boot_ms() + u64::from(self.seconds) * 1000).contains(&self.until_ms)
    }
}

impl FileContent {
    /// Reads the current content. This needs no lock, because the file is replaced atomically.
    fn read(file: &Path) -> io::Result<FileContent> {
        let mut stored = match if_there(fs::read(file))? {
            Some(text) => serde_json::from_slice(&text)?,
            None => FileContent { format: FORMAT, content: Content::default(), leases: BTreeMap::new() },
        };
        if stored.format != FORMAT {
            let format = stored.format;
            return Err(io::Error::other(format!("it has format {format}; this program knows {FORMAT}")));
        }
        let FileContent { content, leases, .. } = &mut stored;
        leases.retain(|_, lease| lease.lasts());
        content.end_leases(|lease| leases.contains_key(lease));
        Ok(stored)
    }

    fn write(&self, file: &Path) -> io::Result<()> {
        atomic_file::replace(&atomic_file::link_target(file), &serde_json::to_vec_pretty(self)?)
    }
}

/// A registry in a file. The name of the file is the name of the cluster.
pub struct FileRegistry {
    file: PathBuf,
    cluster: String,
}

impl FileRegistry {
    pub fn parse(path: &str) -> Result<FileRegistry, String> {
        let file = PathBuf::from(path);
        match file.file_name().and_then(|name| name.to_str()) {
            Some(name) if file.is_absolute() && !path.ends_with('/') => {
                Ok(FileRegistry { cluster: name.to_owned(), file })
            }
            _ => Err(format!("\"file://{path}\" is not of the form file:///DIRECTORY/NAME")),
        }
    }

    /// Runs a job on the file, on a thread that may block.
    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Answer<'_, T> {
        let file = self.file.clone();
        let what = move || {
            job(&file).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.display())))
        };
        Box::pin(async move { tokio::task::spawn_blocking(what).await.map_err(io::Error::other)? })
    }

    /// Runs `change` under the lock, and writes the file if it returns true.
    fn change(&self, change: impl FnOnce(&mut FileContent) -> bool + Send + 'static) -> Answer<'_, bool> {
        self.run(move |file| {
            let _lock = lock(file)?;
            let mut stored = FileContent::read(file)?;
            let changed = change(&mut stored);
            if changed {
                stored.write(file)?;
            }
            Ok(changed)
        })
    }
}

fn beside(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn values_dir(file: &Path) -> PathBuf {
    beside(file, ".values")
}

fn has_own_file(key: &str, value: &[u8]) -> bool {
    key.starts_with(BULK) && !value.is_empty()
}

fn is_value_file(entry: &fs::DirEntry) -> io::Result<bool> {
    let name = entry.file_name();
    let name = atomic_file::final_name(name.to_str().unwrap_or_default());
    let is_named = u128::from_str_radix(name, 16).is_ok_and(|number| format!("{number:032x}") == name);
    Ok(is_named && entry.file_type()?.is_file())
}

/// Carries out a swap. The caller holds the lock.
fn swap_locked(file: &Path, mut swap: Swap) -> io::Result<bool> {
    let (mut stored, dir, mut files) = (FileContent::read(file)?, values_dir(file), Vec::new());
    let has_bulk = swap.entries.iter().any(|(key, _)| key.starts_with(BULK));
    for (_, value) in swap.entries.iter_mut().filter(|(key, value)| has_own_file(key, value.as_bytes())) {
        let name = format!("{:032x}", fastrand::u128(..));
        files.push((dir.join(&name), std::mem::replace(value, name)));
    }
    if !swap.lease.as_ref().is_none_or(|lease| stored.leases.contains_key(lease))
        || !stored.content.swap(swap)
    {
        return Ok(false);
    }
    if has_bulk {
        fs::create_dir_all(&dir)?;
    }
    files.iter().try_for_each(|(path, value)| atomic_file::replace(path, value.as_bytes()))?;
    stored.write(file)?;
    if has_bulk {
        // This also removes what a crash has left.
        let named: BTreeSet<Vec<u8>> =
            stored.content.found().into_values().map(|there| there.value).collect();
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if !named.contains(entry.file_name().as_encoded_bytes()) && is_value_file(&entry)? {
                fs::remove_file(entry.path())?;
            }
        }
    }
    Ok(true)
}

fn lock(file: &Path) -> io::Result<File> {
    let lock = File::options().create(true).write(true).truncate(false).open(beside(file, ".lock"))?;
    let until = Instant::now() + LOCK_WAIT;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) if Instant::now() < until => thread::sleep(LOCK_PAUSE),
            Err(error) => return Err(error.into()),
        }
    }
}

impl Registry for FileRegistry {
    fn cluster(&self) -> &str {
        &self.cluster
    }

    fn read(&self) -> Answer<'_, BTreeMap<String, Found>> {
        self.run(|file| Ok(FileContent::read(file)?.content.without_bulk().found()))
    }

    fn get<'r>(&'r self, keys: &'r [String]) -> Answer<'r, BTreeMap<String, Found>> {
        let keys = keys.to_vec();
        self.run(move |file| {
            // A writer removes the files of the values that it replaces.
            let _lock = lock(file)?;
            let mut found = FileContent::read(file)?.content.only(&keys).found();
            for (_, there) in found.iter_mut().filter(|(key, there)| has_own_file(key, &there.value)) {
                there.value = fs::read(values_dir(file).join(&*String::from_utf8_lossy(&there.value)))?;
            }
            Ok(found)
        })
    }

    fn swap<'r>(
        &'r self,
        unchanged: &'r [(&'r str, u64)],
        entries: &'r [(&'r str, &'r str)],
        lease: Option<&'r str>,
    ) -> Answer<'r, bool> {
        let swap = Swap::new(unchanged, entries, lease);
        self.run(move |file| {
            let _lock = lock(file)?;
            swap_locked(file, swap)
        })
    }

    fn remove<'r>(&'r self, key: &'r str) -> Answer<'r, ()> {
        let key = key.to_owned();
        Box::pin(async move { self.change(move |stored| stored.content.remove(&key)).await.map(drop) })
    }

    fn lease(&self, seconds: u32) -> Answer<'_, String> {
        Box::pin(async move {
            let name = format!("{:016x}", fastrand::u64(..));
            let lease = name.clone();
            self.change(move |stored| stored.leases.insert(lease, Lease::new(seconds)).is_none()).await?;
            Ok(name)
        })
    }

    fn keep_alive<'r>(&'r self, lease: &'r str) -> Answer<'r, bool> {
        let lease = lease.to_owned();
        self.change(move |stored| {
            let there = stored.leases.get_mut(&lease);
            there.map(|lease| *lease = Lease::new(lease.seconds)).is_some()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::NEW;
    use super::*;

    fn run<T>(answer: impl Future<Output = io::Result<T>>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("it starts");
        runtime.block_on(answer).expect("the disk works")
    }

    fn registry(dir: &Path) -> FileRegistry {
        FileRegistry::parse(dir.join("shop").to_str().expect("text")).expect("it is absolute")
    }

    #[test]
    fn one_of_several_swaps_of_the_same_revision_succeeds() {
        let dir = tempfile::tempdir().expect("a directory");
        let add = |_| {
            let registry = registry(dir.path());
            let mut done = 0;
            while done < 20 {
                let found = run(registry.read());
                let there = found.get("count");
                let count: u32 =
                    there.map_or(0, |at| String::from_utf8_lossy(&at.value).parse().expect("a number"));
                let at = there.map_or(NEW, |at| at.revision);
                let next = (count + 1).to_string();
                done += u32::from(run(async {
                    let swapped = registry.swap(&[("count", at)], &[("count", &next)], None).await;
                    match swapped {
                        // The lock is not fair, and the others may sync files for longer than `LOCK_WAIT`.
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
                        other => other,
                    }
                }));
            }
        };
        thread::scope(|scope| (0..4).for_each(|of| drop(scope.spawn(move || add(of)))));
        assert_eq!(run(registry(dir.path()).read())["count"].value, b"80");
    }

    /// As if so many seconds had passed.
    fn age_leases(registry: &FileRegistry, seconds: u64) {
        let mut stored = FileContent::read(&registry.file).expect("the disk works");
        for lease in stored.leases.values_mut() {
            lease.until_ms = lease.until_ms.saturating_sub(seconds * 1000);
        }
        stored.write(&registry.file).expect("the disk works");
    }

    #[test]
    fn what_has_a_lease_goes_with_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let registry = registry(dir.path());
        let lease = run(registry.lease(1000));
        assert!(run(registry.swap(&[("leader", NEW)], &[("leader", "a")], Some(&lease))));
        assert!(!run(registry.swap(&[("leader", NEW)], &[("leader", "b")], Some(&lease))));
        assert!(run(registry.swap(&[], &[("other", "stays")], None)));
        age_leases(&registry, 600);
        assert!(run(registry.keep_alive(&lease)));
        age_leases(&registry, 600);
        assert!(run(registry.read()).contains_key("leader"));
        age_leases(&registry, 600);
        assert!(!run(registry.keep_alive(&lease)));
        assert!(run(registry.read()).into_keys().eq(["other".to_owned()]));
        assert!(!run(registry.swap(&[], &[("leader", "a")], Some(&lease))), "it has ended");
    }

    #[test]
    fn an_address_names_a_file() {
        assert_eq!(FileRegistry::parse("/tmp/shop").expect("it is one").cluster(), "shop");
        for path in ["", "shop", "tmp/shop", "/", "/tmp/", "/tmp/.."] {
            assert!(
                FileRegistry::parse(path).is_err_and(|why| why.contains("file:///DIRECTORY/NAME")),
                "{path}"
            );
        }
    }
}
