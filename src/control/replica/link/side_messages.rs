//! Side messages: what a primary sends besides records, which is its function libraries and messages for
//! subscribers. Records never wait for them.

use crate::common::blocking::blocking;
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

/// The delay between two attempts to store the primary's functions.
const PAUSE: Duration = Duration::from_secs(1);

pub(super) struct SideMessages {
    functions: watch::Sender<Bytes>,
    /// Each message waits until the records received before it are applied, given by stream, because a
    /// subscriber may read at once what the publisher wrote.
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

    /// Takes the messages that may be delivered now.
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

/// Replaces this node's functions with the primary's whenever they change, until the link ends.
async fn keep_functions(mut received: watch::Receiver<Bytes>) {
    while received.changed().await.is_ok() {
        let dump = received.borrow_and_update().clone();
        let restore = move || match registry::libraries().dump() == dump {
            true => Ok(()),
            false => restore_libraries(&dump, Policy::Flush).map_err(|error| error.0.into_owned()),
        };
        if let Err(why) = blocking(restore).await {
            tracing::error!(why, "the primary's functions could not be kept");
            received.mark_changed();
            tokio::time::sleep(PAUSE).await;
        }
    }
}
