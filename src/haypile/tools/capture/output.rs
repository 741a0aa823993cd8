//! Standard output, with control over when lines are written and synced.
//!
//! Must not know the content of lines.

use serde_json::Value;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;

const BUFFER_BYTES: usize = 256 << 10;
/// Used to read the end of the file: standard output itself may be open only for writing.
const STDOUT_PATH: &str = "/proc/self/fd/1";

/// Standard output, buffered.
pub struct Output {
    out: BufWriter<File>,
    /// Standard output is a file, which must be synced to survive a power failure.
    is_file: bool,
}

impl Output {
    /// Begins a new line if a killed process has left an incomplete one at the end of the file.
    pub fn open() -> io::Result<Output> {
        let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let found = out.metadata()?;
        let is_file = found.is_file();
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
        // If the end cannot be read, an additional empty line does no harm.
        if is_file && found.len() > 0 && !ends_a_line().unwrap_or(false) {
            out.write_all(b"\n")?;
        }
        Ok(Output { out, is_file })
    }

    pub fn line(&mut self, line: &Value) -> io::Result<()> {
        serde_json::to_writer(&mut self.out, line)?;
        self.out.write_all(b"\n")
    }

    /// Passes all lines to the kernel.
    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Flushes, and syncs to disk if standard output is a file.
    pub fn sync(&mut self) -> io::Result<()> {
        self.flush()?;
        if self.is_file { self.out.get_ref().sync_data() } else { Ok(()) }
    }
}

fn ends_a_line() -> io::Result<bool> {
    let mut file = File::open(STDOUT_PATH)?;
    file.seek(SeekFrom::End(-1))?;
    let mut last = [0];
    file.read_exact(&mut last)?;
    Ok(last == *b"\n")
}
