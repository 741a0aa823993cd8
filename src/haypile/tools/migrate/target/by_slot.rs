//! Connections to the nodes of a cluster: what concerns a slot goes to its primary. If that is another one by now, the node
//! passes it on.

use dial::access::Server;
use dial::client::{Client, Reply, encode};
use haypile_base::slot::{Slot, TableId};
use haypile_cluster::view::Placed;
use std::thread;
use std::time::Duration;

/// How long an answer may take. Longer than commands wait for a new primary.
const ANSWER_WAIT: Duration = Duration::from_secs(60);

pub struct SlotRouter {
    placed: Placed,
    lanes: Vec<Lane>,
}

struct Lane {
    server: Server,
    /// With the database that is selected.
    open: Option<(Client, u32)>,
}

impl SlotRouter {
    pub fn new(placed: Placed) -> SlotRouter {
        let lanes = placed.nodes.iter().map(|server| Lane { server: server.clone(), open: None }).collect();
        SlotRouter { placed, lanes }
    }

    /// Notes where the slots are now.
    pub fn set_placement(&mut self, placed: Placed) {
        let names = |nodes: &[Server]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
        match names(&placed.nodes) == names(&self.placed.nodes) {
            true => self.placed = placed,
            false => *self = SlotRouter::new(placed),
        }
    }

    /// Asks any node that answers. It must do no harm if it is done twice.
    pub fn ask(&mut self, db: u32, words: &[&[u8]]) -> Result<Reply, String> {
        let mut command = Vec::new();
        encode(words, &mut command);
        let mut lost = "the cluster has no nodes".to_owned();
        for lane in &mut self.lanes {
            match lane.run(&[(db, &command)]) {
                Ok(mut replies) => {
                    return match replies.pop() {
                        Some(Reply::Error(why)) => Err(why),
                        reply => Ok(reply.unwrap_or(Reply::Nil)),
                    };
                }
                Err(why) => lost = why,
            }
        }
        Err(lost)
    }

    /// Runs commands, those for one slot in their order. Fails if one of them does.
    pub fn run(&mut self, commands: &[((u32, Slot), Vec<u8>)]) -> Result<Vec<Reply>, String> {
        let mut parts: Vec<Vec<usize>> = vec![Vec::new(); self.lanes.len()];
        for (at, ((db, slot), _)) in commands.iter().enumerate() {
            let primary = self.placed.primaries.get(&(TableId(*db), *slot)).copied().unwrap_or(0);
            parts.get_mut(primary).ok_or("the cluster has no nodes")?.push(at);
        }
        let run = |lane: &mut Lane, part: &[usize]| {
            lane.run(&part.iter().map(|at| (commands[*at].0.0, &commands[*at].1[..])).collect::<Vec<_>>())
        };
        let mut replies = vec![Reply::Nil; commands.len()];
        thread::scope(|scope| {
            let pairs = self.lanes.iter_mut().zip(&parts).filter(|(_, part)| !part.is_empty());
            let threads: Vec<_> =
                pairs.map(|(lane, part)| (part, scope.spawn(move || run(lane, part)))).collect();
            for (part, thread) in threads {
                let said = thread.join().map_err(|_| "a connection has failed")??;
                for (at, reply) in part.iter().zip(said) {
                    replies[*at] = reply;
                }
            }
            Ok::<_, String>(())
        })?;
        match replies.iter().find_map(|reply| if let Reply::Error(why) = reply { Some(why) } else { None }) {
            Some(why) => Err(why.clone()),
            None => Ok(replies),
        }
    }

    /// Tells every node something. Those may be gone that are no primaries.
    pub fn broadcast(&mut self, words: &[String]) -> Result<(), String> {
        let mut command = Vec::new();
        encode(words, &mut command);
        for (at, lane) in self.lanes.iter_mut().enumerate() {
            match lane.run(&[(0, &command)]).as_deref() {
                Ok([Reply::Error(why)]) => return Err(format!("{}: {why}", lane.server)),
                Err(why) if self.placed.primaries.values().any(|primary| *primary == at) => {
                    return Err(why.clone());
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl Lane {
    /// Runs commands, each with its database.
    fn run(&mut self, commands: &[(u32, &[u8])]) -> Result<Vec<Reply>, String> {
        let named = |why: &dyn std::fmt::Display| format!("{}: {why}", self.server);
        let (mut client, mut selected) = match self.open.take() {
            Some(open) => open,
            None => (self.server.client(ANSWER_WAIT).map_err(|why| named(&why))?, 0),
        };
        // By reply: whether it is that to a SELECT.
        let (mut bytes, mut selects) = (Vec::new(), Vec::new());
        for (db, command) in commands {
            if std::mem::replace(&mut selected, *db) != *db {
                encode(&["SELECT", &db.to_string()], &mut bytes);
                selects.push(true);
            }
            bytes.extend_from_slice(command);
            selects.push(false);
        }
        let replies = client.ask_all(&bytes, selects.len()).map_err(|error| named(&error))?;
        let mut answers = Vec::with_capacity(commands.len());
        for (reply, is_select) in replies.into_iter().zip(selects) {
            match reply {
                Reply::Error(why) if is_select => return Err(named(&format!("a table is missing: {why}"))),
                _ if is_select => {}
                reply => answers.push(reply),
            }
        }
        self.open = Some((client, selected));
        Ok(answers)
    }
}
