//! Replicates from a Redis primary. It keeps a connection to the Redis, and a client connection to this
//! server through which the Redis's commands are run.
//!
//! The protocol is in `haypile_replication::from_redis`.

mod answers;
mod link;
mod own_data;
mod resume_file;
mod sink;
mod skipping;
mod spool;
#[cfg(test)]
mod tests;

pub use link::replicate;
pub use own_data::has_own_data;
pub use resume_file::SavedResume;

use self::own_data::RedisTerms;
use crate::common::connections::connect_here;
use crate::common::cores::Cores;
use dial::refusal::Refusal;
use haypile_base::clock::steady_ms;
use haypile_base::config::Config;
use haypile_base::limits;
use haypile_base::util::locked;
use haypile_frontend::request::session::Session;
use haypile_io::peer::PeerNode;
use haypile_replication::from_redis::stream::Login;
use haypile_replication::from_redis::{Phase, Resume, SharedStatus, Target};
use haypile_replication::protocol::status::{self, Link};
use std::cell::RefCell;
use std::future::ready;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

/// Why a node refuses to replicate from a Redis without `force`.
pub const OWN_DATA: &str =
    "a Redis would replace the data here, which did not come from one: REPLICAOF host port force drops it";

/// How long REPLICAOF waits to learn whether the primary is a Redis.
const PROBE_WAIT: Duration = Duration::from_secs(2);

/// Whether there is a Redis at this address. False if there is no timely reply.
pub async fn is_at(config: &Config, host: &str, port: u16) -> bool {
    let ask = async {
        // A haypile node only complains about the missing arguments.
        PeerNode::connect(config, host, port).await?.ask(&["HAYPILE-FOLLOW"]).await
    };
    matches!(timeout(PROBE_WAIT, ask).await, Ok(Ok(Err(why))) if is_unknown(&why))
}

/// Whether this is a Redis's answer to a command of haypile's own.
pub fn is_unknown(why: &str) -> bool {
    Refusal::of(why) == Refusal::UnknownCommand
}

/// A Redis primary that this node replicates from.
pub struct RedisPrimary {
    cores: Rc<Cores>,
    facts: Rc<RefCell<status::PrimaryLinkStatus>>,
    host: String,
    port: u16,
    /// `repl-timeout`, shared with the current connection.
    silence_max_s: Arc<AtomicU32>,
    status: SharedStatus,
}

impl RedisPrimary {
    pub fn new(
        cores: Rc<Cores>,
        facts: Rc<RefCell<status::PrimaryLinkStatus>>,
        host: String,
        port: u16,
    ) -> RedisPrimary {
        let silence_max_s = Arc::new(cores.config().repl_timeout_s.into());
        RedisPrimary { cores, facts, host, port, silence_max_s, status: SharedStatus::default() }
    }

    /// Reads the configuration each time, since a password may have been set after the last attempt.
    fn target(&self) -> Target {
        let config = self.cores.config();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let login = Login {
            user: Some(config.masteruser.clone()).filter(|user| !user.is_empty()),
            password: config.masterauth.is_set().then(|| text(config.masterauth.as_bytes())),
            announced_ip: config.replica_announce_ip.clone(),
            listening_port: config.replica_port(),
            value_max_bytes: self.cores.node.value_max_bytes,
            silence_max_s: self.silence_max_s.clone(),
        };
        Target { host: self.host.clone(), port: self.port, encrypted: config.tls_replication, login }
    }

    /// Replicates until `stopped`. If the process is stopping, it saves where to resume.
    pub async fn run(self, mut stopped: oneshot::Receiver<()>) {
        let mut resume = self.resume_file().await;
        if resume.is_none() && own_data::has_own_data(&self.cores, ready(true)).await {
            self.note_refusal();
            // The refusal lasts until the next REPLICAOF: with `force`, with another primary, or with NO ONE.
            let _ = stopped.await;
            return;
        }
        let mut terms = RedisTerms::begin(&self.cores).await;
        let mut tick = tokio::time::interval(limits::REPLICA_TICK);
        loop {
            let ended = match self.own_connection() {
                Ok(sink) => {
                    let (end, mut to_end, target) = (Notify::new(), false, self.target());
                    let replicating = replicate(
                        &target,
                        || self.cores.config().replica_skip_unsupported,
                        sink,
                        &self.cores.node.data_dir,
                        &self.status,
                        &mut resume,
                        end.notified(),
                    );
                    tokio::pin!(replicating);
                    loop {
                        tokio::select! {
                            ended = &mut replicating => break ended,
                            _ = tick.tick() => {
                                self.silence_max_s.store(self.cores.config().repl_timeout_s, Ordering::Relaxed);
                                terms.note_progress().await;
                                self.note();
                            }
                            // Nothing is ever sent: the sender is dropped.
                            _ = &mut stopped, if !to_end => {
                                if !self.stops() {
                                    return terms.end().await;
                                }
                                to_end = true;
                                end.notify_one();
                            }
                        }
                    }
                }
                Err(error) => Some(error),
            };
            if self.stops() {
                return self.save_position(resume);
            }
            // The connection was closed for another reason, such as CLIENT KILL: it is not known which
            // commands were applied.
            resume = None;
            if let Some(error) = ended {
                tracing::warn!(%error, "the connection through which the primary writes has ended");
            }
            tokio::select! {
                _ = &mut stopped => return terms.end().await,
                () = tokio::time::sleep(limits::REPLICA_TICK) => {}
            }
        }
    }

