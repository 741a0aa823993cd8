//! Runs file operations on another thread, so that this one keeps answering.

use std::io;

pub async fn blocking<T: Send + 'static>(
    run: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let done = tokio::task::spawn_blocking(run).await;
    done.map_err(|error| error.to_string())?
}

/// Like `blocking`, for work that fails with an I/O error.
pub async fn blocking_io(run: impl FnOnce() -> io::Result<()> + Send + 'static) -> Result<(), String> {
    blocking(|| run().map_err(|error| error.to_string())).await
}

/// Drops a value whose destructor may block, such as a store.
pub async fn close(value: impl Send + 'static) -> Result<(), String> {
    tokio::task::spawn_blocking(|| drop(value)).await.map_err(|error| error.to_string())
}
