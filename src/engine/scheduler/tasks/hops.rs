//! Runs the commands that other cores have sent.

use super::Tasks;
use super::attempt::Attempt;
use crate::scheduler::consistency::LogWait;
use crate::scheduler::context::Context;
use crate::scheduler::local::LocalShards;
use crate::scheduler::messages::calls::CallHead;
use crate::scheduler::messages::{Answer, Calls};
use crate::shard::call::ClientId;
use haypile_base::buggify;
use haypile_base::clock::Moment;
use haypile_base::util::time_slice::TimeSlice;

impl Tasks {
    /// Runs what another core has sent for its connections.
    pub fn run_all(&mut self, calls: &Calls, local: &mut LocalShards, context: &mut Context) {
        calls.by_client().for_each(|(client, heads)| self.run_of(client, (calls, heads), local, context));
    }

    /// Runs those of the commands that are one client's.
    #[inline]
    pub(in crate::scheduler) fn run_of(
        &mut self,
        client: ClientId,
        (calls, heads): (&Calls, &[CallHead]),
        local: &mut LocalShards,
        context: &mut Context,
    ) {
        let mut slice = TimeSlice::default();
        for head in heads {
            let (hash, seq) = (context.hash_of(head.table), head.seq);
            let call = calls.call(head, Some(hash));
            if (slice.poll() || buggify!(Preempt)) && !self.order.must_queue(client, false) {
                self.preempt(client, context.published.is_replica());
            }
            let began = context.recorders.core.is_on().then(Moment::now);
            if self.postponed.is_full() && !self.order.must_queue(client, call.writes()) {
                let (of, was_replica) = (local.of_mut(call.shard), context.published.is_replica());
                self.order.begin(client, call.writes());
                self.park((client, seq), call.to_owned(), was_replica, Attempt::Postponed, of, context);
            } else if let Some((reply, lsn)) = self.run(client, seq, &call, local, context) {
                let (answer, wait) =
                    (Answer { conn: client.conn, seq, reply }, LogWait::Acknowledgeable(lsn));
                self.deliver(client.core, answer, wait, local.of_mut(call.shard), context);
            }
            if let Some(began) = began {
                context.recorders.note_run(&call, began.elapsed(), &mut local.of_mut(call.shard).shard, hash);
            }
        }
    }
}
