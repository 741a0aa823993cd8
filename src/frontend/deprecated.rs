//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::conn::client::connection::{ConnIndex, Connections, Flow, Starved};
use crate::conn::client::pending::{LogWait, ReplyTicket};
use crate::conn::core::Core;
use crate::conn::forward::routing;
use crate::conn::forward::work::{ForwardedWork, Takes};
use crate::conn::pubsub::messages::{PublishingProgram, ReplyTarget};
use crate::conn::state::coordination::Coordination;
use crate::conn::state::reruns::Scripts;
use crate::request::Later;
use crate::request::multi_shard::{CoordinatorContext, MultiShardTransaction};
use crate::request::transaction::Queue;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::Protocol;
use haypile_base::slot::Slot;
use haypile_base::slot::assignment::Peer;
use haypile_commands::command::{KeyArgs, KeyCommand, Spec};
use haypile_engine::routing::access::{SlotAccess, Verdict};
use haypile_engine::scheduler::messages::{
    self, Answer, Call, CoreRequest, LargeCommandPlan, MultiShardId, NodeCommand, OwnedCall,
};
use std::sync::Arc;

impl Core {
    #[deprecated(note = "`Core::key_command` forwards a command to the nodes of its keys")]
    pub fn spread_by_keys(&mut self, index: ConnIndex, call: &Call<'_>) -> Option<Flow> {
        let outcome = self.forwarder().spread_by_keys(index, call)?;
        Some(self.take_outcome(outcome))
    }

    #[deprecated(note = "`Core::plan_large_command` forwards the parts of a large command")]
    pub fn send_parts(&mut self, ticket: ReplyTicket, call: OwnedCall, parts: Vec<NodeCommand>) {
        self.forwarder().send_parts(ticket, call, parts);
    }

    #[deprecated(note = "`Core::received` forwards a command about the whole cluster")]
    pub fn spread_over_nodes(&mut self, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Flow> {
        let outcome = self.forwarder().spread_over_nodes(index, spec, args)?;
        Some(self.take_outcome(outcome))
    }

    #[deprecated(note = "`Core::answer_published` sends a program's messages to the other nodes")]
    pub fn publish_at_nodes(&mut self, program: PublishingProgram) {
        self.answer_published(vec![(ReplyTarget::Program(program), 0)]);
    }

    #[deprecated(note = "use `multi_shard_command`")]
    pub fn gather_command(&mut self, index: ConnIndex, call: OwnedCall, keys: &KeyArgs) {
        self.multi_shard_command(index, call, keys)
    }

    #[deprecated(note = "use `plan_large_command`")]
    pub fn plan_giant(&mut self, index: ConnIndex, ticket: ReplyTicket, call: OwnedCall) {
        self.plan_large_command(index, ticket, call)
    }

    #[deprecated(note = "use `multi_shard_for_ticket`")]
    pub fn gather_for_ticket(
        &mut self,
        ticket: ReplyTicket,
        make: impl FnOnce(MultiShardId, &CoordinatorContext<'_>) -> MultiShardTransaction,
    ) {
        self.multi_shard_for_ticket(ticket, make)
    }

    #[deprecated(note = "use `request_in_background`")]
    pub fn ask_in_background(&mut self, request: CoreRequest, later: Later) {
        self.request_in_background(request, later)
    }

    #[deprecated(note = "use `stop_awaiting_replicas`")]
    pub fn stop_awaiting_followers(&mut self, client: u64, error: Option<ClientError>) {
        self.stop_awaiting_replicas(client, error)
    }

    #[deprecated(note = "use `check_lease`")]
    pub fn look_at_lease(&mut self) {
        self.check_lease()
    }

    #[deprecated(note = "use `handle_tracking`")]
    pub fn tell_tracking(&mut self, message: messages::Tracking) {
        self.handle_tracking(message)
    }

    #[deprecated(note = "use `publish_collected`")]
    pub fn publish_gathered(&mut self) {
        self.publish_collected()
    }

    #[deprecated(note = "use `notify_subscribers`")]
    pub fn tell_subscribers(&mut self, answer: Answer, log_wait: Option<LogWait>) -> Option<Answer> {
        self.notify_subscribers(answer, log_wait)
    }
}

#[deprecated(note = "`Core::received` decides where a command runs, forwards it and shows it to MONITOR")]
impl Core {
    pub fn verdict(&self, index: ConnIndex, call: &Call<'_>) -> Verdict {
        self.routing(index).verdict(call)
    }

    pub fn slot_access(&self, index: ConnIndex) -> SlotAccess {
        self.routing(index).slot_access()
    }

    pub fn is_elsewhere(&self, index: ConnIndex, call: &Call<'_>) -> Option<Arc<Peer>> {
        self.routing(index).is_elsewhere(call)
    }

    pub fn first_slot(&self, call: &Call<'_>) -> Option<Slot> {
        routing::first_slot(&self.owner.context, call)
    }

    pub fn note_refused(&mut self, index: ConnIndex, error: &ClientError) {
        routing::note_refused(&mut self.connections[index].session, &self.node.map, error);
    }

    pub fn forward(&mut self, index: ConnIndex, call: &Call<'_>, peer: &Arc<Peer>) -> Flow {
        self.forwarder().forward(index, call, peer)
    }

    pub fn forward_for_ticket(
        &mut self,
        ticket: ReplyTicket,
        work: ForwardedWork,
        to: &Arc<Peer>,
        takes: Takes,
    ) {
        self.forwarder().forward_for_ticket(ticket, work, to, takes);
    }

    pub fn forward_plain(
        &mut self,
        index: ConnIndex,
        command: &'static KeyCommand,
        bytes: &[u8],
        peer: &Arc<Peer>,
    ) -> Flow {
        self.forwarder().forward_plain(index, command, bytes, peer)
    }

    pub fn pass_script_on(&mut self, index: ConnIndex, args: &Args<'_>, encoded: &mut Vec<u8>) {
        self.forwarder().pass_script_on(index, args, encoded);
    }

    pub fn pause_timer(&mut self, ticket: ReplyTicket) {
        self.connections.pause_timer(ticket);
    }

    pub fn sleeps(&self, conn: u64) -> bool {
        self.waits.sleeps(conn)
    }

    pub fn show(&mut self, index: ConnIndex, name: &str, flags: u32, args: &Args<'_>) {
        self.monitor.show(&self.connections[index].session, name, flags, args, &mut self.post);
    }
}

impl Connections {
    #[deprecated(note = "`Core::received` retries the connections that wait for their turn")]
    pub fn retry_later(&mut self, id: u64) {
        self.by_id(id).into_iter().for_each(|index| self.starve(index, Starved::OfCapacity));
    }
}

impl Queue {
    #[deprecated(note = "only EXEC needs the size of its block")]
    pub fn room(&self) -> (usize, usize) {
        self.block_capacity()
    }
}

impl MultiShardTransaction {
    #[deprecated(note = "use `large_command`")]
    pub fn giant(id: MultiShardId, planned: LargeCommandPlan, protocol: Protocol) -> MultiShardTransaction {
        Self::large_command(id, planned, protocol)
    }
}

impl Coordination {
    #[deprecated(note = "tasks wait for time: see `Core::waits_for_time`")]
    pub fn has_delayed(&self) -> bool {
        false
    }
}

impl Scripts {
    #[deprecated(note = "tasks wait for time: see `Core::waits_for_time`")]
    pub fn has_delayed(&self) -> bool {
        false
    }
}
