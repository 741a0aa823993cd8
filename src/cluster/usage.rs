//! What a node's clients do and what its data takes, counted so that the figures of all nodes can be summed.

use haypile_base::limits;
use haypile_base::metrics::CoreStats;
use haypile_base::metrics::errors::ErrorCounts;
use haypile_base::slot::TableId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The kind under which errors are counted that get no count of their own.
pub const OTHER_ERRORS: &str = "other";

/// One measurement of a node. The counters begin at its start, or at CONFIG RESETSTAT.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// When the node measured itself, by its own `boot_ms`.
    pub at_ms: u64,
    /// The commands of its own clients, wherever they ran.
    pub commands: u64,
    /// The same per second, since its previous measurement.
    pub commands_per_second: u64,
    /// The errors that its own clients got, by kind.
    pub errors: BTreeMap<String, u64>,
    /// By table: the estimated number of keys. In a cluster, only of the slots whose primary it is.
    pub keys: BTreeMap<u32, u64>,
    /// The size of its data files, and that of its logs with the space that is preallocated for them.
    pub file_bytes: u64,
    pub log_bytes: u64,
    /// The distributed transactions that it has coordinated, their retries, and those that are in doubt on it now.
    pub distributed_transactions: u64,
    pub distributed_retries: u64,
    pub distributed_in_doubt: u64,
}

impl Usage {
    /// `total`: the sum of the cores' statistics. `keys`: their estimates. `before`: the previous measurement.
    pub fn measure(
        at_ms: u64,
        total: &CoreStats,
        keys: impl IntoIterator<Item = (TableId, u64)>,
        before: Option<&Usage>,
    ) -> Usage {
        let mut usage = Usage {
            at_ms,
            commands: total.client_commands(),
            errors: by_kind(&total.client_errors),
            file_bytes: total.sum(|shard| shard.files.live_bytes),
            log_bytes: total.sum(|shard| shard.log_file_bytes),
            distributed_transactions: total.distributed_transactions,
            distributed_retries: total.distributed_retries,
            distributed_in_doubt: total.distributed_in_doubt,
            ..Usage::default()
        };
        keys.into_iter().for_each(|(table, keys)| *usage.keys.entry(table.0).or_default() += keys);
        usage.commands_per_second = before.and_then(|before| usage.rate_since(before)).unwrap_or(0);
        usage
    }

    /// The commands per second since an earlier measurement. None if no time has passed.
    pub fn rate_since(&self, before: &Usage) -> Option<u64> {
        let over_ms = self.at_ms.saturating_sub(before.at_ms);
        let commands = self.commands.saturating_sub(before.commands);
        commands.saturating_mul(1_000).saturating_add(over_ms / 2).checked_div(over_ms)
    }

    /// The errors since an earlier measurement. A counter that has fallen has begun again.
    pub fn errors_since<'u>(&'u self, before: &'u Usage) -> impl Iterator<Item = (&'u str, u64)> {
        let since = |(kind, count): (&'u String, &u64)| {
            let earlier = before.errors.get(kind).copied().unwrap_or(0);
            (kind.as_str(), count.checked_sub(earlier).unwrap_or(*count))
        };
        self.errors.iter().map(since).filter(|(_, count)| *count > 0)
    }
}

/// A script chooses the first word of its errors freely, and may put data there. The console needs no login, so
/// it names only words that look like Redis's error codes.
fn is_code(kind: &str) -> bool {
    (1..=limits::CONSOLE_ERROR_KIND_MAX_BYTES).contains(&kind.len())
        && kind.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
}

/// The most frequent kinds, and the rest as `OTHER_ERRORS`.
fn by_kind(errors: &ErrorCounts) -> BTreeMap<String, u64> {
    let mut kinds: Vec<(&str, u64)> = errors.kinds().filter(|(kind, _)| is_code(kind)).collect();
    kinds.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    kinds.truncate(limits::CONSOLE_ERROR_KINDS_MAX);
    let others = errors.total() - kinds.iter().map(|(_, count)| count).sum::<u64>();
    kinds.extend((others > 0).then_some((OTHER_ERRORS, others)));
    kinds.into_iter().map(|(kind, count)| (kind.to_owned(), count)).collect()
}
