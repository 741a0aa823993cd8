//! Asserts that each task is in the queue that will wake it, and in order. Called only while `knobs::are_on`.

use super::Tasks;
use super::task::WaitsFor;
use crate::scheduler::local::LocalShards;
use crate::shard::invariants::is_sampled;
use crate::shard::latch::LatchHolder;
use rustc_hash::FxHashMap;

impl Tasks {
    pub(in crate::scheduler) fn check(&self, local: &LocalShards) {
        if !is_sampled(self.tasks.capacity() + self.preempted.len()) {
            return;
        }
        let (mut stalled, mut postponed, mut reading) = (0, 0, 0);
        let mut begun = FxHashMap::<_, [u32; 2]>::default();
        for (id, task) in &self.tasks {
            let (of, name) = (local.of(task.call.shard), task.call.command.spec.name);
            let (latches, holder) = (&of.shard.latches, LatchHolder::Task(id));
            let may_request = matches!(task.waits_for, WaitsFor::Latches | WaitsFor::LatchesForPool);
            assert!(!task.latched || latches.are_held_by(&holder, task.write), "{name} has its latches");
            assert!(
                task.latched || may_request || !latches.knows(&holder),
                "{name} will release its latches"
            );
            match task.waits_for {
                WaitsFor::Shard => stalled += 1,
                WaitsFor::Replies => postponed += 1,
                WaitsFor::Disk => reading += 1,
                WaitsFor::BlockedClients => {
                    assert!(!task.latched, "{name} lets blocked clients have its keys")
                }
                WaitsFor::Pool { .. } => {
                    assert_eq!(task.latched, task.write, "on the pool, only writes keep latches")
                }
                WaitsFor::Commit => {
                    assert!(task.latched && !of.large_commits.is_empty(), "{name} commits under latches")
                }
                WaitsFor::Latches | WaitsFor::LatchesForPool => {}
            }
            let counts = begun.entry(task.client).or_default();
            counts[usize::from(task.write)] += 1;
            assert!(matches!(counts, [_, 0] | [0, 1]), "no command runs beside a write of its connection");
        }
        let queued: usize = local.iter().map(|of| of.stalled_writes.len()).sum();
        assert_eq!(stalled, queued, "each stalled write is retried once");
        assert_eq!(postponed, self.postponed.count(), "each postponed task is retried once");
        assert!(reading <= self.reads.of_tasks(), "a task that waits for the disk has a read under way");
        self.preempted.iter().for_each(|(client, _)| begun.entry(*client).or_default()[1] += 1);
        assert_eq!(begun, self.order.begun(), "queued commands wait only for commands that have begun");
    }
}
