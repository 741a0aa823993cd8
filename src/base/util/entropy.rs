//! Estimates whether data is worth compressing. Data that is already compressed or encrypted is not.

/// How many bytes of each part are sampled.
pub const PART: usize = 256;
/// The approximate size of the whole sample.
const SAMPLE: usize = 8 << 10;
/// A smaller sample is inconclusive.
const FEW: u32 = 2 << 10;
/// The entropy, in bits per byte, from which data counts as incompressible. A random sample of this size has
/// 7.9.
const BITS_MAX: f64 = 7.5;

/// Whether the byte values are distributed unevenly enough to compress. The sample is drawn from all `parts`.
pub fn compresses<'p>(parts: impl Iterator<Item = &'p [u8]> + Clone) -> bool {
    let parts = parts.map(|part| &part[..part.len().min(PART)]);
    let step = parts.clone().map(<[u8]>::len).sum::<usize>() / SAMPLE;
    let mut counts = [0_u32; 256];
    parts.step_by(step.max(1)).flatten().for_each(|byte| counts[usize::from(*byte)] += 1);
    let all = counts.iter().sum::<u32>();
    let shares = counts.iter().filter(|count| **count > 0).map(|count| f64::from(*count) / f64::from(all));
    all < FEW || -shares.map(|share| share * share.log2()).sum::<f64>() < BITS_MAX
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
        assert!(of(&noise[..7]), "too few to tell");
        assert!(!of(&noise[..9]));
        assert!(!of(&noise.concat().chunks(32).map(<[u8]>::to_vec).collect::<Vec<_>>()), "short values");
        let letters = |value: &Vec<u8>| value.iter().map(|byte| b'0' + byte % 64).collect();
        assert!(of(&noise.iter().map(letters).collect::<Vec<_>>()));
        assert!(of(&vec![br#"{"name": "value"}"#.to_vec(); 2_000]));
    }
}
