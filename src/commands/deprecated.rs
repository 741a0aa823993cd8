//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::program::block::Block;
use crate::pubsub::publishing::{Publishing, QueuedMessage};
use crate::pubsub::subscriptions::Counts;
use crate::types::json::compare::{self, Numbers};
use crate::types::json::path::{Path, Segment};
use haypile_base::error::ClientError;
use haypile_base::keyevent::Space;
use haypile_base::slot::TableId;
use std::fmt;
use std::marker::PhantomData;

/// Degrees as Redis prints them: C's `%.17Lf` without trailing zeros.
#[deprecated(note = "no command prints degrees in this way")]
pub fn degrees_text(degrees: f64) -> String {
    let text = format!("{degrees:.17}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text == "-0" { "0".to_owned() } else { text.to_owned() }
}

/// Whether two JSON values are equal. The order of members does not count, and an integer never equals a float.
#[deprecated(note = "use `compare::are_equal`")]
pub fn are_json_values_equal(one: &[u8], other: &[u8]) -> bool {
    compare::are_equal(one, other, Numbers::BySpelling)
}

/// A [`Path`] that can be displayed. It has borrowed its text in one release and outlived it in the next, so it has a
/// lifetime, and any will do.
#[derive(Debug)]
pub struct JsonPath<'a> {
    given: String,
    lifetime: PhantomData<&'a ()>,
    pub is_legacy: bool,
    pub segments: Vec<Segment>,
}

impl<'a> JsonPath<'a> {
    pub fn parse(given: &[u8]) -> Result<JsonPath<'a>, ClientError> {
        let Path { is_legacy, segments } = Path::parse(given)?;
        let given = String::from_utf8_lossy(given).into_owned();
        Ok(JsonPath { given, lifetime: PhantomData, is_legacy, segments })
    }

    pub fn is_legacy(given: &[u8]) -> bool {
        Path::is_legacy(given)
    }

    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    pub fn is_static(&self) -> bool {
        self.segments.iter().all(Segment::is_static)
    }

    pub fn last_name(&self) -> Option<&[u8]> {
        self.segments.last()?.name()
    }
}

/// Always with `$`.
impl fmt::Display for JsonPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.given.as_str() {
            "." => f.write_str("$"),
            given if !self.is_legacy => f.write_str(given),
            given => write!(f, "$.{}", given.strip_prefix('.').unwrap_or(given)),
        }
    }
}

impl Block {
    #[deprecated(note = "use `with_capacity`")]
    pub fn with_room(main: TableId, capacity: (usize, usize)) -> Block {
        Self::with_capacity(main, capacity)
    }
}

impl<T> Publishing<T> {
    #[deprecated(note = "use `enqueue`")]
    pub fn gather(&mut self, queued: QueuedMessage<T>) {
        self.enqueue(queued)
    }
}

impl Counts {
    #[deprecated(note = "use `reported`")]
    pub fn told(self, space: Space) -> usize {
        self.reported(space)
    }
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
