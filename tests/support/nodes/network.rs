//! The network between nodes of a cluster and etcd: everything that one tells another goes through here, and can be held
//! up, as by a link that drops all packets.

use socket2::{Domain, Protocol, Socket, Type};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, sleep};
use std::time::Duration;

/// Nodes by their number; behind them comes etcd.
pub type Place = usize;

#[derive(Clone, Default)]
pub struct Network {
    /// Nothing gets from the first to the second.
    cuts: Arc<Mutex<BTreeSet<(Place, Place)>>>,
    /// Nodes keep connecting during a cut. Hundreds of threads that polled would starve them.
    healed: Arc<Condvar>,
    /// The nodes' own ports, by which their processes are known, and those for all others.
    ports: Arc<Mutex<Vec<(u16, u16)>>>,
    delay: Duration,
    /// What a cut has held up is held up even after it.
    backs_off: Arc<AtomicBool>,
}

impl Network {
    /// Another node, which listens for clients at this port. Returns its number.
    pub fn join(&self, port: u16) -> Place {
        let mut ports = self.ports.lock().expect("nobody panics with it");
        let place = ports.len();
        ports.push((port, self.relay(place, SocketAddr::from(([127, 0, 0, 1], port)), None).port()));
        place
    }

    /// Where others reach a node.
    pub fn port(&self, node: Place) -> u16 {
        self.ports.lock().expect("nobody panics with it")[node].1
    }

    /// Another way to `target`, for the node `from` alone, if one is named.
    pub fn relay(&self, to: Place, target: SocketAddr, from: Option<Place>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let network = self.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let network = network.clone();
                // The other side may go at any moment.
                thread::spawn(move || network.connect(client, from, to, target));
            }
        });
        address
    }

    /// Another way to `target`, on which everything takes so much longer.
    pub fn slow(&self, target: SocketAddr, delay: Duration) -> SocketAddr {
        let network = Network { delay, ..self.clone() };
        network.relay(Place::MAX, target, Some(Place::MAX))
    }

    pub fn cut(&self, from: Place, to: Place) {
        self.cuts.lock().expect("nobody panics with it").insert((from, to));
    }

    pub fn heal(&self) {
        self.backs_off.store(false, Ordering::SeqCst);
        self.cuts.lock().expect("nobody panics with it").clear();
        self.healed.notify_all();
    }

    /// Connections that the cuts have held up stay silent until `heal`, as when TCP retransmits only rarely.
    pub fn heal_for_new_connections(&self) {
        self.backs_off.store(true, Ordering::SeqCst);
        self.cuts.lock().expect("nobody panics with it").clear();
        self.healed.notify_all();
    }

    fn wait_out_cut(&self, from: Place, to: Place) {
        let mut cuts = self.cuts.lock().expect("nobody panics with it");
        let was_cut = cuts.contains(&(from, to));
        while cuts.contains(&(from, to)) || was_cut && self.backs_off.load(Ordering::SeqCst) {
            cuts = self.healed.wait(cuts).expect("nobody panics with it");
        }
    }

    fn connect(
        &self,
        client: TcpStream,
        from: Option<Place>,
        to: Place,
        target: SocketAddr,
    ) -> io::Result<()> {
        // Any other program, such as `haypile cluster status`, is never cut off.
        let from = from.or_else(|| self.node_of(&client)).unwrap_or(Place::MAX);
        let server = TcpStream::connect(target)?;
        let (back, there) = (self.clone(), (server.try_clone()?, client.try_clone()?));
        thread::spawn(move || back.pass(there.0, there.1, (to, from)));
        self.pass(client, server, (from, to));
        Ok(())
    }

    fn pass(&self, mut here: TcpStream, mut there: TcpStream, (from, to): (Place, Place)) {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(length @ 1..) = here.read(&mut bytes) {
            sleep(self.delay);
            // What was under way when the link failed arrives late.
            self.wait_out_cut(from, to);
            if there.write_all(&bytes[..length]).is_err() {
                break;
            }
        }
        self.wait_out_cut(from, to);
        // Either side may have ended the connection.
        let _ended = (here.shutdown(Shutdown::Both), there.shutdown(Shutdown::Both));
    }

    /// The node whose process has the other end of a connection.
    fn node_of(&self, client: &TcpStream) -> Option<Place> {
        let (own, peer) = (client.local_addr().ok()?.port(), client.peer_addr().ok()?.port());
        let socket = format!("socket:[{}]", socket_inode(peer, own)?);
        let tasks = fs::read_dir("/proc/self/task").ok()?.flatten();
        let mut children = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
        let has_it = |child: &&str| {
            let files = fs::read_dir(format!("/proc/{child}/fd")).into_iter().flatten().flatten();
            files.filter_map(|file| fs::read_link(file.path()).ok()).any(|file| file.as_os_str() == &*socket)
        };
        let child = children.find_map(|of| of.split_whitespace().find(has_it).map(str::to_owned))?;
        let words = fs::read_to_string(format!("/proc/{child}/cmdline")).ok()?;
        let ports = self.ports.lock().expect("nobody panics with it");
        ports.iter().position(|(port, _)| words.contains(&format!("\0--port\0{port}\0")))
    }
}

/// The inode of the loopback socket from one port to another, by sock_diag(7). `/proc/net/tcp` lists the sockets of all
/// tests: it takes long to read, and skips lines while they change.
fn socket_inode(from: u16, to: u16) -> Option<u32> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20u16.to_ne_bytes();
    const NLM_F_REQUEST: [u8; 2] = 1u16.to_ne_bytes();
    let header = [&72u32.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY, &NLM_F_REQUEST, &[0; 8]].concat();
    let (tcp_over_ipv4, any_state, any_interface, no_cookie) = ([2, 6, 0, 0], [0xff; 4], [0; 4], [0xff; 8]);
    let loopback = [&[127, 0, 0, 1][..], &[0; 12]].concat();
    let ends = [&from.to_be_bytes()[..], &to.to_be_bytes(), &loopback, &loopback].concat();
    let request = [&header[..], &tcp_over_ipv4, &any_state, &ends, &any_interface, &no_cookie].concat();
    let kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)));
    let (mut kernel, mut reply) = (kernel.expect("Linux has sock_diag"), [0; 88]);
    kernel.write_all(&request).and_then(|()| kernel.read_exact(&mut reply)).expect("it answers");
    // An error quotes the request, and so is long enough too.
    reply.last_chunk().filter(|_| reply[4..6] == SOCK_DIAG_BY_FAMILY).map(|inode| u32::from_ne_bytes(*inode))
}
