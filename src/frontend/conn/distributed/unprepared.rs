//! Takes the unprepared elements of a large value (`Unprepared` in the crate `storage`) from a command's thread to their
//! shard. A command on this node's keys does that through a task of its core, also outside a cluster. A distributed
//! transaction does it through its session on the key's primary.

use super::latches::{self, Latches};
use super::{scope, shards};
use crate::conn::scope::{now_ms, sleep, until, with_core};
use crate::conn::tasks::{self, Tasks};
use crate::conn::transactions::messages::{Answer, Failure, GARBLED, Key, Refused, Response, Work};
use bytes::Bytes;
use crossbeam_channel::{Sender, bounded, unbounded};
use haypile_base::error::{ClientError, Stop};
use haypile_base::limits::large_values::{HINDERS_MAX_MS, REQUEST_MS, ROOM_WAIT_MS};
use haypile_base::util::locked;
use haypile_engine::scheduler::messages::ShardWork;
use haypile_engine::shard::encoded::size_bytes;
use haypile_engine::shard::latch::LatchTarget;
use haypile_engine::shard::snapshot::{ShardSnapshot, SnapshotSource};
use haypile_storage::store::effects::{Operation, Origin};
use haypile_storage::store::transaction_records::is_marker;
use haypile_storage::store::tx::{Change, Effect, KeyRef, ReadSource, Source, Unprepared, UnpreparedLog};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

const GIVEN_UP: ClientError = ClientError::fixed(
    "TRYAGAIN the command has taken too long for a change of the slots or a shutdown: nothing was changed",
);
const UNCONFIRMED: ClientError =
    ClientError::fixed("TRYAGAIN a large value could not be stored in time: nothing was changed");

/// Spawns a task on a core.
type Spawn = Box<dyn FnOnce(&mut Tasks) + Send>;

/// Runs for as long as the core does.
pub(crate) async fn serve() {
    // Unbounded, since each command's thread waits for its one request.
    let ((requests, received), waker) = (unbounded::<Spawn>(), tasks::waker().await);
    with_core(|core| {
        let (id, dir) = (core.distributed.new_id(), Arc::<Path>::from(&*core.node.config.data_dir));
        core.owner.context.open_unprepared = Some(Box::new(move |was_replica, adds| {
            let command =
                Arc::new(Mutex::new(Command { id, was_replica, adds, bytes: 0, hinders_since_ms: None }));
            Unprepared::new(OwnCore {
                requests: requests.clone(),
                waker: waker.clone(),
                dir: dir.clone(),
                command,
            })
        }));
    });
    poll_fn(|_| {
        received.try_iter().for_each(|spawn| with_core(|core| spawn(&mut core.tasks)));
        Poll::Pending
    })
    .await
}

/// A command that has latches on this node.
#[derive(Clone, Copy)]
struct Command {
    /// Stands for its client in the engine.
    id: u64,
    was_replica: bool,
    adds: bool,
    /// Of the elements that it has written.
    bytes: u64,
    /// Since when a new map or a shutdown waits for it, by the monotonic clock.
    hinders_since_ms: Option<u64>,
}

impl Command {
    fn admit(&mut self, effects: &[Effect]) -> Result<(), ClientError> {
        count(&mut self.bytes, effects, self.adds)?;
        let now_ms = now_ms();
        with_core(|core| {
            let context = &core.owner.context;
            let hinders = !core.assigning.is_quiet() || core.shared.stopping.load(Ordering::Acquire);
            self.hinders_since_ms = hinders.then(|| self.hinders_since_ms.unwrap_or(now_ms));
            match context.published.is_replica() {
                true if !self.was_replica => Err(ClientError::READONLY),
                _ if self.hinders_since_ms.is_some_and(|since_ms| now_ms > since_ms + HINDERS_MAX_MS) => {
                    Err(GIVEN_UP)
                }
                _ => Ok(()),
            }
        })
    }
}

struct OwnCore {
    requests: Sender<Spawn>,
    waker: Waker,
    dir: Arc<Path>,
    command: Arc<Mutex<Command>>,
}

impl OwnCore {
    /// Runs a task on the core, and waits for its result.
    fn run<T: Send + 'static, F: Future<Output = Result<T, Failure>> + 'static>(
        &self,
        task: impl FnOnce() -> F + Send + 'static,
    ) -> Result<T, Stop> {
        let (sender, result) = bounded(1);
        // The thread waits for the result, unless the core has stopped.
        let spawn = move |tasks: &mut Tasks| tasks.spawn(async move { drop(sender.send(task().await)) });
        self.requests.send(Box::new(spawn)).map_err(|_| GIVEN_UP)?;
        self.waker.wake_by_ref();
        match result.recv().map_err(|_| GIVEN_UP)? {
            Ok(done) => Ok(done),
            Err(Failure::Error { error }) => Err(error.into()),
            Err(Failure::Lost) => Err(ClientError::DISK_FAILED.into()),
            Err(_) => Err(UNCONFIRMED.into()),
        }
    }
}

