//! Text as Redis's C code reads it.

/// The bytes before the first zero byte.
pub(crate) fn until_zero(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == 0).next().unwrap_or_default()
}
