//! The names of the keys that change, each with the client that has changed it. For clients that keep values (CLIENT
//! TRACKING): while there are none, nothing is noted.

use super::call::ClientId;
use bytes::Bytes;
use std::cell::Cell;

thread_local! {
    /// Whose command writes now. Each core is a thread.
    static WRITER: Cell<Option<ClientId>> = const { Cell::new(None) };
}

/// Until this is dropped, all changes are those of one client.
pub struct CurrentWriter(Option<ClientId>);

impl CurrentWriter {
    pub fn is(client: ClientId) -> CurrentWriter {
        CurrentWriter(WRITER.replace(Some(client)))
    }

    pub fn none() -> CurrentWriter {
        CurrentWriter(WRITER.take())
    }
}

impl Drop for CurrentWriter {
    fn drop(&mut self) {
        WRITER.set(self.0);
    }
}

/// What has changed since somebody last asked.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyChanges {
    /// In order. None: no client has changed it, or nobody knows which.
    pub keys: Vec<(Bytes, Option<ClientId>)>,
    /// Tables or slots have lost their keys, or got others.
    pub wholly: bool,
}

impl KeyChanges {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.wholly
    }

    pub fn note(&mut self, name: &[u8]) {
        self.keys.push((Bytes::copy_from_slice(name), WRITER.get()));
    }
}
