//! Estimates how many of the keys that are written without being read (as by SET) are new. A sample is looked up, and
//! each result also stands for the writes that follow it.

/// Writes per lookup, on average, when many come in a millisecond.
const WRITES_PER_LOOKUP: u8 = 64;

/// The result of the last lookup, and for how many more writes it holds.
#[derive(Default)]
pub struct NewKeyEstimate {
    are_new: bool,
    left: u8,
    looked_ms: u64,
}

impl NewKeyEstimate {
    /// Whether a written key that was not in memory counts as new. The first one in each millisecond is looked up, so
    /// at a low rate every one is.
    pub fn is_new(&mut self, now_ms: u64, look: impl FnOnce() -> bool) -> bool {
        match self.left.checked_sub(1) {
            Some(left) if self.looked_ms == now_ms => self.left = left,
            // A random distance, because clients may write in a pattern of fixed length.
            _ => {
                (self.are_new, self.looked_ms) = (look(), now_ms);
                self.left = fastrand::u8(0..2 * WRITES_PER_LOOKUP - 1);
            }
        }
        self.are_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_looks_tell_how_many_are_new() {
        let (mut unseen, mut looks, mut new) = (NewKeyEstimate::default(), 0, 0);
        for write in 0..100_000 {
            let is_new = write % 4 == 0;
            let look = || {
                looks += 1;
                is_new
            };
            new += u32::from(unseen.is_new(write / 10_000, look));
        }
        assert!((1_200..2_000).contains(&looks), "{looks}");
        assert!((20_000..30_000).contains(&new), "{new}");
    }

    #[test]
    fn where_writes_are_few_each_is_looked_at() {
        let mut unseen = NewKeyEstimate::default();
        for ms in 1..1000 {
            assert_eq!(unseen.is_new(ms, || ms % 3 == 0), ms % 3 == 0);
        }
    }
}
