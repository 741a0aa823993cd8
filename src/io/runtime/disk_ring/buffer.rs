//! The memory into which the kernel reads for the disk ring.

/// Buffers begin at multiples of this, as direct reads require.
pub(super) const PAGE_BYTES: usize = 4 << 10;

pub(super) struct Buffer {
    /// The padding up to the next page, and then what was read.
    bytes: Vec<u8>,
    padding: usize,
}

impl Buffer {
    pub fn with_capacity(len: usize) -> Buffer {
        let mut bytes = Vec::<u8>::with_capacity(len + PAGE_BYTES);
        let padding = bytes.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        bytes.resize(padding, 0);
        Buffer { bytes, padding }
    }

    /// Where the kernel is to write. The address stays the same when the buffer is moved.
    pub fn target(&mut self) -> *mut u8 {
        self.bytes.spare_capacity_mut().as_mut_ptr().cast()
    }

    /// # Safety
    /// `len` bytes have been written to `target`, and nothing writes there any more.
    pub unsafe fn set_filled(&mut self, len: usize) {
        assert!(self.padding + len <= self.bytes.capacity(), "no more is read than was asked for");
        // SAFETY: the padding was initialised above, and the caller vouches for the rest.
        unsafe { self.bytes.set_len(self.padding + len) }
    }

    pub fn filled(&self) -> &[u8] {
        &self.bytes[self.padding..]
    }
}
