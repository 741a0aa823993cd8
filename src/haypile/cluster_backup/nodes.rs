//! Sends a node the requests of backups and restores. Errors begin with its address.

use bytes::Bytes;
use dial::access::Server;
use dial::client::{Client, Reply, encode};
use haypile_base::limits::cluster_backup::{IDLE_MAX, NODES_AT_ONCE};
use haypile_base::slot::assignment::Peer;
use haypile_base::util::locked;
use haypile_cluster::entries::{from_json, to_json};
use haypile_control::cluster_backup::items::{Item, Items};
use haypile_control::cluster_backup::messages::{Request, Response};
use haypile_replication::protocol::position::{Position, SlotName};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::thread;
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
    /// None after a failure, when the next reply may be that of an earlier request.
    client: Option<Client>,
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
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
        let client = login(&host, port)?.client(patience).map_err(|why| format!("{address}: {why}"))?;
        let mut node = Node { address: address.into(), client: Some(client) };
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
        self.client.is_some()
    }

    fn with_client<T>(&mut self, work: impl FnOnce(&mut Client) -> io::Result<T>) -> Result<T, String> {
        let mut client = self.client.take().ok_or_else(|| self.failed("the connection has failed"))?;
        let done = work(&mut client).map_err(|error| match is_timeout(&error) {
            true => self.failed("it does not answer"),
            false => self.failed(error),
        })?;
        self.client = Some(client);
        Ok(done)
    }

    pub fn set_patience(&mut self, patience: Duration) -> Result<(), String> {
        self.with_client(|client| client.set_patience(Some(patience)))
    }

    pub fn send(&mut self, request: &Request, payload: &[u8]) -> Result<(), String> {
        let mut command = Vec::new();
        encode(
            &[&b"HAYPILE-CLUSTER"[..], &b"BACKUP"[..], to_json(request).as_bytes(), payload],
            &mut command,
        );
        self.with_client(|client| client.ask_all(&command, 0)).map(drop)
    }

    pub fn receive(&mut self) -> Result<(Response, Bytes), String> {
        self.receive_while(|| false)
    }

    /// After each timeout, it goes on waiting if `waits` says so.
    pub fn receive_while(&mut self, mut waits: impl FnMut() -> bool) -> Result<(Response, Bytes), String> {
        let read = |client: &mut Client| loop {
            match client.ask_all(&[], 1) {
                Err(error) if is_timeout(&error) && waits() => {}
                read => return read,
            }
        };
        match self.with_client(read)?.pop() {
            Some(Reply::Array(both)) => match <[Reply; 2]>::try_from(both) {
                Ok([Reply::Text(response), Reply::Text(payload)]) => {
                    Ok((from_json(&self.address, &response)?, payload.into()))
                }
                _ => Err(self.unexpected()),
            },
            Some(Reply::Error(why)) if why == "ERR syntax error" || why.starts_with("ERR wrong number") => {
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

/// Does the work for several nodes at once. The results are in no order.
pub fn in_parallel<T: Send, R: Send>(
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let all: Vec<T> = all.into_iter().collect();
    let (threads, left) = (all.len().min(NODES_AT_ONCE), Mutex::new(all));
    let next = || locked(&left).pop();
    let run = || std::iter::from_fn(next).map(&work).collect::<Vec<R>>();
    thread::scope(|scope| {
        // This thread does what those do not that cannot be started.
        let others: Vec<_> =
            (1..threads).filter_map(|_| thread::Builder::new().spawn_scoped(scope, run).ok()).collect();
        let mut results = run();
        results.extend(others.into_iter().flat_map(|other| other.join().expect("the work does not panic")));
        results
    })
}
