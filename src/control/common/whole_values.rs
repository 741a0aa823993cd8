//! Keeps patches out of this node's logs while they have a reader that needs whole values.

use super::earlier_releases::remove_file;
use super::node::NodeInfo;
use haypile_base::patching;

/// A connected change capture, Redis, or replica of an earlier release.
pub(crate) struct WholeValues(());

impl WholeValues {
    pub fn needed() -> WholeValues {
        patching::with_conditions(|of| of.readers += 1);
        WholeValues(())
    }
}

impl Drop for WholeValues {
    fn drop(&mut self) {
        patching::with_conditions(|of| of.readers -= 1);
    }
}

/// This outlasts the link and a restart, since the reader may come back for the records in between. Returns whether the
/// node has written patches until now.
pub(crate) async fn end_automatic_patching(node: &NodeInfo, why: &'static str) -> bool {
    let end =
        |of: &mut patching::Conditions| (of.is_willing(), std::mem::take(&mut of.has_file), of.is_willing());
    let (was_willing, had_file, is_willing) = patching::with_conditions(end);
    if had_file {
        remove_file(node, patching::FILE).await;
    }
    let has_ended = was_willing && !is_willing;
    if has_ended {
        tracing::warn!(why, "the logs get whole values instead of patches until binlog_patches is yes");
    }
    has_ended
}
