//! How clients reach the nodes, and what they may expect of them.

use haypile_tests::args;
use haypile_tests::harness::{Client, Value};
use rand::seq::IndexedRandom;
use socket2::{SockRef, TcpKeepalive};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant, UNIX_EPOCH};

pub type Command = Vec<Vec<u8>>;

/// In `Setup::Sharding` and `Setup::Cluster`.
pub const SLOTS: u16 = 12;

/// No fault lasts half as long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(200);
/// What a node without other faults may answer while its role changes or it starts.
const REFUSALS: [&str; 3] = ["READONLY", "LOADING", "EXECABORT Transaction discarded because of"];

#[derive(Clone, Default)]
pub struct Route {
    /// Those that take writes. For Codis: the node from which keys move, and the one to which they do.
    pub nodes: Vec<SocketAddr>,
    /// Or the nodes of a standby.
    pub replicas: Vec<SocketAddr>,
    /// The standby may be empty.
    pub may_lack_first_copy: bool,
    /// When it changes, all clients connect anew.
    pub generation: u64,
    pub table: usize,
    pub is_codis: bool,
    /// A transaction may have any keys.
    pub combines_keys: bool,
    /// Neither does any fault tear it.
    pub is_atomic: bool,
    pub scans_all: bool,
    /// Clients also move money: see `bank.rs`.
    pub has_bank: bool,
    /// The `Operation::safety` of all that is acknowledged.
    pub safety: u8,
    /// So many replicas make a write safe. `None`: WAIT and WAITAOF are not used.
    pub waits_for: Option<usize>,
    /// Errors other than `REFUSALS` are expected.
    pub has_errors: bool,
    /// Clients take longer pauses from then on, so that waiting costs little. `None`: never.
    pub busy_until: Option<Instant>,
}

impl Route {
    /// Pauses that are in step end at the same moments.
    pub fn pause(&self, is_in_step: bool) -> Duration {
        let micros = match self.busy_until {
            None => 2_000,
            Some(until) if Instant::now() < until => rand::random_range(0..3_000),
            Some(_) => rand::random_range(10_000..600_000),
        };
        let step = if micros < 10_000 { 2_000 } else { 200_000 };
        let now = u64::from(UNIX_EPOCH.elapsed().unwrap().subsec_micros());
        Duration::from_micros(if is_in_step {
            (now + micros / 2).next_multiple_of(step) - now
        } else {
            micros
        })
    }
}

pub struct Connection {
    pub name: String,
    pub route: Route,
    client: Client,
    /// To a replica, or to Codis's target.
    second: Option<Client>,
}

/// A machine without power closes no connections, so these ask whether it is still there.
fn connect(address: SocketAddr, table: usize) -> io::Result<Client> {
    let mut client = Client::connect(address)?;
    let second = Duration::from_secs(1);
    SockRef::from(client.tcp())
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(second).with_interval(second).with_retries(2))?;
    client.set_timeout(REPLY_TIMEOUT);
    if table > 0 && client.call(&args!["SELECT", table.to_string()])? != Value::ok() {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    Ok(client)
}

/// One command on a connection of its own.
pub fn ask(address: SocketAddr, line: &str) -> Result<Value, String> {
    let words: Vec<Vec<u8>> = line.split(' ').map(Vec::from).collect();
    match connect(address, 0).and_then(|mut client| client.call(&words)) {
        Ok(reply) if reply.error_text().is_empty() => Ok(reply),
        other => Err(format!("{line} at {address}: {:?}", other.map(|error| error.said()))),
    }
}

/// Commands that must all succeed, on a connection of their own.
pub fn call(route: &Route, node: usize, commands: &[Command]) -> Result<Vec<Value>, String> {
    let mut connection = Connection::open(route, node).map_err(|error| error.to_string())?;
    let (replies, ended) = connection.call(commands);
    ended
        .and_then(|()| connection.judge(&replies))
        .map_err(|error| format!("{}: {error}", connection.name))?;
    Ok(replies)
}

/// As `eventually`, and says why not.
pub fn recovers(what: &str, mut attempt: impl FnMut() -> Result<(), String>) {
    let until = Instant::now() + Duration::from_secs(60);
    while let Err(why) = attempt() {
        assert!(Instant::now() < until, "{what} not within a minute after the faults\n{why}");
        sleep(Duration::from_millis(500));
    }
}

