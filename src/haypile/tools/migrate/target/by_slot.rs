//! Sends each command to the primary of its slot, over one connection for each node. If the slot has another primary by
//! now, the node forwards the command. Any failure fails the whole batch.

use crate::parallel::at_once;
use dial::access::Server;
use dial::client::Reply;
use dial::connection::{Connection, NO_NODES};
use haypile_base::slot::{Slot, TableId};
use haypile_cluster::view::Placed;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a reply may take: longer than a command waits for a new primary.
const ANSWER_WAIT: Duration = Duration::from_secs(60);

pub struct SlotRouter {
    placed: Placed,
    /// In the order of `placed.nodes`.
    connections: Vec<Connection>,
}

impl SlotRouter {
    pub fn new(placed: Placed) -> SlotRouter {
        let connection = |node: &Server| Connection::to(node, ANSWER_WAIT);
        SlotRouter { connections: placed.nodes.iter().map(connection).collect(), placed }
    }

    /// Notes where the slots are now. The connections stay open if the nodes are the same.
    pub fn set_placement(&mut self, placed: Placed) {
        let names = |nodes: &[Server]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
        match names(&placed.nodes) == names(&self.placed.nodes) {
            true => self.placed = placed,
            false => *self = SlotRouter::new(placed),
        }
    }

    /// Runs a command on the first node that answers. It must be safe to repeat.
    pub fn ask(&mut self, db: u32, words: &[&[u8]]) -> Result<Reply, String> {
        let mut lost = NO_NODES.to_owned();
        for connection in &mut self.connections {
            match connection.ask(db, words) {
                Ok(reply) => return reply.into_result(),
                Err(why) => lost = why.into(),
            }
        }
        Err(lost)
    }

    /// Runs commands, those for one slot of a database in their order. Fails if one of them does.
    pub fn run(&mut self, commands: &[((u32, Slot), Vec<u8>)]) -> Result<Vec<Reply>, String> {
        let mut work = vec![BTreeMap::<u32, Vec<usize>>::new(); self.connections.len()];
        for (at, ((db, slot), _)) in commands.iter().enumerate() {
            let primary = self.placed.primaries.get(&(TableId(*db), *slot)).copied().unwrap_or(0);
            work.get_mut(primary).ok_or(NO_NODES)?.entry(*db).or_default().push(at);
        }
        let busy = self.connections.iter_mut().zip(&work).filter(|(_, work)| !work.is_empty());
        let answered = at_once(busy, |(connection, work)| {
            let mut replies = Vec::new();
            for (db, indexes) in work {
                let bytes = indexes.iter().map(|at| &commands[*at].1[..]).collect::<Vec<_>>().concat();
                replies.extend(indexes.iter().copied().zip(connection.ask_all(
                    *db,
                    &bytes,
                    indexes.len(),
                )?));
            }
            Ok::<_, String>(replies)
        });
        let mut replies = vec![Reply::Nil; commands.len()];
        for of_node in answered {
            of_node?.into_iter().for_each(|(at, reply)| replies[at] = reply);
        }
        replies.into_iter().map(Reply::into_result).collect()
    }

    /// Runs a command on every node. A node that is not a primary may be unreachable.
    pub fn broadcast(&mut self, words: &[String]) -> Result<(), String> {
        for (at, connection) in self.connections.iter_mut().enumerate() {
            match connection.ask(0, words) {
                Ok(Reply::Error(why)) => return Err(format!("{}: {why}", self.placed.nodes[at])),
                Err(why) if self.placed.primaries.values().any(|primary| *primary == at) => {
                    return Err(why.into());
                }
                _ => {}
            }
        }
        Ok(())
    }
}
