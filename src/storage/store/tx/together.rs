//! Loops that go on after a miss, so that the `Source` learns in one run of all the data that a command lacks,
//! and can read it together.

use super::Tx;
use haypile_base::error::Stop;

/// Most items that a loop tries after its first miss.
const AFTER_MISS_MAX: usize = 256;

impl<'s> Tx<'s> {
    /// Calls `work` with each item, up to the first error. If that is `Stop::Cold`, it first tries further
    /// items, to find their misses too.
    ///
    /// So `work` must neither panic nor loop on what an earlier call has left half done. It may fail: the whole
    /// run is discarded, and the result stays `Stop::Cold`.
    #[inline]
    pub fn for_each_together<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut work: impl FnMut(&mut Tx<'s>, T) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let mut tries_left = None;
        for item in items {
            match (work(self, item), tries_left) {
                (Ok(()), None) => {}
                (Err(Stop::Cold), None) => tries_left = Some(AFTER_MISS_MAX),
                (Err(stop), None) => return Err(stop),
                (Ok(()) | Err(Stop::Cold), Some(left)) if left > 1 => tries_left = Some(left - 1),
                (_, Some(_)) => break,
            }
        }
        if tries_left.is_none() { Ok(()) } else { Err(Stop::Cold) }
    }

    /// As `for_each_together`, and collects the results.
    #[inline]
    pub fn map_together<T, R>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut work: impl FnMut(&mut Tx<'s>, T) -> Result<R, Stop>,
    ) -> Result<Vec<R>, Stop> {
        let items = items.into_iter();
        let mut results = Vec::with_capacity(items.size_hint().0);
        self.for_each_together(items, |tx, item| {
            results.push(work(tx, item)?);
            Ok(())
        })?;
        Ok(results)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tx::testing::{Memory, scope};

    /// The result of a loop over 1,000 items, and how many of them it has tried.
    fn tried(result_of: fn(usize) -> Result<(), Stop>) -> (Result<(), Stop>, usize) {
        let mut count = 0;
        let (result, _) = Memory::default().run(scope(), |tx| {
            tx.for_each_together(0..1000, |_, at| {
                count += 1;
                result_of(at)
            })
        });
        (result, count)
    }

    #[test]
    fn only_a_miss_lets_a_loop_go_on() {
        assert!(matches!(tried(|_| Ok(())), (Ok(()), 1000)));
        assert!(matches!(tried(|_| Err(Stop::Long)), (Err(Stop::Long), 1)));
        assert!(matches!(tried(|_| Err(Stop::Cold)), (Err(Stop::Cold), 257)));
        assert!(matches!(
            tried(|at| if at == 990 { Err(Stop::Cold) } else { Ok(()) }),
            (Err(Stop::Cold), 1000)
        ));
        assert!(matches!(
            tried(|at| Err(if at < 3 { Stop::Cold } else { Stop::Long })),
            (Err(Stop::Cold), 4)
        ));
    }
}
