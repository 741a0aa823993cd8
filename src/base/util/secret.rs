//! Passwords of users: only their SHA-256 is kept, and it is compared in constant time.

use ring::digest::{SHA256, digest};
use ring::error::Unspecified;
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt;
use std::hint::black_box;

/// The SHA-256 of a password. Shown in hexadecimal digits, as Redis does.
#[derive(Clone, Copy)]
pub struct Hashed([u8; 32]);

impl Hashed {
    pub fn of(password: &[u8]) -> Hashed {
        Hashed(digest(&SHA256, password).as_ref().try_into().expect("32 bytes"))
    }

    /// Reads 64 digits in lower case.
    pub fn parse(digits: &[u8]) -> Option<Hashed> {
        let value = |digit: u8| match digit {
            b'0'..=b'9' => Some(digit - b'0'),
            b'a'..=b'f' => Some(digit - b'a' + 10),
            _ => None,
        };
        let mut hash = [0; 32];
        let (pairs, []) = digits.as_chunks::<2>() else { return None };
        if pairs.len() != hash.len() {
            return None;
        }
        for (byte, [high, low]) in hash.iter_mut().zip(pairs) {
            *byte = value(*high)? << 4 | value(*low)?;
        }
        Some(Hashed(hash))
    }

    /// Compares in constant time.
    pub fn is(&self, other: &Hashed) -> bool {
        self.0.iter().zip(&other.0).fold(0, |differs, (one, other)| differs | black_box(one ^ other)) == 0
    }
}

impl fmt::Display for Hashed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Returns `count` cryptographically random hexadecimal digits.
///
/// # Errors
/// The system's random source failed.
pub fn random_digits(count: usize) -> Result<String, Unspecified> {
    let mut bytes = vec![0; count.div_ceil(2)];
    SystemRandom::new().fill(&mut bytes)?;
    let mut digits: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    digits.truncate(count);
    Ok(digits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_those_of_redis() {
        let hash = "30c952fab122c3f9759f02a6d95c3758b246b4fee239957b2d4fee46e26170c4";
        assert_eq!(Hashed::of(b"pw").to_string(), hash);
        assert!(Hashed::parse(hash.as_bytes()).is_some_and(|parsed| parsed.is(&Hashed::of(b"pw"))));
        assert!(!Hashed::of(b"pw").is(&Hashed::of(b"pv")));
        for wrong in [&hash[1..], &hash.to_uppercase(), "", &hash.replace('3', "g")] {
            assert!(Hashed::parse(wrong.as_bytes()).is_none(), "{wrong}");
        }
    }

    #[test]
    fn random_digits_are_as_many_as_wanted() {
        for count in [1, 2, 7, 64] {
            let digits = random_digits(count).expect("the system has some");
            assert!(digits.len() == count && digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        }
        assert_ne!(random_digits(64).unwrap(), random_digits(64).unwrap());
    }
}
