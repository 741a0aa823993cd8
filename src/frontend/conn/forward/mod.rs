//! Forwards commands to the nodes that have their slots.
//!
//! `routing` and `judge` decide where a command runs, `forwarder` sends it, and `replies` answers or retries it.
//! `multi_node` does that for commands that several nodes run: `spread` splits them and merges their replies, and `scans`
//! joins the pages of a SCAN. `links` has the connections to other nodes, `batch` the commands that leave together, and
//! `retries` those that wait to be sent again. `cluster` is what a core keeps only in a cluster.
//!
//! `tracking` tracks keys at other nodes. `blocks` forwards transactions, and `server` the commands about the connection
//! or the server that a primary has to run: among them WATCH (`watching`) and WAIT (`waiting`).

pub(crate) mod batch;
pub(crate) mod blocks;
pub(crate) mod cluster;
pub(crate) mod forwarder;
pub(crate) mod judge;
pub(crate) mod links;
mod multi_node;
pub(crate) mod replica_waits;
pub(crate) mod replies;
pub(crate) mod retries;
pub(crate) mod routing;
mod scans;
pub(crate) mod server;
pub(crate) mod spread;
pub(crate) mod tracking;
pub(crate) mod waiting;
pub(crate) mod watches;
pub(crate) mod watching;
pub(crate) mod work;
