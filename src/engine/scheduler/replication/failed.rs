//! Answers the replication thread for a shard whose disk has failed: it says what it had, and refuses all data.

use super::{ShardReplication, answer, position};
use crate::scheduler::context::Context;
use crate::scheduler::local::LocalShard;
use crate::scheduler::messages::replication::Share;
use crate::scheduler::messages::{Replicate, Replicated};

pub const DISK_FAILED: &str = "the disk of a shard has failed";
pub const NO_SPACE: &str = "no space left on the disk";

pub fn refusal() -> Replicated {
    Replicated::Refused(DISK_FAILED.into())
}

pub fn refuse_share(share: &Share, why: &str, context: &mut Context) {
    answer(share.shard, share.driver, Replicated::Refused(why.into()), context);
}

/// Answers all requests that wait.
pub fn answer_all(replication: &mut ShardReplication, local: &LocalShard, context: &mut Context) {
    let ShardReplication { queue, copying, adopting, appended, snapshots_wanted, .. } = replication;
    let (shard, upto) = (&local.shard, context.published.upto(local.shard.id).0);
    let waiting = adopting.drain(..).map(|of| of.from).chain(appended.drain(..).map(|of| of.from));
    waiting.for_each(|from| answer(shard.id, from, refusal(), context));
    copying.clear();
    snapshots_wanted.extend(replication.snapshots_after_flush.drain(..).map(|(from, _)| (from, false)));
    for (from, what) in queue.drain(..) {
        let answered = match what {
            Replicate::State => {
                Replicated::State { positions: shard.data.slots.positions().map(position).collect(), upto }
            }
            // Hidden slots are not reported, because a failed shard could not remove them. The next start does that.
            Replicate::Hidden => Replicated::State { positions: Vec::new(), upto },
            Replicate::BeginTerm => Replicated::TermBegun(shard.log.term()),
            Replicate::Lend { .. } | Replicate::LendFiled { .. } => {
                snapshots_wanted.push((from, matches!(what, Replicate::Lend { hidden: true })));
                continue;
            }
            Replicate::Abandon => continue,
            _ => refusal(),
        };
        answer(shard.id, from, answered, context);
    }
    replication.give_snapshots(local, context);
}
