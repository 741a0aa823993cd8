//! Buffers an RDB file while it is written, passes it on in chunks, and computes its checksum.

use haypile_base::error::Stop;
use haypile_commands::types::dump::{self, CRC64, Crc64Digest};
use std::time::{Duration, Instant};

/// The size of a chunk, unless a single element is longer.
const PIECE_BYTES: usize = 256 << 10;
/// The receiver gets some bytes at least this often while keys are being read, so that it does not time out.
const SILENCE: Duration = Duration::from_secs(1);
pub const AUX: u8 = 250;
const END: u8 = 255;

/// Receives the chunks of a file, or commands. Returns false if the receiver has gone.
pub type WriteChunk<'g> = dyn FnMut(Vec<u8>) -> bool + 'g;

/// The bytes that are not passed on yet, and the checksum of all bytes before them.
pub struct RdbWriter<'g> {
    bytes: Vec<u8>,
    digest: Crc64Digest,
    output: &'g mut WriteChunk<'g>,
    /// When something was passed on last.
    passed: Instant,
}

impl<'g> RdbWriter<'g> {
    pub fn new(output: &'g mut WriteChunk<'g>) -> RdbWriter<'g> {
        RdbWriter {
            bytes: Vec::with_capacity(PIECE_BYTES * 2),
            digest: CRC64.digest(),
            output,
            passed: Instant::now(),
        }
    }

    /// Where to append. `pass` must follow after each element.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }

    pub fn text(&mut self, text: &[u8]) -> Result<(), Stop> {
        dump::put_text(&mut self.bytes, text);
        self.pass()
    }

    /// Passes on what has been written, if it is enough.
    pub fn pass(&mut self) -> Result<(), Stop> {
        if self.bytes.len() < PIECE_BYTES { Ok(()) } else { self.pass_all() }
    }

    /// Sends a keep-alive if nothing was passed on for a while. It is an AUX field without meaning, so call
    /// this only between two keys.
    pub fn stay_alive(&mut self) -> Result<(), Stop> {
        if self.passed.elapsed() < SILENCE {
            return Ok(());
        }
        self.bytes.push(AUX);
        dump::put_text(&mut self.bytes, b"wait");
        dump::put_text(&mut self.bytes, b"");
        self.pass_all()
    }

    fn pass_all(&mut self) -> Result<(), Stop> {
        self.passed = Instant::now();
        self.digest.update(&self.bytes);
        let piece = std::mem::replace(&mut self.bytes, Vec::with_capacity(PIECE_BYTES * 2));
        if (self.output)(piece) { Ok(()) } else { Err(Stop::Fault("the receiver has gone".into())) }
    }

    /// Writes the end of the file.
    pub fn end(mut self) -> Result<(), Stop> {
        self.bytes.push(END);
        self.digest.update(&self.bytes);
        let checksum = self.digest.clone().finalize();
        self.bytes.extend_from_slice(&checksum.to_le_bytes());
        let rest = std::mem::take(&mut self.bytes);
        if (self.output)(rest) { Ok(()) } else { Err(Stop::Fault("the receiver has gone".into())) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::from_redis::rdb::{Event, Tokenizer};

    #[test]
    fn a_waiting_receiver_gets_a_keep_alive() {
        let mut pieces: Vec<Vec<u8>> = Vec::new();
        let mut output = |piece| {
            pieces.push(piece);
            true
        };
        let mut out = RdbWriter::new(&mut output);
        out.buffer().extend_from_slice(b"REDIS0009");
        out.stay_alive().expect("it is too early");
        out.passed -= SILENCE;
        out.stay_alive().expect("it is time");
        out.stay_alive().expect("it is too early again");
        out.end().expect("the receiver is there");
        assert_eq!(pieces.len(), 2);
        let mut tokenizer = Tokenizer::new(100);
        tokenizer.feed(&pieces.concat());
        let events: Vec<Event> =
            std::iter::from_fn(|| tokenizer.advance().expect("the checksum is right")).collect();
        assert!(matches!(events[..], [Event::Begin { .. }, Event::Aux { .. }, Event::End]), "{events:?}");
    }
}
