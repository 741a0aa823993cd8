//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::redis::from_redis::replicate;
use crate::replica::dropped::{Dropped, Log, SavedTails};
use haypile_replication::from_redis::{Resume, SharedStatus, Target};
use haypile_replication::protocol::history::DroppedTails;
use std::io;
use std::path::Path;
use tokio::io::{AsyncRead, AsyncWrite};

/// `replicate`, without skipping what haypile does not support.
#[deprecated(note = "use `redis::from_redis::replicate`")]
pub async fn follow<S>(
    target: &Target,
    sink: S,
    spool_dir: &Path,
    status: &SharedStatus,
    resume: &mut Option<Resume>,
    stop: impl Future<Output = ()>,
) -> Option<io::Error>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    replicate(target, || false, sink, spool_dir, status, resume, stop).await
}

impl Dropped {
    #[deprecated(note = "use `save`")]
    pub fn keep(
        &self,
        primary: &str,
        tails: DroppedTails,
        logs: &[Log],
        now_ms: u64,
    ) -> Result<SavedTails, String> {
        self.save(primary, tails, logs, now_ms)
    }
}
