//! Files of other people, which a test puts in haypile's way.

use std::fs;
use std::path::{Path, PathBuf};

/// What each of them holds.
pub const CONTENT: &str = "not haypile's";

#[must_use]
pub struct OtherFiles(Vec<PathBuf>);

impl OtherFiles {
    /// Writes files below a directory, and the directories that they need.
    pub fn put(dir: &Path, names: &[impl AsRef<Path>]) -> OtherFiles {
        let paths: Vec<PathBuf> = names.iter().map(|name| dir.join(name)).collect();
        for path in &paths {
            let made = fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::write(path, CONTENT));
            made.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        }
        OtherFiles(paths)
    }

    #[track_caller]
    pub fn assert_unchanged(&self) {
        let is_changed = |path: &&PathBuf| !fs::read(path).is_ok_and(|found| found == CONTENT.as_bytes());
        let changed: Vec<_> = self.0.iter().filter(is_changed).collect();
        assert!(changed.is_empty(), "removed or overwritten: {changed:#?}");
    }
}

/// All files below a directory, sorted, with their paths from there. Symbolic links count as files.
pub fn files_below(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("it is a directory").map(|entry| entry.expect("it can be read")) {
        let name = entry.file_name().display().to_string();
        match entry.file_type().expect("it is there").is_dir() {
            true => found.extend(files_below(&entry.path()).iter().map(|file| format!("{name}/{file}"))),
            false => found.push(name),
        }
    }
    found.sort();
    found
}
