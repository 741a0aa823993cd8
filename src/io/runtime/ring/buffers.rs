//! The receive buffers: the kernel fills them, and the owner of the ring reads and returns them.
//!
//! A buffer belongs either to the kernel (it is in the provided-buffer ring) or to the owner (there is one `RecvBuf`
//! for it), never to both: the safety of this file depends on that. With epoll, `fill` has the part of the kernel, and
//! takes the free buffers from the end of the same list. This module does not know sockets.

use io_uring::types::BufRingEntry;
use std::io;
use std::marker::PhantomData;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};

/// Received bytes, to be returned with `SocketRing::recycle`. If it is dropped instead, its ring has lost a
/// buffer for good.
#[must_use = "a receive buffer must be recycled"]
#[derive(Debug)]
pub struct RecvBuf {
    ring: u32,
    buffer: u16,
    len: u32,
    /// A ring and its buffers stay on one thread.
    not_send: PhantomData<*const ()>,
}

impl RecvBuf {
    pub fn len(&self) -> usize {
        self.len as usize
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// Gap between buffers. If buffers started at multiples of a power of two, their first cache lines, often the
/// only ones used, would all fall into the same few sets of the CPU caches.
const STAGGER_BYTES: usize = 64;

pub(super) struct RecvBuffers {
    /// Start of the mapping, which holds the provided-buffer ring and then the buffers.
    entries: NonNull<BufRingEntry>,
    bytes: NonNull<u8>,
    mapped_bytes: usize,
    count: u16,
    buffer_bytes: u32,
    tail: u16,
    /// Number of buffers that the owner holds.
    pub lent: u16,
    /// Identifies the ring, so that a buffer of another ring is recognised.
    ring: u32,
}

static NEXT_RING: AtomicU32 = AtomicU32::new(0);

impl RecvBuffers {
    /// Allocates the buffers. They are freed by `unmap` only.
    pub fn new(count: u16, buffer_bytes: u32) -> io::Result<RecvBuffers> {
        assert!(count.is_power_of_two() && count <= 1 << 15, "the kernel takes 1 to 32768, a power of two");
        let ring_bytes = list_bytes(count) as usize;
        let mapped_bytes = ring_bytes + usize::from(count) * (buffer_bytes as usize + STAGGER_BYTES);
        let start = map(mapped_bytes)?;
        // SAFETY: the mapping is longer than `ring_bytes`.
        let bytes = unsafe { start.add(ring_bytes) };
        let entries = start.cast::<BufRingEntry>();
        let ring = NEXT_RING.fetch_add(1, Ordering::Relaxed);
        let mut buffers =
            RecvBuffers { entries, bytes, mapped_bytes, count, buffer_bytes, tail: 0, lent: 0, ring };
        for buffer in 0..count {
            buffers.provide(buffer);
        }
        Ok(buffers)
    }

    /// For the kernel: the address of the list of free buffers, and its length.
    pub fn list(&self) -> (u64, u16) {
        (self.entries.as_ptr() as u64, self.count)
    }

    /// With epoll, has `read` write into a free buffer: the one that was used last, because the CPU's caches still have
    /// it. Returns its number and the result of `read`; if that is not positive, the buffer stays free. Returns `None`
    /// if no buffer is free.
    pub fn fill(&mut self, read: impl FnOnce(&mut [u8]) -> i32) -> Option<(u16, i32)> {
        let last = self.tail.checked_sub(1)?;
        // SAFETY: where no kernel takes buffers, those in the first `tail` entries are free, and `provide` has written
        // these entries. So no other code reads or writes the buffer's bytes, which lie within the mapping.
        let (buffer, bytes) = unsafe {
            let buffer = (*self.entries.add(usize::from(last)).as_ptr()).bid();
            let start = self.start_of(buffer).as_ptr();
            (buffer, std::slice::from_raw_parts_mut(start, self.buffer_bytes as usize))
        };
        let result = read(bytes);
        if result > 0 {
            self.tail = last;
        }
        Some((buffer, result))
    }

    /// The buffer named in a completion; it now belongs to the owner.
    pub fn take(&mut self, buffer: u16, len: u32) -> RecvBuf {
        assert!(buffer < self.count && len <= self.buffer_bytes, "the kernel fills only what it was given");
        self.lent += 1;
        RecvBuf { ring: self.ring, buffer, len, not_send: PhantomData }
    }

    pub fn bytes<'a>(&'a self, data: &'a RecvBuf) -> &'a [u8] {
        assert_eq!(data.ring, self.ring, "a receive buffer of another ring");
        // SAFETY: `data` came from `take`, so index and length lie within the mapping, the kernel has written
        // these bytes and will not again before `recycle`, which takes `data` by value and so ends the borrow.
        unsafe { std::slice::from_raw_parts(self.start_of(data.buffer).as_ptr(), data.len()) }
    }

    pub fn recycle(&mut self, data: RecvBuf) {
        assert_eq!(data.ring, self.ring, "a receive buffer of another ring");
        self.lent -= 1;
        self.provide(data.buffer);
    }

    /// Number of buffers that the kernel can fill.
    pub fn free(&self) -> u16 {
        self.count - self.lent
    }

    fn start_of(&self, buffer: u16) -> NonNull<u8> {
        let offset = usize::from(buffer) * (self.buffer_bytes as usize + STAGGER_BYTES);
        // SAFETY: `buffer < count` (checked by `take`), so the offset lies within the mapping.
        unsafe { self.bytes.add(offset) }
    }

    fn provide(&mut self, buffer: u16) {
        let place = usize::from(self.tail & (self.count - 1));
        let start = self.start_of(buffer).as_ptr() as u64;
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: `place < count` entries; at most `count` buffers are in the ring, so the kernel has consumed
        // what stood in this place and reads it again only after the tail is published. The tail shares the
        // first entry with fields we set; it is written by us alone and read atomically by the kernel.
        unsafe {
            let entry = &mut *self.entries.add(place).as_ptr();
            entry.set_addr(start);
            entry.set_len(self.buffer_bytes);
            entry.set_bid(buffer);
            let tail = BufRingEntry::tail(self.entries.as_ptr()).cast::<AtomicU16>();
            (*tail).store(self.tail, Ordering::Release);
        }
    }

    /// Frees the buffers.
    ///
    /// # Safety
    /// The kernel must not have them, and they must not be used again.
    pub unsafe fn unmap(&mut self) {
        // SAFETY: start and length are those of the mapping, no slice into it outlives a borrow of `self`, and the
        // caller vouches for the rest.
        let result = unsafe { libc::munmap(self.entries.as_ptr().cast(), self.mapped_bytes) };
        assert_eq!(result, 0, "unmapping our own mapping: {}", io::Error::last_os_error());
    }
}

/// Memory of the ring in which the kernel is given the buffers.
pub(super) fn list_bytes(count: u16) -> u64 {
    in_pages(u64::from(count) * size_of::<BufRingEntry>() as u64)
}

/// The size of the pages that hold this many bytes.
pub(super) fn in_pages(bytes: u64) -> u64 {
    bytes.next_multiple_of(4096)
}

fn map(bytes: usize) -> io::Result<NonNull<u8>> {
    let (protection, kind) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new anonymous mapping at an address of the kernel's choice touches no memory of ours.
    let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, kind, -1, 0) };
    if start == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    Ok(NonNull::new(start.cast()).expect("mmap does not map page zero"))
}
