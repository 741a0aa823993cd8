//! The 80-bit floating point of x86 (C's `long double`), which Rust does not have, in integer arithmetic.
//!
//! Reads, adds and prints as glibc and the x87 do: each step is exact and then rounded once, half to even. Of
//! Redis it knows only how it trims the output of `%.17Lf`.

use super::big;
use super::split_sign;
use num_bigint::BigUint;

/// A finite number, or an infinity or NaN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LongDouble {
    Finite(Finite),
    Beyond,
}

/// `mantissa` * 2^`exponent`. The mantissa's top bit is set unless the exponent is the smallest one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finite {
    negative: bool,
    mantissa: u64,
    exponent: i32,
}

const EXPONENT_MIN: i32 = -16445;
const EXPONENT_MAX: i32 = 16320;

/// Redis refuses longer texts (`MAX_LONG_DOUBLE_CHARS`).
const TEXT_MAX_BYTES: usize = 5 * 1024 - 1;

impl LongDouble {
    /// Parses a text that `strtold` accepts as a whole. `None` also for NaN, and for numbers out of range.
    pub fn parse(text: &[u8]) -> Option<LongDouble> {
        if text.len() > TEXT_MAX_BYTES {
            return None;
        }
        let (negative, text) = split_sign(text);
        if text.eq_ignore_ascii_case(b"inf") || text.eq_ignore_ascii_case(b"infinity") {
            return Some(LongDouble::Beyond);
        }
        let notation = match text {
            [b'0', b'x' | b'X', digits @ ..] => Notation::parse(digits, 16, b'p')?,
            digits => Notation::parse(digits, 10, b'e')?,
        };
        let is_zero = notation.digits == BigUint::ZERO;
        match notation.value(negative) {
            LongDouble::Finite(value) if value.mantissa != 0 || is_zero => Some(LongDouble::Finite(value)),
            _ => None,
        }
    }

    pub fn plus(self, other: LongDouble) -> LongDouble {
        match (self, other) {
            (LongDouble::Finite(a), LongDouble::Finite(b)) => a.plus(b),
            _ => LongDouble::Beyond,
        }
    }

    /// Rounds to a double; every infinity becomes the positive one.
    pub fn to_f64(self) -> f64 {
        match self {
            LongDouble::Finite(Finite { negative, mantissa, exponent }) => {
                let size = mantissa as f64 * 2f64.powi(exponent);
                if negative { -size } else { size }
            }
            LongDouble::Beyond => f64::INFINITY,
        }
    }
}

/// A number as written: `digits` * 10^`scale`, or in hexadecimal `digits` * 2^`scale`.
struct Notation {
    digits: BigUint,
    radix: u32,
    scale: i64,
}

impl Notation {
    fn parse(text: &[u8], radix: u32, exponent_mark: u8) -> Option<Notation> {
        let mark = text.iter().position(|byte| byte.to_ascii_lowercase() == exponent_mark);
        let (number, exponent) = match mark {
            Some(mark) => (&text[..mark], parse_exponent(&text[mark + 1..])?),
            None => (text, 0),
        };
        let point = number.iter().position(|byte| *byte == b'.').unwrap_or(number.len());
        let (whole, fraction) = (&number[..point], number.get(point + 1..).unwrap_or_default());
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }
        let value = |digit: &u8| char::from(*digit).to_digit(radix).map(|value| value as u8);
        let values: Vec<u8> = whole.iter().chain(fraction).map(value).collect::<Option<_>>()?;
        let digits = BigUint::from_radix_be(&values, radix)?;
        let places = fraction.len() as i64;
        Some(Notation { digits, radix, scale: exponent - if radix == 16 { places * 4 } else { places } })
    }

    fn value(self, negative: bool) -> LongDouble {
        // An exponent this large cannot be compensated by the digits, since the length of the text is
        // bounded.
        const FAR: i64 = 40_000;
        if self.digits == BigUint::ZERO || self.scale < -FAR {
            return LongDouble::Finite(Finite { negative, mantissa: 0, exponent: EXPONENT_MIN });
        }
        if self.scale > FAR {
            return LongDouble::Beyond;
        }
        let (digits, scale) = (self.digits, self.scale as i32);
        let (digits, exponent) = match self.radix {
            16 => (digits, scale),
            _ if scale >= 0 => (big::times_ten_to(digits, scale), 0),
            _ => {
                // Ten is less than 2^(10/3), so the quotient keeps more bits than a mantissa has.
                let shift = (scale.unsigned_abs() * 10 / 3 + 68).saturating_sub(digits.bits() as u32);
                (big::times_ten_to(digits << shift, scale), -(shift as i32))
            }
        };
        let (top, below) = big::top(&digits);
        rounded(negative, top, exponent + below as i32)
    }
}

/// Parses an exponent. Saturates far outside the range of all formats.
pub(super) fn parse_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = split_sign(text);
    let sign = if negative { -1 } else { 1 };
    let add = |value: i64, digit: &u8| {
        digit.is_ascii_digit().then(|| (value * 10 + i64::from(digit - b'0')).min(1_000_000))
    };
    if digits.is_empty() { None } else { digits.iter().try_fold(0, add).map(|value| sign * value) }
}

impl Finite {
    pub const MAX: Finite = Finite { negative: false, mantissa: u64::MAX, exponent: EXPONENT_MAX };

    pub fn negated(self) -> Finite {
        Finite { negative: !self.negative, ..self }
    }

    pub fn is_below(self, other: Finite) -> bool {
        match self.plus(other.negated()) {
            LongDouble::Finite(difference) => difference.negative && difference.mantissa != 0,
            LongDouble::Beyond => self.negative,
        }
    }

