//! Accepts new connections, or refuses them because of `maxclients` or protected mode.

use super::client::connection::Connection;
use super::client::reserve;
use super::core::Core;
use crate::request::session::Session;
use haypile_commands::acl::users;
use haypile_io::runtime::ring::{ListenerId, SocketId, SocketRing};
use haypile_io::tls::stream::Stream;
use std::io;
use std::sync::atomic::Ordering;

/// The error for a client on another machine in protected mode. Clients and tools know the first sentence
/// from Redis.
const PROTECTED: &[u8] = b"-DENIED Redis is running in protected mode because protected mode is enabled and no \
    password is set for the default user. Set one with `requirepass` to serve other machines than this one, or turn the \
    mode off: `protected-mode no` in the configuration file, or from this machine CONFIG SET protected-mode no.\r\n";

/// The listeners of one core.
pub struct Listeners<L> {
    /// On the port that all cores share.
    pub shared: Vec<L>,
    /// On the core's own port.
    pub own: Vec<L>,
    /// On the port for encrypted connections, which all cores share.
    pub tls: Vec<L>,
    /// On the core's own port for encrypted connections.
    pub own_tls: Vec<L>,
    /// On the Unix socket, which all cores share.
    pub unix: Vec<L>,
}

impl<L> Default for Listeners<L> {
    fn default() -> Listeners<L> {
        Listeners {
            shared: Vec::new(),
            own: Vec::new(),
            tls: Vec::new(),
            own_tls: Vec::new(),
            unix: Vec::new(),
        }
    }
}

impl<L> Listeners<L> {
    pub fn try_map<T, E>(self, mut to: impl FnMut(L) -> Result<T, E>) -> Result<Listeners<T>, E> {
        let mut all = |listeners: Vec<L>| listeners.into_iter().map(&mut to).collect::<Result<Vec<T>, E>>();
        Ok(Listeners {
            shared: all(self.shared)?,
            own: all(self.own)?,
            tls: all(self.tls)?,
            own_tls: all(self.own_tls)?,
            unix: all(self.unix)?,
        })
    }
}

impl Listeners<ListenerId> {
    /// Takes over a socket that one of these listeners has accepted.
    pub fn accepted(
        &self,
        listener: ListenerId,
        socket: SocketId,
        ring: &mut SocketRing,
        core: &mut Core,
    ) -> io::Result<()> {
        let config = core.node.config.clone();
        let is_encrypted = self.tls.contains(&listener) || self.own_tls.contains(&listener);
        core.owner.context.stats.connections_received += 1;
        let users = users::now();
        let is_too_many = core.shared.clients.load(Ordering::Relaxed) >= config.maxclients as usize
            || core.connections.is_full()
            || u64::try_from(ring.fd(socket)).is_ok_and(|fd| fd >= core.shared.fd_max);
        let Core { connections, node, shared, owner, .. } = core;
        let (fd, stats) = (ring.fd(socket), &mut owner.context.stats);
        let refusal = if is_too_many
            && !(node.is_in_cluster() && reserve::make_room(connections, fd, shared.fd_max, stats))
        {
            Some(b"-ERR max number of clients reached\r\n".as_slice())
        } else if ring.peer_addr(socket).is_ok_and(|peer| !config.serves(peer.ip(), users.must_log_in())) {
            Some(PROTECTED)
        } else {
            None
        };
        if let Some(why) = refusal {
            core.owner.context.stats.connections_rejected += 1;
            // A client that expects a TLS handshake could not read an error that comes before it.
            return if is_encrypted { ring.close(socket) } else { ring.send(socket, why.to_vec()) };
        }
        let (peer, local) = if self.unix.contains(&listener) {
            // Redis shows clients on a Unix socket in this form.
            let path = format!("{}:0", config.unixsocket);
            (path.clone(), path)
        } else {
            let (Ok(peer), Ok(local)) = (ring.peer_addr(socket), ring.local_addr(socket)) else {
                return ring.close(socket);
            };
            if config.tcp_keepalive_s > 0 {
                ring.set_keepalive(socket, config.tcp_keepalive_s)?;
            }
            (peer.to_string(), local.to_string())
        };
        let monotonic_ms = core.owner.context.clock.monotonic_ms();
        let rules = if is_encrypted { core.node.tls.now() } else { None };
        let tls = match rules.map(|rules| Stream::new(rules, monotonic_ms)).transpose() {
            Ok(tls) => tls.map(Box::new),
            Err(error) => {
                tracing::error!(%error, "an encrypted connection could not begin");
                return ring.close(socket);
            }
        };
        core.shared.clients.fetch_add(1, Ordering::Relaxed);
        let id = core.shared.next_client_id.fetch_add(1, Ordering::Relaxed) + 1;
        let mut session = Session {
            fd,
            shard_aware: self.own.contains(&listener) || self.own_tls.contains(&listener),
            encrypted: is_encrypted,
            ..Session::new(id, peer, local, monotonic_ms)
        };
        session.begin_login(&users);
        let mut connection = Connection::new(0, socket, session);
        connection.tls = tls;
        let index = core.insert(connection);
        if is_too_many {
            reserve::add(&mut core.connections, index);
        }
        Ok(())
    }
}