fn pipeline(client: &mut Client, commands: &[Command], replies: &mut Vec<Value>) -> io::Result<()> {
    client.send_all(commands.iter().map(Vec::as_slice))?;
    // A reply that a kill has cut short is no fault.
    let is_cut = |error: &io::Error| error.to_string().contains("a line without CRLF");
    let read = |_| client.read().map(|reply| replies.push(reply));
    commands
        .iter()
        .try_for_each(read)
        .map_err(|error| if is_cut(&error) { ErrorKind::UnexpectedEof.into() } else { error })
}

impl Connection {
    pub fn open(route: &Route, node: usize) -> io::Result<Connection> {
        let address = route.nodes[if route.is_codis { 0 } else { node }];
        let client = connect(address, route.table)?;
        let name = format!("connection {:08x} to port {}", rand::random::<u32>(), address.port());
        Ok(Connection { name, route: route.clone(), client, second: None })
    }

    /// The replies that came, and why not all did.
    pub fn call(&mut self, commands: &[Command]) -> (Vec<Value>, io::Result<()>) {
        let mut replies = Vec::new();
        let ended = match self.route.is_codis {
            true => commands
                .iter()
                .try_for_each(|command| self.call_as_proxy(command).map(|reply| replies.push(reply))),
            false => pipeline(&mut self.client, commands, &mut replies),
        };
        (replies, ended)
    }

    /// The items of lists at one moment. A write whose client was disconnected may still take effect between two reads.
    pub fn read_lists(&mut self, names: impl Iterator<Item = String>) -> Vec<Vec<String>> {
        let reads: Vec<Command> = names.map(|name| args!["LRANGE", name, "0", "-1"]).collect();
        let mut before = Vec::new();
        for _ in 0..20 {
            let (replies, ended) = self.call(&reads);
            assert!(
                ended.is_ok() && replies.iter().all(|reply| reply.error_text().is_empty()),
                "reading the lists\n{ended:?} {replies:?}"
            );
            if replies == before {
                return replies.iter().map(|list| list.items().iter().map(Value::said).collect()).collect();
            }
            before = replies;
        }
        panic!("the lists keep changing without clients")
    }

    /// The source runs the command if it still has the key.
    fn call_as_proxy(&mut self, command: &Command) -> io::Result<Value> {
        let wrapped = [args!["SLOTSMGRT-EXEC-WRAPPER", command[1]], command.clone()].concat();
        for _ in 0..100 {
            let mut replies = Vec::new();
            pipeline(&mut self.client, std::slice::from_ref(&wrapped), &mut replies)?;
            match replies[0].items() {
                [Value::Int(0), _] => {
                    let target = self.second.take().map_or_else(|| connect(self.route.nodes[1], 0), Ok)?;
                    pipeline(self.second.insert(target), std::slice::from_ref(command), &mut replies)?;
                }
                [Value::Int(1), _] => {
                    sleep(Duration::from_millis(20));
                    continue;
                }
                [Value::Int(2), reply] => return Ok(reply.clone()),
                _ => {}
            }
            return Ok(replies.pop().unwrap());
        }
        Ok(Value::Error(b"ERR the key is still moving".into()))
    }

    /// No replies if a replica does not answer soon.
    pub fn call_replica(&mut self, commands: &[Command]) -> Vec<Value> {
        let connect = || {
            let client = Client::connect(*self.route.replicas.choose(&mut rand::rng())?).ok()?;
            client.set_timeout(Duration::from_millis(300));
            Some(client)
        };
        let (mut replies, select) = (Vec::new(), args!["SELECT", self.route.table.to_string()]);
        self.second = self.second.take().or_else(connect).and_then(|mut client| {
            pipeline(&mut client, &[&[select], commands].concat(), &mut replies).ok().map(|()| client)
        });
        if self.second.is_some() && replies[0] == Value::ok() { replies.split_off(1) } else { Vec::new() }
    }

    pub fn judge(&self, replies: &[Value]) -> io::Result<()> {
        match replies.iter().map(Value::error_text).find(|error| !error.is_empty()) {
            None => Ok(()),
            Some(error)
                if self.route.has_errors || REFUSALS.iter().any(|refusal| error.starts_with(refusal)) =>
            {
                Err(io::Error::other(error))
            }
            Some(error) => {
                Err(io::Error::new(ErrorKind::InvalidData, format!("a client has got an error\n{error}")))
            }
        }
    }
}
