//! Connections that the replication thread makes and hands to cores: to this node itself, to run commands as
//! an ordinary client, and to other nodes, for the commands that a core forwards.

use super::cores::Cores;
use haypile_base::clock::steady_ms;
use haypile_base::limits;
use haypile_base::slot::CoreId;
use haypile_base::slot::assignment::Peer;
use haypile_frontend::conn::lane::Moving;
use haypile_frontend::conn::shared::Shared;
use haypile_frontend::request::session::Session;
use haypile_io::tls::socket::Socket;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::TcpStream;
use std::os::unix::net::UnixStream as StdStream;
use std::sync::atomic::Ordering;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// A number that no other client has.
pub fn next_client_id(shared: &Shared) -> u64 {
    shared.next_client_id.fetch_add(1, Ordering::Relaxed) + 1
}

/// Makes a client connection to this node, whose other end the first core serves. `session` gets the client id
/// and the time.
pub fn connect_here(cores: &Cores, session: impl FnOnce(u64, u64) -> Session) -> io::Result<UnixStream> {
    let (ours, theirs) = StdStream::pair()?;
    ours.set_nonblocking(true)?;
    let ours = UnixStream::from_std(ours)?;
    let session = session(next_client_id(&cores.shared), steady_ms());
    cores.shared.clients.fetch_add(1, Ordering::Relaxed);
    cores.give(CoreId(0), Moving::of_this_node(theirs.into(), None, session));
    Ok(ours)
}

/// Connects a core's link to another node, by awaiting `connecting`.
pub async fn connect_there(
    shared: &Shared,
    link: u64,
    peer: &Peer,
    connecting: impl Future<Output = io::Result<Socket>>,
) -> io::Result<Moving> {
    let connecting = timeout(limits::FORWARD_SILENCE, connecting);
    let (stream, tls) = connecting.await.map_err(io::Error::from).flatten()?.into_parts()?;
    prepare(&stream)?;
    let session = Session::of_link(next_client_id(shared), link, peer.to_string(), steady_ms());
    shared.clients.fetch_add(1, Ordering::Relaxed);
    Ok(Moving::of_this_node(stream.into(), tls, session))
}

/// Makes the kernel end the connection if the other machine is gone. There can be no other timeout, since a
/// forwarded command may take any time. On links for commands, the core lifts it while the window is closed.
fn prepare(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_user_timeout(Some(limits::FORWARD_SILENCE))?;
    let every = limits::FORWARD_SILENCE / 4;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(every).with_interval(every).with_retries(3))?;
    stream.set_nonblocking(false)
}