    fn plus(self, other: Finite) -> LongDouble {
        let (a, b) = if self.exponent >= other.exponent { (self, other) } else { (other, self) };
        // Leaves room for a carry above, and enough bits below: of what `b` loses it matters only whether it
        // is zero.
        const GUARD_BITS: u32 = 62;
        let large = u128::from(a.mantissa) << GUARD_BITS;
        let small = shift_right_sticky(u128::from(b.mantissa) << GUARD_BITS, a.exponent.abs_diff(b.exponent));
        let (negative, sum) = match a.negative == b.negative {
            true => (a.negative, large + small),
            false if large >= small => (a.negative, large - small),
            false => (b.negative, small - large),
        };
        rounded(negative, sum, a.exponent - GUARD_BITS as i32)
    }

    /// Formats like `%.17Lf`, without trailing zeros and without the sign of a zero.
    pub fn to_decimal(self) -> String {
        let sign = if self.negative { "-" } else { "" };
        if self.exponent >= 0 {
            let number = BigUint::from(self.mantissa) << self.exponent.unsigned_abs();
            return format!("{sign}{number}");
        }
        const ONE: u128 = 10u128.pow(17);
        let scaled = shift_right_even(u128::from(self.mantissa) * ONE, self.exponent.unsigned_abs());
        match (scaled / ONE, scaled % ONE) {
            (0, 0) => "0".to_owned(),
            (whole, 0) => format!("{sign}{whole}"),
            (whole, fraction) => {
                format!("{sign}{whole}.{}", format!("{fraction:017}").trim_end_matches('0'))
            }
        }
    }
}

/// Rounds `number` * 2^`exponent` to a 64-bit mantissa.
fn rounded(negative: bool, number: u128, exponent: i32) -> LongDouble {
    if number == 0 {
        return LongDouble::Finite(Finite { negative, mantissa: 0, exponent: EXPONENT_MIN });
    }
    let bits = (u128::BITS - number.leading_zeros()) as i32;
    let drop = (bits - 64).max(EXPONENT_MIN - exponent);
    let mut exponent = exponent + drop;
    let mut mantissa = match drop {
        1.. => shift_right_even(number, drop.unsigned_abs()),
        _ => number << drop.unsigned_abs(),
    };
    if mantissa >> 64 != 0 {
        mantissa >>= 1;
        exponent += 1;
    }
    if exponent > EXPONENT_MAX {
        return LongDouble::Beyond;
    }
    let mantissa = u64::try_from(mantissa).expect("shifted to at most 64 bits");
    LongDouble::Finite(Finite { negative, mantissa, exponent })
}

/// Divides by 2^`count`, rounding half to even.
pub(super) fn shift_right_even(number: u128, count: u32) -> u128 {
    if count > u128::BITS || count == 0 {
        return if count == 0 { number } else { 0 };
    }
    let kept = number.checked_shr(count).unwrap_or(0);
    let half = 1 << (count - 1);
    let rest = number & (half | (half - 1));
    let up = rest > half || (rest == half && kept & 1 == 1);
    kept + u128::from(up)
}

/// Divides by 2^`count`, setting the last bit if the division was not exact.
fn shift_right_sticky(number: u128, count: u32) -> u128 {
    let kept = number.checked_shr(count).unwrap_or(0);
    let lost = kept.checked_shl(count).unwrap_or(0) != number;
    kept | u128::from(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finite(text: &str) -> Finite {
        match LongDouble::parse(text.as_bytes()) {
            Some(LongDouble::Finite(value)) => value,
            other => panic!("{text} gave {other:?}"),
        }
    }

    #[test]
    fn mantissas_are_those_of_the_hardware() {
        // Read from memory by a C program: strtold on x86-64.
        let cases = [
            ("1", 0x8000_0000_0000_0000, -63),
            ("0.1", 0xCCCC_CCCC_CCCC_CCCD, -67),
            ("3.14159265358979323846", 0xC90F_DAA2_2168_C235, -62),
            ("18446744073709551615", u64::MAX, 0),
            ("18446744073709551617", 1 << 63, 1),
            ("1.18973149535723176502e4932", u64::MAX, EXPONENT_MAX),
            ("3.36210314311209350626e-4932", 1 << 63, EXPONENT_MIN),
            ("3.7e-4951", 1, EXPONENT_MIN),
            ("0x1.8p-16445", 2, EXPONENT_MIN),
        ];
        for (text, mantissa, exponent) in cases {
            assert_eq!(finite(text), Finite { negative: false, mantissa, exponent }, "{text}");
        }
    }

    #[test]
    fn halves_go_to_even() {
        assert_eq!(shift_right_even(5, 1), 2);
        assert_eq!(shift_right_even(7, 1), 4);
        assert_eq!(shift_right_even(u128::MAX, 128), 1);
        assert_eq!(shift_right_even(1 << 127, 128), 0);
        assert_eq!(shift_right_even(u128::MAX, 129), 0);
        // 2^64 + 1 lies between two numbers.
        let sum = LongDouble::Finite(finite("18446744073709551616")).plus(LongDouble::Finite(finite("1")));
        assert_eq!(sum, LongDouble::Finite(finite("18446744073709551616")));
    }

    #[test]
    fn a_tiny_other_number_still_decides_a_half() {
        let half = LongDouble::Finite(finite("18446744073709551616"));
        let bit_more = LongDouble::parse(b"1.0000001").expect("a number");
        assert_eq!(half.plus(bit_more), LongDouble::Finite(finite("18446744073709551618")));
    }
}
