//! The links on which a core's coordinators reach their sessions on other nodes: one link for each node.

use super::messages::{Failure, Request, Response};
use super::sessions::Session;
use super::stream::{PIECE_BYTES, Stream};
use super::tasks::Mailbox;
use crate::conn::client::connection::Connections;
use crate::conn::post::Post;
use dial::decode::{Decoder, Reply as Decoded};
use haypile_base::config::Config;
use haypile_base::limits;
use haypile_base::resp::encode;
use haypile_base::slot::assignment::Peer;
use rustc_hash::{FxHashMap, FxHashSet};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

/// The links for forwarded commands have lower numbers, and those for reports of subscribers higher ones.
const NUMBERS: std::ops::Range<u64> = 1 << 62..1 << 63;

pub(crate) fn is_distributed_link(link: u64) -> bool {
    NUMBERS.contains(&link)
}

struct Link {
    number: u64,
    stream: Stream,
    decoder: Decoder,
    /// Where the responses go, by session.
    sessions: FxHashMap<u64, Mailbox<Response>>,
    /// When it last had a session, by the monotonic clock.
    used_ms: u64,
}

enum Way {
    Here(Rc<Session>),
    There(Rc<RefCell<Link>>),
    /// The session could not be opened.
    Nowhere,
}

/// A coordinator's end of a session. Dropping it ends the session.
pub(crate) struct Remote {
    id: u64,
    way: Way,
    pub responses: Mailbox<Response>,
    is_open: Cell<bool>,
}

impl Remote {
    /// For a session on this core that sends its responses to `responses`.
    pub fn here(id: u64, session: Option<Rc<Session>>, responses: Mailbox<Response>) -> Remote {
        if session.is_none() {
            responses.close();
        }
        Remote { id, way: session.map_or(Way::Nowhere, Way::Here), responses, is_open: Cell::new(true) }
    }

    pub fn send(&self, request: Request) {
        let opens = !self.is_open.replace(true);
        match &self.way {
            Way::Here(session) => session.requests.send(request),
            Way::There(link) => link.borrow_mut().stream.put(self.id, &(opens, request)),
            Way::Nowhere => {}
        }
    }

    pub async fn receive(&self) -> Response {
        self.responses.receive().await.unwrap_or(Err(Failure::Lost))
    }

    pub async fn call(&self, request: Request) -> Response {
        self.send(request);
        self.receive().await
    }

    /// Only while no request is under way: a session says when it ends.
    pub fn has_ended(&self) -> bool {
        self.responses.len() > 0 || self.responses.is_closed()
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        match &self.way {
            Way::Here(session) => session.requests.close(),
            Way::There(link) => {
                let mut link = link.borrow_mut();
                link.sessions.remove(&self.id);
                link.stream.put(self.id, &(false, Request::End));
            }
            Way::Nowhere => {}
        }
    }
}

#[derive(Default)]
pub(crate) struct Links {
    all: FxHashMap<Arc<Peer>, Rc<RefCell<Link>>>,
    opened: u64,
    /// The nodes that have not answered since a link was lost. Only the first loss is logged.
    lost: FxHashSet<Arc<Peer>>,
}

impl Links {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn open(&mut self, peer: &Arc<Peer>, id: u64, post: &mut Post, monotonic_ms: u64) -> Remote {
        let link = self.all.entry(peer.clone()).or_insert_with(|| {
            let number = NUMBERS.start + self.opened;
            self.opened += 1;
            post.connect(number, peer.clone());
            let (stream, decoder) = (Stream::new(None, monotonic_ms), Decoder::new(PIECE_BYTES));
            let sessions = FxHashMap::default();
            Rc::new(RefCell::new(Link { number, stream, decoder, sessions, used_ms: monotonic_ms }))
        });
        let responses = Mailbox::default();
        link.borrow_mut().sessions.insert(id, responses.clone());
        link.borrow_mut().used_ms = monotonic_ms;
        Remote { id, way: Way::There(link.clone()), responses, is_open: Cell::new(false) }
    }

    fn find(&self, number: u64) -> Option<(Arc<Peer>, Rc<RefCell<Link>>)> {
        let (peer, link) = self.all.iter().find(|(_, link)| link.borrow().number == number)?;
        Some((peer.clone(), link.clone()))
    }

    /// Logs in on a link that is connected now. Returns false if the link is no longer needed.
    pub fn connected(
        &mut self,
        number: u64,
        conn: u64,
        config: &Config,
        connections: &mut Connections,
    ) -> bool {
        let Some(((_, link), index)) = self.find(number).zip(connections.by_id(conn)) else { return false };
        link.borrow_mut().stream.conn = Some(conn);
        if config.masterauth.is_set() {
            let user = Some(config.node_user()).filter(|user| !user.is_empty());
            let words = [Some(&b"AUTH"[..]), user, Some(config.masterauth.as_bytes())];
            let mut login = Vec::new();
            encode::command(words.into_iter().flatten().collect::<Vec<_>>().into_iter(), &mut login);
            connections[index].pending.interject_short(&login);
        }
        true
    }

    /// Takes what another node has sent.
    ///
    /// # Errors
    /// Why the link can be used no more.
    pub fn received(&mut self, number: u64, mut bytes: &[u8], monotonic_ms: u64) -> Result<(), String> {
        const GARBLED: &str = "it sends what no node would";
        let Some((peer, link)) = self.find(number) else { return Ok(()) };
        let Link { stream, decoder, sessions, .. } = &mut *link.borrow_mut();
        while let Some(reply) = decoder.feed(&mut bytes).map_err(|_| GARBLED)? {
            let piece = match (&reply, reply.items()) {
                (_, [Decoded::Text(piece)]) => piece,
                (Decoded::Error(why), _) => return Err(why.clone()),
                // The reply to the login.
                (Decoded::Text(_), _) => continue,
                _ => return Err(GARBLED.into()),
            };
            self.lost.remove(&peer);
            for (id, response) in stream.take::<Response>(piece, monotonic_ms).ok_or(GARBLED)? {
                if let Some(responses) = sessions.get(&id) {
                    responses.send(response);
                }
            }
        }
        Ok(())
    }

    /// Forgets a link that has broken, or could not be made.
    pub fn lost(&mut self, number: u64, why: &str, connections: &mut Connections) {
        let Some((peer, link)) = self.find(number) else { return };
        self.all.remove(&peer);
        let link = link.borrow();
        link.stream.close(connections);
        link.sessions.values().for_each(Mailbox::close);
        if !link.sessions.is_empty() && self.lost.insert(peer.clone()) {
            tracing::warn!(%peer, why, "the link for transactions with another node is lost");
        }
    }

    pub fn flush(&self, connections: &mut Connections, monotonic_ms: u64) {
        self.all.values().for_each(|link| link.borrow_mut().stream.flush(connections, monotonic_ms));
    }

    /// Closes the links whose node has stalled, and those that are not used.
    pub fn close_silent(&mut self, connections: &mut Connections, monotonic_ms: u64) {
        let is_over = |link: &Link| {
            let is_idle =
                link.sessions.is_empty() && monotonic_ms >= link.used_ms + limits::FORWARD_SPARE_IDLE_MS;
            is_idle || link.stream.is_silent(monotonic_ms)
        };
        let links = self.all.values().map(|link| link.borrow());
        let over: Vec<u64> = links.filter(|link| is_over(link)).map(|link| link.number).collect();
        over.into_iter().for_each(|number| self.lost(number, "it does not answer", connections));
    }
}
