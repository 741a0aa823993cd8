//! Wrappers for items that earlier releases of the library had, and that this crate no longer needs.

use crate::redis::from_redis::replicate;
use haypile_replication::from_redis::{Resume, SharedStatus, Target};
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