    fn note_refusal(&self) {
        let why = format!("{OWN_DATA}, REPLICAOF NO ONE keeps it");
        tracing::error!(host = self.host, port = self.port, why, "not replicating from the Redis");
        let mut facts = self.facts.borrow_mut();
        (facts.is_redis, facts.last_error) = (true, Some(why));
    }

    fn stops(&self) -> bool {
        self.cores.shared.stopping.load(Ordering::Acquire)
    }

    /// The saved position, if this node's data has not changed since it was saved.
    async fn resume_file(&self) -> Option<Resume> {
        let resume_file = match SavedResume::read(&self.cores.node.redis_stream) {
            Ok(resume_file) => resume_file?,
            Err(error) => {
                tracing::warn!(%error, "the saved position in the stream of a Redis cannot be read: everything is copied anew");
                return None;
            }
        };
        let ends = Vec::from_iter(self.cores.log_ends().await.into_iter().map(|(shard, end)| (shard, end.0)));
        let same = ends.iter().map(|(_, lsn)| *lsn).eq(resume_file.ends.iter().copied());
        let ours = resume_file.host == self.host && resume_file.port == self.port;
        if !(same && ours) {
            tracing::info!(
                ?resume_file,
                ?ends,
                "the saved position in the stream of a Redis is not valid any more"
            );
        }
        (same && ours).then_some(resume_file.resume)
    }

    fn save_position(&self, resume: Option<Resume>) {
        let Some(resume) = resume else { return };
        let status = locked(&self.status).clone();
        if status.stream_errors > 0 {
            tracing::info!("writes of the Redis were refused here: everything will be copied anew");
            return;
        }
        if status.has_skipped_keys {
            tracing::info!("the expiry times of skipped keys are not saved: everything will be copied anew");
            return;
        }
        if status.has_scripts {
            tracing::info!(
                "the Redis may need scripts that it has sent before: everything will be copied anew"
            );
            return;
        }
        let RedisPrimary { host, port, .. } = self;
        let ends = self.cores.shards().map(|shard| self.cores.published.upto(shard).0).collect();
        let resume_file = SavedResume { host: host.clone(), port: *port, resume, ends };
        match resume_file.write(&self.cores.node.redis_stream) {
            Ok(()) => tracing::info!(?resume_file, "saved the position in the stream of the Redis"),
            Err(error) => {
                tracing::warn!(%error, "the position in the stream of the Redis could not be saved: everything will be copied anew")
            }
        }
    }

    /// A client connection to the first core that is allowed to write.
    fn own_connection(&self) -> io::Result<UnixStream> {
        let addr = format!("{}:{}", self.host, self.port);
        connect_here(&self.cores, |id, now_ms| Session::of_primary(id, addr, now_ms))
    }

    fn note(&self) {
        let status = locked(&self.status).clone();
        let mut facts = self.facts.borrow_mut();
        facts.is_redis = true;
        facts.link = match status.phase {
            Phase::Connecting => Link::Connecting,
            Phase::Greeting => Link::Handshake,
            Phase::Copying => Link::Sync,
            Phase::Streaming if status.is_stopped => Link::Handshake,
            Phase::Streaming => Link::Connected,
            Phase::Pausing => Link::Connect,
        };
        facts.complete = match facts.link {
            Link::Connected => true,
            Link::Sync => false,
            _ => facts.complete,
        };
        facts.offset = status.offset;
        facts.redis_stream_errors = status.stream_errors;
        facts.redis_skipped = status.skipped;
        facts.last_heard_ms = status
            .heard
            .map_or(0, |heard: Instant| steady_ms().saturating_sub(heard.elapsed().as_millis() as u64));
        match facts.link {
            Link::Connected => facts.down_since_ms = 0,
            _ if facts.down_since_ms == 0 => facts.down_since_ms = steady_ms(),
            _ => {}
        }
        facts.last_error = Some(status.last_error).filter(|error| !error.is_empty());
    }
}
