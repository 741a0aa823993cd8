//! Items that haypile does not use, and that remain for programs which use it as a library.

/// Degrees as Redis prints them: C's `%.17Lf` without trailing zeros.
#[deprecated(note = "no command prints degrees in this way")]
pub fn degrees_text(degrees: f64) -> String {
    let text = format!("{degrees:.17}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text == "-0" { "0".to_owned() } else { text.to_owned() }
}

#[cfg(test)]
#[expect(deprecated, reason = "tests of these items")]
mod tests {
    use super::*;

    #[test]
    fn degrees_are_rounded_as_printf_does() {
        // From C's `printf("%.17Lf")`, without trailing zeros.
        let cases = [(-1e-18, "0"), (0.5, "0.5"), (-120.0, "-120"), (1.0 / 262_144.0, "0.00000381469726562")];
        for (degrees, text) in cases {
            assert_eq!(degrees_text(degrees), text);
        }
        assert_eq!(degrees_text(3.0 / 262_144.0), "0.00001144409179688");
    }
}