impl UnpreparedLog for OwnCore {
    fn write(&self, effects: Vec<Effect>, awaits_copies: bool) -> Result<(), Stop> {
        let command = self.command.clone();
        self.run(move || async move {
            locked(&command).admit(&effects)?;
            let Command { id, adds, .. } = *locked(&command);
            write(id, effects, adds, awaits_copies).await
        })
    }

    fn read(&self, key: KeyRef<'_>, _: &mut dyn Source, read: &mut ReadSource<'_>) -> Result<(), Stop> {
        let (names, slot) =
            (LatchTarget::Keys(vec![(key.table, Bytes::copy_from_slice(key.name))]), key.slot);
        let id = locked(&self.command).id;
        let lend = move || shards::lend(id, scope::map().shard_of(slot), names);
        let ShardSnapshot { reader, places, .. } = &*self.run(lend)?;
        reader.with_snapshot(|view| read(&mut SnapshotSource { view, places }))
    }

    fn temporary_file(&self) -> io::Result<File> {
        temporary_file(&self.dir)
    }
}

/// All have one name for a moment, so that crashes leave at most one empty file.
pub(super) fn temporary_file(dir: &Path) -> io::Result<File> {
    static NAME: Mutex<&str> = Mutex::new("sort");
    let name = locked(&NAME);
    let file = File::options().read(true).write(true).create(true).truncate(true).open(dir.join(*name))?;
    fs::remove_file(dir.join(*name)).map(|()| file)
}

/// Adds a record to what its command has written. Fails early if a bound on the disk would refuse the commit.
fn count(written_bytes: &mut u64, effects: &[Effect], adds: bool) -> Result<(), ClientError> {
    let (is_first, table) = (*written_bytes == 0, effects[0].table);
    *written_bytes += effects.iter().map(|effect| size_bytes(effect) as u64).sum::<u64>();
    let is_refused = with_core(|core| {
        let disk = &core.owner.context.disk;
        let is_bounded =
            is_first && disk.is_full(table) || disk.is_too_large(*written_bytes, [table].into_iter());
        // Even a value that only gets another name would take the space that full replicas keep for deletions.
        adds && is_bounded || disk.has_full_replicas(table)
    });
    if is_refused { Err(ClientError::OOM) } else { Ok(()) }
}

async fn write(id: u64, effects: Vec<Effect>, adds: bool, awaits_copies: bool) -> Result<(), Failure> {
    let began_ms = now_ms();
    while with_core(|core| {
        core.owner.context.disk.awaits_room(effects[0].table, core.owner.context.clock.monotonic_ms())
    }) {
        if now_ms() > began_ms + ROOM_WAIT_MS {
            return Err(ClientError::OOM.into());
        }
        sleep(ROOM_WAIT_MS / 100).await;
    }
    let growth = shards::Growth::of(&effects, adds);
    let operations = effects.into_iter().map(Operation::Effect).collect();
    let work = ShardWork { origin: Origin::UNPREPARED, operations };
    let shards = shards::commit(id, work, &BTreeMap::new(), growth).await?;
    if !awaits_copies {
        return Ok(());
    }
    let steps = shards::await_copies(id, &shards, true);
    let copied = until(now_ms() + REQUEST_MS, shards::all_committed(&steps, shards.len())).await;
    steps.end();
    copied.unwrap_or(Err(Failure::Unavailable))
}

/// Takes `Request::Unprepared`. `written_bytes` counts what the session has written so.
pub(super) async fn write_in_session(
    latches: &Latches,
    (key, work): (Key, Work),
    awaits_copies: bool,
    written_bytes: &mut u64,
) -> Response {
    let at = shards::slots_of([&key])[0];
    let is_of_key = |effect: &Effect| {
        (effect.table, effect.slot) == at
            && match &effect.change {
                Change::Element { version, .. } => version.is_unprepared() && effect.name[..] == key.1,
                Change::Put(_) => is_marker(&effect.name),
                Change::Delete => false,
            }
    };
    if !latches.has(&key, true) || work.effects.is_empty() || !work.effects.iter().all(is_of_key) {
        return Err(GARBLED.into());
    }
    latches.check()?;
    with_core(|core| latches::admit(core, &[at], false, true))?;
    let adds = work.refused != Refused::Never;
    count(written_bytes, &work.effects, adds)?;
    // Nothing has been committed, so even after a loss the transaction may begin again.
    match write(latches.session.id, work.effects, adds, awaits_copies).await {
        Err(Failure::Lost) => Err(Failure::Unavailable),
        written => written.map(|()| Answer::Done),
    }
}
