//! How far a move of slots has got.

use haypile_base::clock::steady_ms;
use haypile_base::slot::TableId;
use haypile_base::slot::set::{self, SlotSet};
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

/// The current or last move.
#[derive(Default)]
pub struct Progress {
    last: RefCell<Option<Facts>>,
    cancelled: Cell<bool>,
}

struct Facts {
    /// None: all tables.
    table: Option<TableId>,
    slots: SlotSet,
    /// A node, or a shard of this node.
    target: String,
    stage: &'static str,
    begun_ms: u64,
    ended_ms: Option<u64>,
    behind_bytes: u64,
    /// The longest pause.
    paused: Duration,
    /// What it waits for that may not come, or why it has failed.
    error: Option<String>,
}

impl Progress {
    pub fn begin(&self, table: Option<TableId>, slots: SlotSet, target: String) {
        self.cancelled.set(false);
        *self.last.borrow_mut() = Some(Facts {
            table,
            slots,
            target,
            stage: "connect",
            begun_ms: steady_ms(),
            ended_ms: None,
            behind_bytes: 0,
            paused: Duration::ZERO,
            error: None,
        });
    }

    pub fn end(&self, error: Option<&String>) {
        self.note(|facts| {
            facts.ended_ms = Some(steady_ms());
            facts.error = error.cloned();
        });
    }

    pub fn note_stage(&self, stage: &'static str) {
        self.note(|facts| facts.stage = stage);
    }

    pub fn note_pause(&self, began: Instant) {
        self.note(|facts| facts.paused = facts.paused.max(began.elapsed()));
    }

    /// Whether the move is to be cancelled. Resets the request.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.take()
    }

    /// Requests that the current move be cancelled. False if there is none.
    pub fn cancel(&self) -> bool {
        self.cancelled.set(self.is_running());
        self.cancelled.get()
    }

    /// Whether a move has begun and not ended. One that waits for copies at another node holds no `Change` meanwhile.
    pub fn is_running(&self) -> bool {
        self.last.borrow().as_ref().is_some_and(|last| last.ended_ms.is_none())
    }

    /// As lines of `name:value`.
    pub fn shown(&self) -> String {
        let last = self.last.borrow();
        let Some(last) = &*last else { return "migration_status:none\r\n".into() };
        let status = match (&last.error, last.ended_ms) {
            (_, None) => "running",
            (Some(_), _) => "failed",
            (None, _) => "done",
        };
        let seconds = last.ended_ms.unwrap_or_else(steady_ms).saturating_sub(last.begun_ms) as f64 / 1000.0;
        let mut text = format!(
            "migration_status:{status}\r\nmigration_stage:{}\r\nmigration_table:{}\r\nmigration_slots:{}\r\n\
             migration_target:{}\r\nmigration_seconds:{seconds:.3}\r\nmigration_lag_bytes:{}\r\n\
             migration_pause_ms:{:.3}\r\n",
            last.stage,
            last.table.map_or("all".into(), |table| table.0.to_string()),
            set::shown(&last.slots),
            last.target,
            last.behind_bytes,
            last.paused.as_secs_f64() * 1000.0,
        );
        if let Some(error) = &last.error {
            text.push_str(&format!("migration_error:{error}\r\n"));
        }
        text
    }

    /// The other side lacks so many bytes of records.
    pub fn note_behind(&self, bytes: u64) {
        self.note(|facts| facts.behind_bytes = bytes);
    }

    /// Notes what the move is waiting for and may never get.
    pub fn note_hindrance(&self, hindrance: Option<&String>) {
        self.note(|facts| facts.error = hindrance.cloned());
    }

    fn note(&self, change: impl FnOnce(&mut Facts)) {
        self.last.borrow_mut().as_mut().map(change);
    }
}
