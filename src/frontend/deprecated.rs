//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::pending::{LogWait, ReplyTicket};
use crate::conn::client::pubsub::PublishingProgram;
use crate::conn::core::Core;
use crate::conn::nodes::forward::multi_node;
use crate::conn::run::coordination::Coordination;
use crate::conn::run::reruns::Scripts;
use crate::request::Later;
use crate::request::multi_shard::{CoordinatorContext, MultiShardTransaction};
use crate::request::transaction::Queue;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::Protocol;
use haypile_commands::command::{KeyArgs, Spec};
use haypile_engine::scheduler::messages::{
    self, Answer, Call, CoreRequest, LargeCommandPlan, MultiShardId, NodeCommand, OwnedCall,
};

impl Core {
    #[deprecated(note = "`Core::key_command` forwards a command to the nodes of its keys")]
    pub fn spread_by_keys(&mut self, index: ConnIndex, call: &Call<'_>) -> Option<Flow> {
        multi_node::spread_by_keys(self, index, call)
    }

    #[deprecated(note = "`Core::plan_large_command` forwards the parts of a large command")]
    pub fn send_parts(&mut self, ticket: ReplyTicket, call: OwnedCall, parts: Vec<NodeCommand>) {
        multi_node::send_parts(self, ticket, call, parts);
    }

    #[deprecated(note = "`Core::received` forwards a command about the whole cluster")]
    pub fn spread_over_nodes(&mut self, index: ConnIndex, spec: &Spec, args: &Args<'_>) -> Option<Flow> {
        multi_node::spread_over_nodes(self, index, spec, args)
    }

    #[deprecated(note = "`Core::answer_published` sends a program's messages to the other nodes")]
    pub fn publish_at_nodes(&mut self, program: PublishingProgram) {
        multi_node::publish_at_nodes(self, program);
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
