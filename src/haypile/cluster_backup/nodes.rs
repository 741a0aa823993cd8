//! Sends a node the requests of backups and restores. Errors begin with its address.

pub use crate::parallel::in_parallel;
use bytes::Bytes;
use dial::access::Server;
use dial::client::{Reply, encode};
use dial::connection::Connection;
use dial::refusal::Refusal;
use haypile_base::limits::cluster_backup::IDLE_MAX;
use haypile_base::slot::assignment::Peer;
use haypile_cluster::entries::{from_json, to_json};
use haypile_control::cluster_backup::items::{Item, Items};
use haypile_control::cluster_backup::messages::{Request, Response};
use haypile_replication::protocol::position::{Position, SlotName};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Says how to log in at the node with a host and a port. On a node, that can change at any time.
pub type Login = Arc<dyn Fn(&str, u16) -> Result<Server, String> + Send + Sync>;

/// The login of one node, for all.
pub fn login_like(server: Server) -> Login {
    Arc::new(move |host, port| Ok(server.beside(host.trim_matches(['[', ']']), port)))
}

pub enum Failure {
    /// Another copy may take over.
    Node(String),
    Other(String),
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure::Other(why)
    }
}

pub struct Node {
    address: String,
    /// It is not opened again, since another node may answer then.
    connection: Connection,
}

impl Node {
    /// With an `id`, it checks that the node has it.
    pub fn connect(
        login: &Login,
        id: Option<&str>,
        address: &str,
        patience: Duration,
    ) -> Result<Node, String> {
        let Peer { host, port } = Peer::parse(address).ok_or_else(|| format!("{address:?} is no address"))?;
        let mut node =
            Node { address: address.into(), connection: Connection::to(&login(&host, port)?, patience) };
        node.connection.select(0)?;
        id.map(|id| node.ask(&Request::Is(id.into()), &[])).transpose()?;
        Ok(node)
    }

    pub fn failed(&self, why: impl Display) -> String {
        format!("{}: {why}", self.address)
    }

    pub fn unexpected(&self) -> String {
        self.failed("its reply cannot be understood")
    }

    pub fn is_connected(&self) -> bool {
        self.connection.is_open()
    }

    pub fn set_patience(&mut self, patience: Duration) -> Result<(), String> {
        Ok(self.connection.if_open()?.set_timeout(patience)?)
    }

    pub fn send(&mut self, request: &Request, payload: &[u8]) -> Result<(), String> {
        let mut command = Vec::new();
        encode(
            &[&b"HAYPILE-CLUSTER"[..], &b"BACKUP"[..], to_json(request).as_bytes(), payload],
            &mut command,
        );
        Ok(self.connection.if_open()?.ask_all(0, &command, 0).map(drop)?)
    }

    pub fn receive(&mut self) -> Result<(Response, Bytes), String> {
        self.receive_while(|| false)
    }

    /// After each timeout, it goes on waiting if `waits` says so.
    pub fn receive_while(&mut self, waits: impl FnMut() -> bool) -> Result<(Response, Bytes), String> {
        match self.connection.if_open()?.receive_while(waits)? {
            Some(Reply::Array(both)) => match <[Reply; 2]>::try_from(both) {
                Ok([Reply::Text(response), Reply::Text(payload)]) => {
                    Ok((from_json(&self.address, &response)?, payload.into()))
                }
                _ => Err(self.unexpected()),
            },
            Some(Reply::Error(why)) if Refusal::of(&why).is_of_arguments() => {
                Err(self.failed("it has an earlier version, which knows no backups of a whole cluster"))
            }
            Some(Reply::Error(why)) => Err(self.failed(why.trim_start_matches("ERR "))),
            _ => Err(self.unexpected()),
        }
    }

    pub fn ask(&mut self, request: &Request, payload: &[u8]) -> Result<(Response, Bytes), String> {
        self.send(request, payload).and_then(|()| self.receive())
    }

    /// For a request that is answered by the id of a stream.
    pub fn open(&mut self, request: &Request) -> Result<u64, String> {
        match self.ask(request, &[])?.0 {
            Response::Stream(id) => Ok(id),
            _ => Err(self.unexpected()),
        }
    }

    pub fn stream(&mut self, request: &Request) -> Result<Stream<'_>, Failure> {
        Ok(Stream {
            id: Some(self.open(request).map_err(Failure::Node)?),
            node: self,
            items: Items::default(),
        })
    }

    pub fn positions(&self, payload: Bytes) -> Result<BTreeMap<SlotName, Position>, String> {
        let position =
            |item| if let Ok(Item::Slot(slot, at)) = item { Ok((slot, at)) } else { Err(self.unexpected()) };
        Items(payload).map(position).collect()
    }
}

pub struct Stream<'n> {
    pub node: &'n mut Node,
    /// None after its end.
    id: Option<u64>,
    items: Items,
}

impl Stream<'_> {
    pub fn next_item(&mut self) -> Result<Option<Item>, Failure> {
        let mut began = None;
        loop {
            if let Some(item) = self.items.next() {
                return item.map(Some).map_err(|why| Failure::Node(self.node.failed(why)));
            }
            let Some(id) = self.id else { return Ok(None) };
            if began.get_or_insert_with(Instant::now).elapsed() > IDLE_MAX {
                return Err(Failure::Node(self.node.failed("it sends no data")));
            }
            match self.node.ask(&Request::Next(id), &[]).map_err(Failure::Node)? {
                (Response::Stream(_), payload) => self.items = Items(payload),
                (Response::Done, _) => self.id = None,
                _ => return Err(Failure::Node(self.node.unexpected())),
            }
        }
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        if let Some(Err(why)) = self.id.map(|id| self.node.ask(&Request::Close(id), &[])) {
            tracing::debug!(why, "a node closes a read by itself, later");
        }
    }
}
