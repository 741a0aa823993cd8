//! The steps of converting between decimal and binary floating point that need big integers.
//!
//! Both are exact up to a sticky bit: the last bit of a result is set if anything was cut off. That is all
//! that rounding needs to know.

use num_bigint::BigUint;

/// Returns `number` * 10^`power`. For a negative power it rounds down, and sets the sticky bit.
pub(super) fn times_ten_to(number: BigUint, power: i32) -> BigUint {
    let tens = BigUint::from(10u8).pow(power.unsigned_abs());
    if power >= 0 {
        return number * tens;
    }
    let quotient = &number / &tens;
    let is_inexact = &quotient * tens != number;
    quotient | BigUint::from(is_inexact)
}

/// Returns the highest 128 bits, with the sticky bit, and the number of bits below them.
pub(super) fn top(number: &BigUint) -> (u128, u32) {
    let below = number.bits().saturating_sub(128);
    let top = u128::try_from(number >> below).expect("shifted to at most 128 bits");
    let is_inexact = number.trailing_zeros().is_some_and(|zeros| zeros < below);
    (top | u128::from(is_inexact), below as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn tens_come_back() {
        let number = times_ten_to(7u8.into(), 1000);
        assert_eq!(number.to_string(), format!("7{}", "0".repeat(1000)));
        assert_eq!(times_ten_to(number, -1000), 7u8.into());
        assert_eq!(times_ten_to(7u8.into(), -1), 1u8.into(), "only the sticky bit is left");
    }

    proptest! {
        #[test]
        fn like_the_integers_there_are(number: u64, power in 0i32..20) {
            let (wide, tens) = (u128::from(number), 10u128.pow(power.unsigned_abs()));
            prop_assert_eq!(top(&times_ten_to(number.into(), power)), (wide * tens, 0));
            let quotient = (wide / tens) | u128::from(!wide.is_multiple_of(tens));
            prop_assert_eq!(top(&times_ten_to(number.into(), -power)), (quotient, 0));
        }

        #[test]
        fn the_top_keeps_what_decides(number: u128, bits in 1u32..300) {
            let even = (number | 1 << 127) & !1;
            let shifted = BigUint::from(even) << bits;
            prop_assert_eq!(top(&shifted), (even, bits));
            prop_assert_eq!(top(&(shifted + 1u8)), (even | 1, bits));
        }
    }
}
