//! What all threads that run programs share: the scripts and function libraries of this process, the scripts
//! that are running, and the pub/sub audience.
//!
//! Each thread caches what it has run, and consults the registry only on a miss.

use crate::pubsub::audience::Audience;
use crate::script::{Libraries, Script, Scripts, Sha};
use bytes::Bytes;
use foldhash::fast::RandomState;
use haypile_base::error::ClientError;
use haypile_base::keyevent::Publication;
use haypile_base::limits;
use haypile_base::slot::TableId;
use haypile_base::util::atomic_file;
use haypile_base::util::files::if_there;
use haypile_base::util::locked;
use rustc_hash::FxHashMap;
use std::cell::RefCell;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};

#[derive(Default)]
struct Registry {
    scripts: Mutex<Option<Scripts>>,
    libraries: Mutex<Arc<Libraries>>,
    /// Counts SCRIPT FLUSH and changes of libraries. A thread's cache is valid for one generation.
    generation: AtomicU64,
    running: Mutex<Vec<Arc<Running>>>,
    /// The process is ending: no script runs for longer than a turn any more.
    is_ending: AtomicBool,
    file: OnceLock<PathBuf>,
    audience: OnceLock<Arc<Audience>>,
}

static REGISTRY: LazyLock<Registry> = LazyLock::new(Registry::default);

/// A thread's cache of scripts and libraries.
#[derive(Default)]
struct ThreadCache {
    generation: u64,
    scripts: FxHashMap<Sha, Arc<Script>>,
    /// The same scripts as `scripts`, as far as EVAL has sent them.
    by_text: HashMap<Bytes, Arc<Script>, RandomState>,
    libraries: Arc<Libraries>,
}

thread_local! {
    static THREAD_CACHE: RefCell<ThreadCache> = RefCell::default();
}

/// A script or function that runs for longer than a turn.
pub struct Running {
    /// As its client has called it.
    pub name: String,
    pub command: Vec<Bytes>,
    /// The keys that it uses. Empty: it may use any.
    pub keys: Vec<(TableId, Bytes)>,
    pub is_function: bool,
    pub since: Instant,
    pub kill: Arc<AtomicBool>,
    /// The log has a line that it is busy.
    pub is_logged: AtomicBool,
}

impl Running {
    /// The error for clients that do not wait for it any longer.
    pub fn busy(&self) -> &'static str {
        match self.is_function {
            true => {
                "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
            }
            false => "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
        }
    }
}

/// When the oldest script in `Registry::running` began, in nanoseconds since `ORIGIN`. Cores ask for it all the time, so it needs
/// no lock.
static OLDEST: AtomicU64 = AtomicU64::new(NONE_RUNS);
const NONE_RUNS: u64 = u64::MAX;
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Registers the node's pub/sub audience.
pub fn know_audience(audience: Arc<Audience>) {
    REGISTRY.audience.get_or_init(|| audience);
}

/// How many subscriptions a message would meet now.
pub fn receivers(message: &Publication) -> usize {
    REGISTRY
        .audience
        .get()
        .map_or(0, |audience| audience.receivers(message) + audience.other_nodes().receivers(message))
}

fn with_thread_cache<T>(work: impl FnOnce(&mut ThreadCache) -> T) -> T {
    THREAD_CACHE.with_borrow_mut(|kept| {
        let generation = REGISTRY.generation.load(Ordering::Acquire);
        if kept.generation != generation {
            let libraries = locked(&REGISTRY.libraries).clone();
            *kept = ThreadCache { generation, libraries, ..ThreadCache::default() };
        }
        work(kept)
    })
}

pub fn script(sha: &Sha) -> Option<Arc<Script>> {
    with_thread_cache(|kept| {
        if let Some(script) = kept.scripts.get(sha) {
            return Some(script.clone());
        }
        let script = locked(&REGISTRY.scripts).as_ref()?.get(sha)?.clone();
        if kept.scripts.len() >= limits::SCRIPTS_KEPT_MAX {
            kept.scripts.clear();
        }
        kept.scripts.insert(*sha, script.clone());
        Some(script)
    })
}

/// The script with this text, which is known from now on.
///
/// # Errors
/// Those of `Script::new`.
pub fn script_of(text: &[u8]) -> Result<Arc<Script>, ClientError> {
    if let Some(script) = with_thread_cache(|kept| kept.by_text.get(text).cloned()) {
        return Ok(script);
    }
    let script = Arc::new(Script::new(Bytes::copy_from_slice(text))?);
    add_script(script.clone());
    with_thread_cache(|kept| {
        if kept.by_text.len() >= limits::SCRIPTS_KEPT_MAX {
            kept.by_text.clear();
        }
        kept.by_text.insert(script.text.clone(), script.clone());
    });
    Ok(script)
}

