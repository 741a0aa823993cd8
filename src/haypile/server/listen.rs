//! Listening sockets: one for each core on the shared ports, and one on each core's own port; a Unix socket.

use crate::parallel::retry;
use haypile_base::config::{Config, FileMode};
use haypile_base::error::Fault;
use haypile_base::util::denied::explained;
use haypile_frontend::conn::accept::Listeners;
use rustix::io::Errno;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// A killed process keeps its listeners until the kernel has freed its io_uring instances, some time after its exit.
/// A restart must wait for that.
const FREE_WAIT: Duration = Duration::from_secs(5);
const FREE_LOOK_EVERY: Duration = Duration::from_millis(5);

/// For an error message: which port is unavailable, and the options that choose another one.
const CLIENTS: &str = "the clients' port: --port, --bind";
const ENCRYPTED: &str = "the port for encrypted connections: --tls-port, --bind";
const CORE: &str = "the port of one core: --shard-aware-port-base";
const CORE_ENCRYPTED: &str =
    "the port of one core for encrypted connections: --tls-port, --shard-aware-port-base";
pub const ADMIN: &str = "the admin port, by default the clients' port and 100: --admin-port, --admin-bind";

/// The listeners of each core.
pub fn on_all(config: &Config, cores: u16) -> Result<Vec<Listeners<OwnedFd>>, Fault> {
    let mut all: Vec<Listeners<OwnedFd>> = (0..cores).map(|_| Listeners::default()).collect();
    for address in &config.bind {
        let at = |port: u16| (port > 0).then(|| SocketAddr::new(address.ip, port));
        let clients = at(config.port).filter(|_| config.has_plain_port());
        let encrypted = at(config.tls_port);
        if address.optional
            && let Err(error) = listen(SocketAddr::new(address.ip, 0), false, 1)
            && is_absent(&error)
        {
            tracing::warn!("nothing listens on {}: {error}", address.ip);
            continue;
        }
        let mut wanted = [clients.zip(Some(CLIENTS)), encrypted.zip(Some(ENCRYPTED))].into_iter().flatten();
        wanted.try_for_each(|(address, which)| check_free(address, which))?;
        for (core, listeners) in all.iter_mut().enumerate() {
            if let Some(clients) = clients {
                listeners.shared.push(shared(clients, CLIENTS, config.tcp_backlog)?.into());
            }
            if let Some(encrypted) = encrypted {
                listeners.tls.push(shared(encrypted, ENCRYPTED, config.tcp_backlog)?.into());
            }
            if let Some(port) = config.core_port(core as u16).filter(|_| config.has_plain_port()) {
                listeners.own.push(own(SocketAddr::new(address.ip, port), CORE, config.tcp_backlog)?.into());
            }
            if let Some(port) = config.core_tls_port(core as u16) {
                let address = SocketAddr::new(address.ip, port);
                listeners.own_tls.push(own(address, CORE_ENCRYPTED, config.tcp_backlog)?.into());
            }
        }
    }
    if !config.unixsocket.is_empty() {
        let path = Path::new(&config.unixsocket);
        let failed = |error| Fault::new(format!("listening on {} (--unixsocket)", path.display()), error);
        let socket =
            unix(path, config.unixsocketperm, config.tcp_backlog).map_err(explained).map_err(failed)?;
        for listeners in &mut all {
            listeners.unix.push(socket.try_clone().map_err(failed)?);
        }
    }
    if all.iter().all(|of| of.shared.is_empty() && of.tls.is_empty() && of.unix.is_empty()) {
        return Err(Fault::new("listening", "this machine has none of the addresses that --bind names"));
    }
    Ok(all)
}

/// Whether the error says that this machine lacks the address, or its whole address family.
fn is_absent(error: &io::Error) -> bool {
    error.kind() == ErrorKind::AddrNotAvailable
        || error.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error())
}

/// The Unix socket, which all cores share. It replaces a socket that an earlier process has left, but no other file.
fn unix(path: &Path, mode: FileMode, backlog: u32) -> io::Result<OwnedFd> {
    match fs::symlink_metadata(path) {
        Ok(found) if !found.file_type().is_socket() => {
            return Err(io::Error::new(ErrorKind::AlreadyExists, "another file has this name"));
        }
        // Any other error may come from a socket in use: one for datagrams, or of another user.
        Ok(_) => match UnixStream::connect(path) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path)?,
            _ => return Err(ErrorKind::AddrInUse.into()),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    if mode != FileMode(0) {
        fs::set_permissions(path, Permissions::from_mode(mode.0))?;
    }
    // Clients can connect only from here on.
    socket.listen(backlog.min(i32::MAX as u32) as i32)?;
    Ok(socket.into())
}

