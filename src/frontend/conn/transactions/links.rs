//! The links on which a core's coordinators reach their sessions on other nodes: one link for each node.

use super::messages::{Failure, Request, Response};
use super::sessions::Session;
use super::stream::{PIECE_BYTES, Stream};
use crate::conn::client::connection::Connections;
use crate::conn::links::{GARBLED, Purpose};
use crate::conn::post::Post;
use crate::conn::tasks::Mailbox;
use dial::decode::{Decoder, Reply as Decoded};
use haypile_base::slot::assignment::Peer;
use haypile_base::{invariant, limits};
use rustc_hash::{FxHashMap, FxHashSet};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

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
    /// The last request has not been answered.
    pub is_asked: Cell<bool>,
}

impl Remote {
    /// For a session on this core that sends its responses to `responses`.
    pub fn here(id: u64, session: Option<Rc<Session>>, responses: Mailbox<Response>) -> Remote {
        if session.is_none() {
            responses.close();
        }
        let way = session.map_or(Way::Nowhere, Way::Here);
        Remote { id, way, responses, is_asked: Cell::new(false), is_open: Cell::new(true) }
    }

    pub fn send(&self, request: Request) {
        let was_asked = self.is_asked.replace(true);
        invariant!(
            !was_asked || matches!(request, Request::Finish { .. } | Request::Sleep),
            "no response of session {:x} can be taken for that to a later request",
            self.id
        );
        let opens = !self.is_open.replace(true);
        match &self.way {
            Way::Here(session) => session.requests.send(request),
            Way::There(link) => link.borrow_mut().stream.put(self.id, &(opens, request)),
            Way::Nowhere => {}
        }
    }

    pub async fn receive(&self) -> Response {
        let response = self.responses.receive().await.unwrap_or(Err(Failure::Lost));
        self.is_asked.set(false);
        response
    }

    pub async fn call(&self, request: Request) -> Response {
        self.send(request);
        self.receive().await
    }

    /// Valid only while no request is under way: a response can then only be the session's notice that it has ended.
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
    /// The nodes that have not answered since a link was lost. Only the first loss is logged.
    lost: FxHashSet<Arc<Peer>>,
}

impl Links {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn open(&mut self, peer: &Arc<Peer>, id: u64, post: &mut Post, monotonic_ms: u64) -> Remote {
        let link = self.all.entry(peer.clone()).or_insert_with(|| {
            let number = post.open_link(Purpose::Transactions, peer);
            let (stream, decoder) = (Stream::new(None, monotonic_ms), Decoder::new(PIECE_BYTES));
            let sessions = FxHashMap::default();
            Rc::new(RefCell::new(Link { number, stream, decoder, sessions, used_ms: monotonic_ms }))
        });
        let responses = Mailbox::default();
        let before = link.borrow_mut().sessions.insert(id, responses.clone());
        invariant!(before.is_none(), "transaction {id:x} has one session on {peer}");
        link.borrow_mut().used_ms = monotonic_ms;
        let way = Way::There(link.clone());
        Remote { id, way, responses, is_asked: Cell::new(false), is_open: Cell::new(false) }
    }

    fn find(&self, number: u64) -> Option<(Arc<Peer>, Rc<RefCell<Link>>)> {
        let (peer, link) = self.all.iter().find(|(_, link)| link.borrow().number == number)?;
        Some((peer.clone(), link.clone()))
    }

    /// Returns false if the link is no longer needed.
    pub fn connected(&self, number: u64, conn: u64) -> bool {
        self.find(number).map(|(_, link)| link.borrow_mut().stream.conn = Some(conn)).is_some()
    }

    /// Takes what another node has sent.
    ///
    /// # Errors
    /// Why the link can be used no more.
    pub fn received(&mut self, number: u64, mut bytes: &[u8], monotonic_ms: u64) -> Result<(), String> {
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
        connections.close_link(link.stream.conn);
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