pub fn add_script(script: Arc<Script>) {
    locked(&REGISTRY.scripts).get_or_insert_with(|| Scripts::new(limits::SCRIPTS_MAX_BYTES)).insert(script);
}

pub fn forget_scripts() {
    *locked(&REGISTRY.scripts) = None;
    REGISTRY.generation.fetch_add(1, Ordering::AcqRel);
}

/// Number and memory of the scripts.
pub fn count_scripts() -> (usize, usize) {
    locked(&REGISTRY.scripts).as_ref().map_or((0, 0), |scripts| (scripts.len(), scripts.bytes()))
}

pub fn libraries() -> Arc<Libraries> {
    with_thread_cache(|kept| kept.libraries.clone())
}

/// Changes the libraries for all threads, and in their file.
///
/// # Errors
/// The change has failed, or the file cannot be written. Then nothing has changed.
pub fn change_libraries<T>(
    change: impl FnOnce(&mut Libraries) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let mut libraries = locked(&REGISTRY.libraries);
    let mut changed = Libraries::clone(&libraries);
    let result = change(&mut changed)?;
    if let Some(file) = REGISTRY.file.get() {
        let written = atomic_file::replace(file, &changed.dump());
        written.map_err(|error| ClientError::new(format!("ERR writing {}: {error}", file.display())))?;
    }
    *libraries = Arc::new(changed);
    REGISTRY.generation.fetch_add(1, Ordering::AcqRel);
    Ok(result)
}

/// Keeps the libraries in this file from now on. `read`: makes them of its content, if there is any.
///
/// # Errors
/// The file cannot be read, or is damaged.
pub fn keep_libraries_in(
    file: PathBuf,
    read: impl FnOnce(&mut Libraries, &[u8]) -> Result<(), ClientError>,
) -> Result<(), String> {
    let failed = |why: String| format!("reading the functions in {}: {why}", file.display());
    if let Some(content) = if_there(std::fs::read(&file)).map_err(|error| failed(error.to_string()))? {
        change_libraries(|libraries| read(libraries, &content)).map_err(|error| failed(error.0.into()))?;
    }
    // Several nodes in one process, as in tests, share the file of the first.
    REGISTRY.file.get_or_init(|| file);
    Ok(())
}

/// Shows a script as running, until the guard is dropped.
pub fn running(script: Running) -> impl Drop {
    let script = Arc::new(script);
    change_running(|all| all.push(script.clone()));
    if REGISTRY.is_ending.load(Ordering::Relaxed) {
        script.kill.store(true, Ordering::Relaxed);
    }
    Shown(script)
}

/// Kills all scripts that run for longer than a turn, now and later: the process cannot end before they have.
pub fn end_scripts() {
    let all = locked(&REGISTRY.running);
    REGISTRY.is_ending.store(true, Ordering::Relaxed);
    all.iter().for_each(|script| script.kill.store(true, Ordering::Relaxed));
}

fn change_running(change: impl FnOnce(&mut Vec<Arc<Running>>)) {
    let mut all = locked(&REGISTRY.running);
    change(&mut all);
    let oldest = all.first().map(|script| script.since.saturating_duration_since(*ORIGIN).as_nanos() as u64);
    OLDEST.store(oldest.unwrap_or(NONE_RUNS), Ordering::Relaxed);
}

/// Whether any script or function runs for longer than a turn.
#[inline]
pub fn any_running() -> bool {
    OLDEST.load(Ordering::Relaxed) != NONE_RUNS
}

/// The scripts and functions that have run for so long. 0: none counts as busy.
pub fn all_busy(threshold_ms: u64) -> Vec<Arc<Running>> {
    let (threshold, oldest) = (Duration::from_millis(threshold_ms), OLDEST.load(Ordering::Relaxed));
    if threshold_ms == 0 || ORIGIN.elapsed().saturating_sub(Duration::from_nanos(oldest)) < threshold {
        return Vec::new();
    }
    let mut busy = locked(&REGISTRY.running).clone();
    busy.retain(|script| script.since.elapsed() >= threshold);
    for script in busy.iter().filter(|script| !script.is_logged.swap(true, Ordering::Relaxed)) {
        tracing::warn!(script = script.name, "a script runs beyond busy-reply-threshold: clients get BUSY");
    }
    busy
}

struct Shown(Arc<Running>);

impl Drop for Shown {
    fn drop(&mut self) {
        change_running(|all| all.retain(|other| !Arc::ptr_eq(other, &self.0)));
    }
}

/// Scripts, or functions, that run for longer than a turn.
pub fn all_running(functions: bool) -> Vec<Arc<Running>> {
    locked(&REGISTRY.running).iter().filter(|of| of.is_function == functions).cloned().collect()
}
