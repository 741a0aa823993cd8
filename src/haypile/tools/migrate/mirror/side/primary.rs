//! A connection to one primary, and requests on single keys that are spread over several.

use crate::parallel::at_once;
use crate::tools::migrate::source::redis::client::forbids_command;
use crate::tools::migrate::target::by_key::{DbKey, SENT_BYTES};
use dial::access::Server;
use dial::client::{Reply, encode};
use dial::connection::Connection;
use dial::refusal::Refusal;
use std::sync::Arc;
use std::time::Duration;

const ANSWER_WAIT: Duration = Duration::from_secs(30);

/// The address of a primary.
pub type Address = Arc<str>;

/// Commands on one key.
pub struct Request<'n> {
    pub name: &'n DbKey,
    pub commands: Vec<u8>,
    pub count: usize,
}

impl<'n> Request<'n> {
    pub fn empty(name: &'n DbKey) -> Request<'n> {
        Request { name, commands: Vec::new(), count: 0 }
    }

    pub fn new(name: &'n DbKey, words: &[impl AsRef<[u8]>]) -> Request<'n> {
        let mut request = Request::empty(name);
        request.push(words);
        request
    }

    pub fn push(&mut self, words: &[impl AsRef<[u8]>]) {
        encode(words, &mut self.commands);
        self.count += 1;
    }

    /// Adds `count` commands that are encoded already.
    pub fn append(&mut self, commands: &[u8], count: usize) {
        self.commands.extend_from_slice(commands);
        self.count += count;
    }
}

pub struct Primary {
    pub server: Server,
    pub address: Address,
    connection: Connection,
}

impl Primary {
    pub fn new(server: Server) -> Primary {
        Primary {
            address: server.to_string().into(),
            connection: Connection::to(&server, ANSWER_WAIT),
            server,
        }
    }

    pub fn losses(&self) -> u64 {
        self.connection.losses()
    }

    /// Asks for a section of INFO. Nothing else connects, so that the caller knows who answers.
    pub fn info(&mut self, section: &str) -> Result<String, String> {
        let is_new = !self.connection.is_open();
        let reply = self.connection.run(0, &["INFO", section]);
        if is_new && reply.is_err() {
            self.distrust();
        }
        Ok(reply?.text())
    }

    /// Sends no requests until the next `info`.
    pub fn distrust(&mut self) {
        self.connection.close();
    }

    pub fn ask(&mut self, db: u32, words: &[impl AsRef<[u8]>]) -> Result<Reply, String> {
        Ok(self.connection.if_open()?.run(db, words)?)
    }

    fn pipeline(&mut self, mut requests: Vec<(usize, &Request<'_>)>) -> Vec<(usize, Replies)> {
        requests.sort_by_key(|(_, request)| request.name.db);
        let (mut all, mut rest) = (Vec::new(), &requests[..]);
        while let Some((_, first)) = rest.first() {
            let (mut sent, mut taken) = (Request::empty(first.name), 0);
            for (_, next) in rest.iter().take_while(|(_, next)| next.name.db == first.name.db) {
                if taken > 0 && sent.commands.len() + next.commands.len() > SENT_BYTES {
                    break;
                }
                sent.append(&next.commands, next.count);
                taken += 1;
            }
            let replies = self
                .connection
                .if_open()
                .and_then(|open| open.ask_all(first.name.db, &sent.commands, sent.count));
            let mut replies = replies.map(Vec::into_iter);
            for (at, request) in &rest[..taken] {
                let own = replies.as_mut().map(|replies| replies.take(request.count).collect());
                all.push((*at, own.map_err(|why| why.to_string())));
            }
            rest = &rest[taken..];
        }
        all
    }
}

/// The replies to a request, which may be errors, or why there are none.
pub type Replies = Result<Vec<Reply>, String>;

/// Sends each request to the primary with its index, to all of them at the same time.
pub fn send(primaries: &mut [Primary], requests: &[(Option<usize>, &Request<'_>)]) -> Vec<Replies> {
    let mut work = vec![Vec::new(); primaries.len()];
    for (at, (primary, request)) in requests.iter().enumerate() {
        if let Some(primary) = primary {
            work[*primary].push((at, *request));
        }
    }
    let mut all = vec![None; requests.len()];
    let busy = primaries.iter_mut().zip(work).filter(|(_, work)| !work.is_empty());
    let answered = at_once(busy, |(primary, work)| primary.pipeline(work));
    answered.into_iter().flatten().for_each(|(at, replies)| all[at] = Some(replies));
    all.into_iter().map(|replies| replies.unwrap_or_else(|| Err("its slot has no primary".into()))).collect()
}

/// Whether this error will come again until the operator changes permissions, limits or functions.
pub fn is_permanent(why: &str) -> bool {
    forbids_command(why)
        || Refusal::OverLimit.is_in(why)
        || Refusal::BadFunctions.is_in(why) && !Refusal::SlowFunctions.is_in(why)
}

/// Whether this error says that a server cannot have the database.
pub fn lacks_database(why: &str) -> bool {
    Refusal::NoDatabase.is_in(why)
}
