//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::runtime::disk_ring::{DiskRing, Read};
use crate::runtime::pool::PoolHandle;
use crate::tls::stream::Stream;
use std::io;

impl<R: Read> DiskRing<R> {
    #[deprecated(note = "use `has_capacity`")]
    pub fn has_room(&self) -> bool {
        self.has_capacity()
    }
}

impl<R: Send + 'static> PoolHandle<R> {
    #[deprecated(note = "use `free_capacity`")]
    pub fn room(&self) -> usize {
        self.free_capacity()
    }
}

impl Stream {
    #[deprecated(note = "use `decrypt`")]
    pub fn open(&mut self, bytes: &[u8], plain: &mut Vec<u8>) -> io::Result<bool> {
        self.decrypt(bytes, plain)
    }

    #[deprecated(note = "use `encrypt`")]
    pub fn seal(&mut self, plain: &[u8], is_last: bool) -> io::Result<Vec<u8>> {
        self.encrypt(plain, is_last)
    }
}
