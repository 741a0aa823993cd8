//! The digits of a double as Redis chooses them: by Grisu2, from Florian Loitsch's "Printing Floating-Point Numbers
//! Quickly and Accurately with Integers" (2010).
//!
//! They always read back as the same double. For about one double in a thousand they are not the fewest possible, or
//! not the nearest, so Rust's own formatting would differ from Redis there.

use super::big;
use num_bigint::BigUint;
use std::sync::LazyLock;

/// 10^`decimal`, as `fraction` * 2^`binary` with the highest bit of `fraction` set.
struct Power {
    decimal: i32,
    fraction: u64,
    binary: i32,
}

/// Every eighth power of ten, over the whole range of doubles.
static POWERS: LazyLock<Vec<Power>> = LazyLock::new(|| (-348..=340).step_by(8).map(Power::new).collect());

/// Scaled numbers have at most this many bits behind the point, so that a multiplication by ten cannot overflow.
const POINT_MAX: i32 = 60;

impl Power {
    fn new(decimal: i32) -> Power {
        // Leaves more than 128 bits after a division.
        let shift = 4 * decimal.unsigned_abs() + 128;
        let (top, below) = big::top(&big::times_ten_to(BigUint::from(1u8) << shift, decimal));
        let dropped = 64 - top.leading_zeros();
        let fraction = ((top >> (dropped - 1)).div_ceil(2)) as u64;
        Power { decimal, fraction, binary: (below + dropped) as i32 - shift as i32 }
    }

    /// The upper half of the product, rounded.
    fn times(&self, other: u64) -> u64 {
        ((u128::from(self.fraction) * u128::from(other) + (1 << 63)) >> 64) as u64
    }
}

/// Returns `(digits, exponent)` such that `digits` * 10^`exponent` reads as `number`, which is finite and above zero.
pub fn shortest(number: f64) -> (u64, i32) {
    const HIDDEN_BIT: u64 = 1 << 52;
    let (stored, biased) = (number.to_bits() % HIDDEN_BIT, (number.to_bits() / HIDDEN_BIT) as i32);
    let (mantissa, exponent) =
        if biased == 0 { (stored, -1074) } else { (stored | HIDDEN_BIT, biased - 1075) };
    // In quarters of the last place: the number, and the points halfway to its neighbours. The neighbour below a power of
    // two is nearer.
    let middle = mantissa * 4;
    let (low, high) = (middle - if mantissa == HIDDEN_BIT { 1 } else { 2 }, middle + 2);
    let shift = high.leading_zeros();
    let point_with = |power: &Power| shift as i32 + 2 - exponent - power.binary - 64;
    let power = &POWERS[POWERS.partition_point(|power| point_with(power) > POINT_MAX)];
    let [low, middle, high] = [low, middle, high].map(|quarters| power.times(quarters << shift));
    // The products may be off by one, so only what lies strictly between them is safe.
    let (digits, exponent) = digits_between(low + 1, middle, high - 1, point_with(power) as u32);
    (digits, exponent - power.decimal)
}

/// The shortest decimal from `low` to `high` that is near `middle`. All three have `point` bits behind the point.
fn digits_between(low: u64, middle: u64, high: u64, point: u32) -> (u64, i32) {
    let [mut rest, mut width, mut wanted] = [high, high - low, high - middle].map(u128::from);
    let mut exponent = (high >> point).ilog10() as i32;
    // The value of the current digit. `rest`, `width` and `wanted` are distances below `high`.
    let mut unit = 10u128.pow(exponent as u32) << point;
    let mut digits = 0;
    loop {
        digits = digits * 10 + (rest / unit) as u64;
        rest %= unit;
        if rest < width || rest == width && exponent >= 0 {
            break;
        }
        if exponent > 0 {
            unit /= 10;
        } else {
            (rest, width, wanted) = (rest * 10, width * 10, wanted * 10);
        }
        exponent -= 1;
    }
    while rest + unit <= width && (rest + unit).abs_diff(wanted) < rest.abs_diff(wanted) {
        digits -= 1;
        rest += unit;
    }
    (digits, exponent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn digits_read_back_as_the_same_double(bits in 1..f64::INFINITY.to_bits()) {
            let (digits, exponent) = shortest(f64::from_bits(bits));
            prop_assert_eq!(format!("{digits}e{exponent}").parse(), Ok(f64::from_bits(bits)));
        }
    }
}
