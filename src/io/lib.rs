//! Threads, sockets, disk reads and TLS: how haypile uses the machine.
//!
//! This is the only crate that depends on glommio and io_uring. It knows nothing of commands or storage.
//!
//! # Modules
//!
//! Each module uses only those above it.
//!
//! - `runtime`: the pinned threads of the cores (`executor`), the sockets of a core on io_uring or epoll (`ring`), the
//!   queues between cores (`lanes`) and the way to wake one (`doorbell`), thread pools for work that blocks (`pool`),
//!   and each core's io_uring for cold reads (`disk_ring`).
//! - `tls`: certificates and TLS settings, the state of one encrypted connection, and asynchronous connections to other
//!   servers.
//! - `peer`: a client connection to another node.
//!
//! # A core's thread
//!
//! A core is a pinned thread that runs one loop. In each turn it enters its `SocketRing` with one system call, which
//! submits its sends and collects what its sockets have received. It then takes the messages from its lanes and the
//! results of its pools. When a turn finds no work, the core sleeps in the ring until a socket, its `Doorbell` or a
//! tick wakes it. On hosts that do not allow io_uring, the ring uses epoll instead, with the same interface.
//!
//! The core also runs its own cold reads. A `pread` that would wait for the disk fails instead (`runtime/nowait.rs`).
//! The core's `disk_ring`, a second io_uring, fetches the missing bytes, and the read runs again.
//!
//! glommio does very little here: it pins the thread and runs one task that never yields. Sockets, timers and disk
//! reads do not go through it, and its three rings per core stay idle. With epoll it is not used at all. The walk "A
//! cold read" in the crate `engine` shows how the disk ring is used.
//!
//! # TLS
//!
//! OpenSSL encrypts, but never sees a socket (`session.rs` in the crate `dial`): bytes go in, and bytes come out. So
//! the encryption state of a connection (`tls/stream.rs`) can move with the connection, from core to core, and to the
//! replication thread when the client turns out to be a replica (`tls/socket.rs`). A core's link to another node moves
//! the other way: the replication thread completes the handshake first. Nodes take the code that decides which
//! certificates to trust from `dial`, as the tools do.
//!
//! # Invariants
//!
//! A change may break one of these rules without any test failing at once. The code that keeps each rule is in
//! parentheses.
//!
//! - The task of a core never yields to glommio's reactor, which can lose wake-ups. It sleeps in its own ring
//!   (`runtime/ring.rs`).
//! - With epoll, a descriptor is in the epoll set exactly while an operation on it waits. So a socket that is closed,
//!   or moves to another thread, leaves nothing behind in the set (`runtime/ring/kernel/epoll.rs`).
//! - A sender publishes its work before it rings the doorbell, and a core checks for work once more before it sleeps.
//!   So no wake-up is lost (`runtime/doorbell.rs`).
//! - Each kind of work that may wait long has its own threads, so log syncs, flushes and reads never queue behind other
//!   kinds (`Background` in the engine's `scheduler/jobs.rs`).
//! - Sending to another core never blocks. While a lane is full, the sender starts no more commands for that core
//!   (`runtime/lanes.rs`).
//!
//! # Decided and not built
//!
//! - **Allocator arenas per core.** The allocator's locks for which cores wait are held by threads that free or purge
//!   the cores' own memory, and separate arenas would not change that.
//! - **glommio for the replication thread.** That thread uses tokio, because glommio's reactor has lost wake-ups when
//!   it had several tasks.

#![cfg_attr(test, allow(clippy::too_many_lines))]

mod deprecated;
pub mod peer;
pub mod runtime;
pub mod tls;