/// Fails if another process listens there. SO_REUSEPORT alone would let two servers share a port unnoticed.
fn check_free(address: SocketAddr, which: &str) -> Result<(), Fault> {
    // It must not listen: a client that connected just then would be reset.
    when_free(|| bind(address, false)).map(drop).map_err(|error| fault(address, which, error))
}

/// One of several listeners on the same address; the kernel spreads connections over them.
fn shared(address: SocketAddr, which: &str, backlog: u32) -> Result<TcpListener, Fault> {
    listen(address, true, backlog).map_err(|error| fault(address, which, error))
}

/// The only listener on its address. `which` is one of the constants above.
pub fn own(address: SocketAddr, which: &str, backlog: u32) -> Result<TcpListener, Fault> {
    when_free(|| listen(address, false, backlog)).map_err(|error| fault(address, which, error))
}

/// Waits a few seconds for a listener that a killed process has left.
fn when_free<T>(take: impl Fn() -> io::Result<T>) -> io::Result<T> {
    retry(FREE_WAIT, FREE_LOOK_EVERY, take, |error: &io::Error| error.kind() == ErrorKind::AddrInUse)
}

fn fault(address: SocketAddr, which: &str, error: io::Error) -> Fault {
    Fault::new(format!("listening on {address} ({which})"), error)
}

fn listen(address: SocketAddr, reuse_port: bool, backlog: u32) -> io::Result<TcpListener> {
    let socket = bind(address, reuse_port)?;
    socket.listen(backlog.min(i32::MAX as u32) as i32)?;
    Ok(socket.into())
}

fn bind(address: SocketAddr, reuse_port: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(reuse_port)?;
    // Connections inherit the option when they arrive, and the first ones arrive while logs are replayed, long before a
    // core accepts them. With Nagle's algorithm, replies to a pipeline would wait 40 ms for the client's
    // acknowledgement.
    socket.set_tcp_nodelay(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use haypile_base::config::BindAddress;
    use std::net::TcpStream;

    /// An address reserved for documentation, which no machine has.
    const ABSENT: &str = "192.0.2.1";

    /// The number of listeners where each of these addresses may be absent.
    fn listeners(addresses: &[&str], port: u16, unixsocket: &str) -> Result<usize, String> {
        let bind = |ip: &&str| BindAddress { ip: ip.parse().expect("an address"), optional: true };
        let bind = addresses.iter().map(bind).collect();
        let config = Config { port, bind, unixsocket: unixsocket.into(), ..Config::default() };
        let all = on_all(&config, 1).map_err(|fault| fault.to_string())?;
        Ok(all[0].shared.len() + all[0].unix.len())
    }

    #[test]
    fn no_client_connects_while_a_port_is_checked() {
        // This socket keeps other tests from getting the port.
        let held = bind(([127, 0, 0, 1], 0).into(), false).expect("a free port");
        let address = held.local_addr().ok().and_then(|at| at.as_socket()).expect("it is bound");
        let checking = std::thread::spawn(move || (0..20_000).all(|_| check_free(address, "--port").is_ok()));
        while !checking.is_finished() {
            assert_eq!(
                TcpStream::connect(address).err().map(|why| why.kind()),
                Some(ErrorKind::ConnectionRefused)
            );
        }
        assert!(checking.join().expect("it ends"));
    }

    #[test]
    fn an_absent_address_is_left_out_but_not_all_and_no_port_that_is_taken() {
        let free = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = free.local_addr().expect("it is bound").port();
        assert!(listeners(&["127.0.0.1"], port, "").expect_err("it is taken").contains("--port"));
        drop(free);
        assert_eq!(listeners(&[ABSENT, "127.0.0.1"], port, ""), Ok(1));
        assert!(listeners(&[ABSENT], port, "").expect_err("there is none").contains("--bind"));
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join("socket");
        assert_eq!(listeners(&[ABSENT], port, &socket.to_string_lossy()), Ok(1));
    }

    #[test]
    fn a_connection_has_no_delay_that_came_before_anybody_accepted() {
        let listener = own("127.0.0.1:0".parse().expect("an address"), CLIENTS, 1).expect("a free port");
        let _client = TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
        let (accepted, _) = listener.accept().expect("it has come");
        assert!(accepted.nodelay().expect("it is open"));
    }
}
