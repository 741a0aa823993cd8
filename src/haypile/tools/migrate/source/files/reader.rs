//! Reads the files of an import one after the other, and shows the progress.

use haypile_base::util::progress::Progress;
use std::fs::File;
use std::io::Read;
use std::path::Path;

pub struct FileReader {
    progress: Progress,
    done: u64,
    file: Option<File>,
    /// The bytes that `peek` has read.
    seen: Vec<u8>,
}

/// Reads are small because the RDB tokenizer moves the rest of its buffer after each key.
const READ_BYTES: usize = 16 << 10;

impl FileReader {
    pub fn new(progress: Progress) -> FileReader {
        FileReader { progress, done: 0, file: None, seen: Vec::new() }
    }

    pub fn open(&mut self, path: &Path) -> Result<(), String> {
        self.file = Some(File::open(path).map_err(|error| format!("{}: {error}", path.display()))?);
        Ok(())
    }

    /// The bytes that `read` will return next.
    pub fn peek(&mut self) -> Result<&[u8], String> {
        self.seen = self.read()?;
        Ok(&self.seen)
    }

    /// The next bytes of the file. Empty at its end.
    pub fn read(&mut self) -> Result<Vec<u8>, String> {
        if !self.seen.is_empty() {
            return Ok(std::mem::take(&mut self.seen));
        }
        let file = self.file.as_mut().expect("it was opened");
        let mut bytes = Vec::with_capacity(READ_BYTES);
        file.take(READ_BYTES as u64).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
        self.done += bytes.len() as u64;
        self.progress.at(self.done);
        Ok(bytes)
    }
}
