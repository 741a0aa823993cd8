//! Random entries with repetition, for SRANDMEMBER, HRANDFIELD and ZRANDMEMBER with a negative count.

use crate::types::packed::damaged;
use haypile_base::error::Stop;
use haypile_storage::store::tx::Tx;

/// The first sample shows how large the entries are. Later ones grow until they take about so much memory.
const FIRST_SAMPLE: u64 = 8;
const SAMPLE_BYTES: u64 = 1 << 20;

/// Calls `drawn` `count` times, with any of `len` entries. `sample` returns so many distinct random ones, or all, which
/// costs less than picking each.
pub(super) fn draw<T>(
    tx: &mut Tx<'_>,
    len: u64,
    mut count: u64,
    sample: impl Fn(&mut Tx<'_>, u64) -> Result<Vec<T>, Stop>,
    bytes_of: impl Fn(&T) -> usize,
    mut drawn: impl FnMut(&T) -> Result<(), Stop>,
) -> Result<(), Stop> {
    tx.spend(u32::try_from(count).unwrap_or(u32::MAX))?;
    let mut most = FIRST_SAMPLE;
    while count > 0 {
        let (mut entries, mut used) = (sample(tx, count.min(most))?, 0);
        let draws = match entries.len() as u64 {
            0 => return Err(damaged()),
            sampled if sampled == len => count,
            sampled => sampled,
        };
        for _ in 0..draws {
            // Each entry that was drawn before comes again with the probability 1 / `len`.
            let at = (tx.random().u64(..len) as usize).min(used);
            if at == used {
                let next = tx.random().usize(used..entries.len());
                entries.swap(used, next);
                used += 1;
            }
            drawn(&entries[at])?;
        }
        let bytes: usize = entries.iter().map(|entry| size_of::<T>() + bytes_of(entry)).sum();
        most = (SAMPLE_BYTES * entries.len() as u64 / bytes as u64).clamp(1, 32 * most);
        count -= draws;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::command::tests::Server;
    use haypile_base::resp::reply::Reply;
    use std::collections::BTreeMap;

    #[test]
    fn all_members_are_equally_likely_and_repeat_as_often_as_by_chance() {
        let mut server = Server::default();
        server.int(&(0..200).fold("SADD k".to_owned(), |line, at| format!("{line} m{at}")), 200);
        let (mut counts, mut distinct) = (BTreeMap::new(), 0);
        for seed in 0..1000 {
            server.scope.seed = seed;
            let Reply::Array(drawn) = server.run("SRANDMEMBER k -100") else { panic!("it is an array") };
            let mut drawn: Vec<_> = drawn.iter().map(|member| format!("{member:?}")).collect();
            drawn.iter().for_each(|member| *counts.entry(member.clone()).or_insert(0) += 1);
            drawn.sort();
            drawn.dedup();
            distinct += drawn.len();
        }
        assert!(counts.len() == 200 && counts.values().all(|count| (400..600).contains(count)), "{counts:?}");
        // 200 * (1 - (199 / 200) ^ 100) is 78.85.
        assert!((78_300..79_400).contains(&distinct), "{distinct}");
    }
}
