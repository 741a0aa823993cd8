//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::program::block::Block;
use crate::pubsub::publishing::{Publishing, QueuedMessage};
use crate::pubsub::subscriptions::Counts;
use haypile_base::keyevent::Space;
use haypile_base::slot::TableId;

/// Degrees as Redis prints them: C's `%.17Lf` without trailing zeros.
#[deprecated(note = "no command prints degrees in this way")]
pub fn degrees_text(degrees: f64) -> String {
    let text = format!("{degrees:.17}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text == "-0" { "0".to_owned() } else { text.to_owned() }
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
