//! Records which keys change, and which client changed them, for CLIENT TRACKING. Nothing is recorded while no client
//! tracks keys.

use super::call::ClientId;
use bytes::Bytes;
use std::cell::Cell;

thread_local! {
    /// The client whose command is writing now. Each core is a thread, so this is per core.
    static WRITER: Cell<Option<ClientId>> = const { Cell::new(None) };
}

/// A guard that attributes all changes to one client until it is dropped.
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

/// The changes since the last call of `Watches::take_changed`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyChanges {
    /// The changed keys in order, each with its writer. None: no client made the change, or the client is unknown.
    pub keys: Vec<(Bytes, Option<ClientId>)>,
    /// Entire tables or slots were emptied or replaced.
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
