//! Methods that the server no longer uses, kept for programs that use the library.

use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::client::pending::ReplyTicket;
use crate::conn::core::Core;
use crate::conn::forward::multi_node;
use crate::conn::state::pubsub::PublishingProgram;
use crate::request::transaction::Queue;
use haypile_base::resp::args::Args;
use haypile_commands::command::Spec;
use haypile_engine::scheduler::messages::{Call, NodeCommand, OwnedCall};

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
}

impl Queue {
    #[deprecated(note = "only EXEC needs the size of its block")]
    pub fn room(&self) -> (usize, usize) {
        self.block_capacity()
    }
}
