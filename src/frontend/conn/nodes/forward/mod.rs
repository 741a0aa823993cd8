//! Forwards commands to the nodes that have their slots.
//!
//! `routing` decides where a command runs and retries it, and `multi_node` does that for commands that
//! several nodes run. The others do not know `Core`: `links` has the connections to other nodes, `batch` the
//! commands that leave together, `retries` those that wait to be sent again, and `spread` splits commands and
//! merges replies. `scans` joins the pages of a SCAN. `judge` gives the verdict on a command's slots, also for
//! cluster clients.
//!
//! `tracking` passes on the invalidations of other nodes.
//! `blocks` forwards transactions, and `server` the commands about the connection or the server that a primary
//! has to run: among them WATCH (`watching`) and WAIT (`waiting`).

pub(crate) mod batch;
pub(crate) mod blocks;
pub(crate) mod judge;
pub(crate) mod links;
pub(crate) mod multi_node;
pub(crate) mod replica_waits;
pub(crate) mod retries;
pub(crate) mod routing;
mod scans;
pub(crate) mod server;
pub(crate) mod spread;
pub(crate) mod tracking;
pub(crate) mod waiting;
pub(crate) mod watching;
pub(crate) mod work;
