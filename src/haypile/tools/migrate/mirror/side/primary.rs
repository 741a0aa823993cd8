//! A connection to one primary, and requests on single keys that are spread over several.

use crate::tools::migrate::source::redis::client::forbids_command;
use crate::tools::migrate::target::by_key::{DbKey, SENT_BYTES};
use crate::tools::migrate::target::connection::{Connection, at_once};
use dial::access::Server;
use dial::client::{Reply, encode};
use std::sync::Arc;
use std::time::Duration;

const ANSWER_WAIT: Duration = Duration::from_secs(30);
pub const NO_DATABASE: &str = "ERR DB index is out of range";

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
    /// The losses of the connection at the last `info`. After a further one, another process may answer at the address.
    checked: Option<u64>,
}

impl Primary {
    pub fn new(server: Server) -> Primary {
        let connection = Connection::new([server.clone()].into(), 0, ANSWER_WAIT);
        Primary { address: server.to_string().into(), server, connection, checked: None }
    }

    pub fn losses(&self) -> u64 {
        self.connection.losses()
    }

    /// Asks for a section of INFO. Nothing else connects, so that the caller knows who answers.
    pub fn info(&mut self, section: &str) -> Result<String, String> {
        let reply = self.connection.ask(0, &["INFO", section])?;
        let text = reply.into_result().map_err(|why| format!("{}: {why}", self.address))?.text();
        self.checked = Some(self.losses());
        Ok(text)
    }

    /// Sends no requests until the next `info`.
    pub fn distrust(&mut self) {
        self.checked = None;
    }

    pub fn ask(&mut self, db: u32, words: &[impl AsRef<[u8]>]) -> Result<Reply, String> {
        self.connected()?.ask(db, words)?.into_result().map_err(|why| format!("{}: {why}", self.address))
    }

    fn connected(&mut self) -> Result<&mut Connection, String> {
        match self.checked == Some(self.losses()) {
            true => Ok(&mut self.connection),
            false => Err(format!("{} is not connected", self.address)),
        }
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
            let replies =
                self.connected().and_then(|open| open.ask_all(first.name.db, &sent.commands, sent.count));
            let mut replies = replies.map(Vec::into_iter);
            for (at, request) in &rest[..taken] {
                let own = replies.as_mut().map(|replies| replies.take(request.count).collect());
                all.push((*at, own.map_err(|why| why.clone())));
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
    const PERMANENT: [&str; 6] = [
        "longer than reply-max-bytes",
        "a cluster shares at most",
        "ERR Error compiling",
        "ERR Error registering",
        "ERR Engine",
        "payload version or checksum",
    ];
    forbids_command(why)
        || PERMANENT.iter().any(|text| why.contains(text)) && !why.contains("FUNCTION LOAD timeout")
}

/// Whether this error says that a server cannot have the database.
pub fn lacks_database(why: &str) -> bool {
    why.contains(NO_DATABASE) || why.contains("ERR SELECT is not allowed")
}
