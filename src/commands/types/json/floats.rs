//! Floats with fewer bits than a double, in which Redis can hold arrays of numbers.

use super::text::{self, Number};
use haypile_base::error::ClientError;

/// A binary format of IEEE 754's kind.
#[derive(Clone, Copy, Debug)]
pub struct Format {
    /// As errors name it.
    name: &'static str,
    exponent_bits: i32,
    fraction_bits: i32,
}

impl Format {
    pub const BF16: Format = Format { name: "BF16", exponent_bits: 8, fraction_bits: 7 };
    pub const FP16: Format = Format { name: "F16", exponent_bits: 5, fraction_bits: 10 };
    pub const FP32: Format = Format { name: "F32", exponent_bits: 8, fraction_bits: 23 };
    pub const FP64: Format = Format { name: "F64", exponent_bits: 11, fraction_bits: 52 };

    pub fn named(name: &[u8]) -> Option<Format> {
        let all =
            [("BF16", Format::BF16), ("FP16", Format::FP16), ("FP32", Format::FP32), ("FP64", Format::FP64)];
        all.into_iter()
            .find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes()))
            .map(|(_, format)| format)
    }

    pub fn bytes(self) -> usize {
        (1 + self.exponent_bits + self.fraction_bits) as usize / 8
    }

    fn bias(self) -> i32 {
        (1 << (self.exponent_bits - 1)) - 1
    }

    /// The distance between neighbouring numbers with this exponent.
    fn spacing(self, exponent: i32) -> f64 {
        // In two factors, because the inverse of the least one is beyond a double.
        2_f64.powi(exponent.max(1 - self.bias())) * 2_f64.powi(-self.fraction_bits)
    }

    /// The number with these bits, unless it is infinite or NaN.
    pub fn decode(self, bits: u64) -> Option<f64> {
        let (one, all) = (1_u64 << self.fraction_bits, (1 << self.exponent_bits) - 1);
        let exponent = (bits >> self.fraction_bits) as i32 & all;
        let significand = bits & (one - 1) | if exponent == 0 { 0 } else { one };
        let sign = if bits >> (self.exponent_bits + self.fraction_bits) == 0 { 1.0 } else { -1.0 };
        (exponent != all).then(|| sign * significand as f64 * self.spacing(exponent - self.bias()))
    }

    /// The nearest number of this format, unless that is infinite.
    fn round(self, number: f64) -> Option<f64> {
        let spacing = self.spacing((number.to_bits() >> 52 & 0x7ff) as i32 - 1023);
        let rounded = (number / spacing).round_ties_even() * spacing;
        (rounded.abs() / 2.0 < 2_f64.powi(self.bias())).then_some(rounded)
    }

    /// The double with the fewest digits that rounds to this number of the format. Redis prints those digits.
    pub fn shortest(self, number: f64) -> f64 {
        /// Enough for FP32. A double is printed with its fewest digits anyway.
        const DIGITS_MAX: usize = 9;
        let mut candidates =
            (0..DIGITS_MAX).filter_map(|decimals| format!("{number:.decimals$e}").parse().ok());
        candidates.find(|candidate| self.round(*candidate) == Some(number)).unwrap_or(number)
    }

    /// A value in which the arrays that hold only numbers are rounded to this format.
    pub fn round_arrays(self, value: &[u8]) -> Result<Vec<u8>, ClientError> {
        let (mut out, mut at, mut rounds) = (Vec::with_capacity(value.len()), 0, false);
        for token in text::tokens(value) {
            match Number::of(token).filter(|_| rounds) {
                Some(number) => {
                    let too_large = || ClientError::new(format!("ERR value out of range for {}", self.name));
                    Number::Float(self.shortest(self.round(number.to_f64()).ok_or_else(too_large)?))
                        .put(&mut out);
                }
                None => out.extend_from_slice(token),
            }
            at += token.len();
            if token == b"[" {
                let numbers = value[at..].iter().take_while(|byte| b"0123456789-.e,".contains(byte)).count();
                rounds = value.get(at + numbers) == Some(&b']');
            }
            rounds &= token != b"]";
        }
        Ok(out)
    }
}
