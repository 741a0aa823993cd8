//! Estimates whether data is worth compressing. Data that is already compressed or encrypted is not.

/// The sample consists of chunks of this size.
pub const PART: usize = 256;
/// The approximate size of the whole sample.
const SAMPLE: usize = 8 << 10;
/// A smaller sample is inconclusive.
const FEW: u32 = 2 << 10;
/// The entropy, in bits per byte, from which data counts as incompressible. A random sample of this size has
/// 7.9.
const BITS_MAX: f64 = 7.5;

/// Whether the data repeats itself, or its byte values are distributed unevenly. The sample is drawn from all `parts`, and
/// from anywhere in them.
pub fn compresses<'p>(parts: impl Iterator<Item = &'p [u8]> + Clone) -> bool {
    let one_in = (parts.clone().map(<[u8]>::len).sum::<usize>() / SAMPLE).max(1);
    // Equal steps could meet the same place of every value.
    let mut random = fastrand::Rng::with_seed(0);
    let chunks = parts.flat_map(|part| part.chunks(PART));
    let mut sample: Vec<&[u8]> = chunks.filter(|_| random.usize(..one_in) == 0).collect();
    let mut counts = [0_u32; 256];
    sample.iter().copied().flatten().for_each(|byte| counts[usize::from(*byte)] += 1);
    let all = counts.iter().sum::<u32>();
    let shares = counts.iter().filter(|count| **count > 0).map(|count| f64::from(*count) / f64::from(all));
    if all < FEW || -shares.map(|share| share * share.log2()).sum::<f64>() < BITS_MAX {
        return true;
    }
    sample.sort_unstable();
    sample.dedup();
    sample.iter().map(|chunk| chunk.len()).sum::<usize>() < all as usize * 7 / 8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_like_noise_does_not_compress() {
        let noise: Vec<Vec<u8>> = (0..90).map(|_| (0..1_000).map(|_| fastrand::u8(..)).collect()).collect();
        let of = |values: &[Vec<u8>]| compresses(values.iter().map(Vec::as_slice));
        assert!(!of(&noise));
        assert!(!of(&(0..9).flat_map(|_| noise.clone()).collect::<Vec<_>>()));
        assert!(of(&noise[..2]), "too few to tell");
        assert!(!of(&noise[..3]));
        assert!(!of(&noise.concat().chunks(32).map(<[u8]>::to_vec).collect::<Vec<_>>()), "short values");
        let letters = |value: &Vec<u8>| value.iter().map(|byte| b'0' + byte % 64).collect();
        assert!(of(&noise.iter().map(letters).collect::<Vec<_>>()));
        assert!(of(&vec![br#"{"name": "value"}"#.to_vec(); 2_000]));
    }

    #[test]
    fn values_that_only_begin_like_noise_or_are_all_the_same_compress() {
        let noise = |bytes: usize| -> Vec<u8> { (0..bytes).map(|_| fastrand::u8(..)).collect() };
        let of = |values: &[Vec<u8>]| compresses(values.iter().map(Vec::as_slice));
        for count in [64, 256, 1_000, 4_096] {
            let halves: Vec<_> = (0..count).map(|_| [noise(512), vec![b'x'; 512]].concat()).collect();
            assert!(of(&halves), "{count}");
            assert!(of(&vec![noise(2_000); count]), "{count}");
        }
    }
}
