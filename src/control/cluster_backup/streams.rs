//! Runs each read for a backup or a standby in a thread of its own, which stays a little ahead of the requests for its items.

use super::blocks;
use super::messages::Response;
use crate::common::cores::Cores;
use haypile_base::limits::cluster_backup::{CHUNK_BYTES, IDLE_MAX, STREAMS_MAX};
use haypile_base::limits::{self, COPY_NICE};
use haypile_io::runtime::executor::release_thread;
use haypile_io::runtime::priority::give_way;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

/// A request gets no items after so long, which shows that the node is alive.
const ITEMS_WAIT: Duration = Duration::from_secs(1);
const CLOSED: &str = "the read has been closed";

/// None is the end.
type Chunk = Result<Option<Vec<u8>>, String>;

#[derive(Clone, Copy, Default, PartialEq)]
enum Purpose {
    #[default]
    Backups,
    /// The items are compressed, and the thread gives way to no other, since writes are lost while it waits.
    Standbys,
}

/// Where a read puts its items.
pub struct Output {
    pub items: Vec<u8>,
    /// 0: no limit.
    pub bytes_per_second: u64,
    purpose: Purpose,
    chunks: mpsc::Sender<Chunk>,
    sent: Instant,
}

impl Output {
    /// Called between items.
    pub fn send_if_full(&mut self) -> Result<(), String> {
        if self.items.len() >= CHUNK_BYTES || self.chunks.is_closed() { self.send() } else { Ok(()) }
    }

    fn send(&mut self) -> Result<(), String> {
        let due_us = (self.items.len() as u64 * 1_000_000).checked_div(self.bytes_per_second).unwrap_or(0);
        while !self.chunks.is_closed()
            && let Some(early) = Duration::from_micros(due_us)
                .checked_sub(self.sent.elapsed())
                .filter(|early| !early.is_zero())
        {
            thread::sleep(early.min(ITEMS_WAIT));
        }
        self.sent = Instant::now();
        let items = std::mem::take(&mut self.items);
        let chunk = if self.purpose == Purpose::Standbys { blocks::pack((0, 0), &items) } else { items };
        self.chunks.blocking_send(Ok(Some(chunk))).map_err(|_| CLOSED.into())
    }
}

struct Stream {
    chunks: mpsc::Receiver<Chunk>,
    used: Instant,
}

#[derive(Default)]
pub struct Streams(Rc<RefCell<BTreeMap<u64, Stream>>>, Purpose);

impl Streams {
    pub fn for_standbys() -> Streams {
        Streams(Rc::default(), Purpose::Standbys)
    }

    pub fn begin(
        &self,
        cores: &Cores,
        read: impl FnOnce(&mut Output) -> Result<(), String> + Send + 'static,
    ) -> Result<u64, String> {
        let ((sender, chunks), purpose) = (mpsc::channel(2), self.1);
        let streams_max =
            if purpose == Purpose::Backups { STREAMS_MAX } else { limits::standby::STREAMS_MAX };
        let run = move || {
            if purpose == Purpose::Backups {
                give_way(COPY_NICE);
            }
            if let Err(error) = release_thread() {
                tracing::warn!(%error, "a backup is read only on the CPUs that no core has");
            }
            let mut out = Output {
                items: Vec::new(),
                bytes_per_second: 0,
                purpose,
                chunks: sender,
                sent: Instant::now(),
            };
            let end = read(&mut out).and_then(|()| out.send()).map(|()| None);
            // The stream may have been closed.
            let _ = out.chunks.blocking_send(end);
        };
        thread::Builder::new()
            .name("copy-out".into())
            .spawn(run)
            .map_err(|error| format!("starting a thread: {error}"))?;
        let (id, mut all) = (cores.next_ticket(), self.0.borrow_mut());
        if let Some((&idle, _)) =
            all.iter().min_by_key(|(_, of)| of.used).filter(|_| all.len() >= streams_max)
        {
            all.remove(&idle);
        }
        // A stream whose reader is gone would keep its snapshot for ever.
        if Rc::strong_count(&self.0) == 1 {
            let all = self.0.clone();
            spawn_local(async move {
                loop {
                    sleep(IDLE_MAX / 10).await;
                    all.borrow_mut().retain(|_, of| of.used.elapsed() < IDLE_MAX);
                }
            });
        }
        all.insert(id, Stream { chunks, used: Instant::now() });
        Ok(id)
    }

    pub async fn next(&self, id: u64) -> Result<(Response, Vec<u8>), String> {
        let mut chunks = self.0.borrow_mut().remove(&id).ok_or(CLOSED)?.chunks;
        let chunk = timeout(ITEMS_WAIT, chunks.recv()).await.unwrap_or(Some(Ok(Some(Vec::new()))));
        let Some(items) = chunk.ok_or(CLOSED)?? else { return Ok((Response::Done, Vec::new())) };
        self.0.borrow_mut().insert(id, Stream { chunks, used: Instant::now() });
        Ok((Response::Stream(id), items))
    }

    /// Like `next`, for chunks of about so many bytes together. The last ones come with `Done`.
    pub async fn next_batch(&self, id: u64, bytes: usize) -> Result<(Response, Vec<u8>), String> {
        let (began, mut batch) = (Instant::now(), Vec::new());
        loop {
            let (response, chunk) = self.next(id).await?;
            batch.extend_from_slice(&chunk);
            if matches!(response, Response::Done) || batch.len() >= bytes || began.elapsed() >= ITEMS_WAIT {
                return Ok((response, batch));
            }
        }
    }

    pub fn close(&self, id: u64) {
        self.0.borrow_mut().remove(&id);
    }
}
