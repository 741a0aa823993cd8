//! What a primary sends beside records: its libraries of functions, and messages for subscribers.
//!
//! Records never wait for any of it. Must not know how records are applied.

use bytes::Bytes;
use haypile_base::keyevent::Publication;
use haypile_base::limits::RELAYED_WAITING_MAX;
use haypile_commands::program::registry;
use haypile_commands::program::script::restore_libraries;
use haypile_commands::script::Policy;
use haypile_replication::protocol::replica::Replica;
use haypile_storage::binlog::Lsn;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::watch;

/// Between two tries to keep the primary's functions.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct SideMessages {
    functions: watch::Sender<Bytes>,
    /// Messages, each with what was received before it, by stream: whoever gets one may look at once for what its
    /// publisher has written.
    messages: VecDeque<(Vec<Lsn>, Publication)>,
}

impl SideMessages {
    pub fn begin() -> SideMessages {
        let (functions, received) = watch::channel(Bytes::new());
        tokio::task::spawn_local(keep_functions(received));
        SideMessages { functions, messages: VecDeque::new() }
    }

    pub fn take_functions(&self, dump: Bytes) {
        self.functions.send_replace(dump);
    }

    pub fn take_publication(&mut self, machine: &Replica, message: Publication) {
        self.messages.push_back((machine.received_upto(), message));
    }

    /// The messages whose time has come.
    pub fn ready(&mut self, machine: &Replica) -> Vec<Publication> {
        let mut ready = Vec::new();
        while let Some((received, _)) = self.messages.front()
            && (self.messages.len() > RELAYED_WAITING_MAX
                || !machine.has_its_copies()
                || machine.has_applied(received))
        {
            ready.extend(self.messages.pop_front().map(|(_, message)| message));
        }
        ready
    }
}

/// Makes the primary's functions those of this node, until the link has ended.
async fn keep_functions(mut received: watch::Receiver<Bytes>) {
    while received.changed().await.is_ok() {
        let dump = received.borrow_and_update().clone();
        let restore = move || match registry::libraries().dump() == dump {
            true => Ok(()),
            false => restore_libraries(&dump, Policy::Flush).map_err(|error| error.0.into_owned()),
        };
        let restored =
            tokio::task::spawn_blocking(restore).await.map_err(|error| error.to_string()).flatten();
        if let Err(why) = restored {
            tracing::error!(why, "the primary's functions could not be kept");
            received.mark_changed();
            tokio::time::sleep(PAUSE).await;
        }
    }
}
