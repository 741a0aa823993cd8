//! The errors that end the connection to a Redis primary.

use super::rdb;

/// Why the connection to a primary ends.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("the primary wants another user or password: {0}")]
    Login(String),
    /// The primary is loading, has lost its own primary, or cannot replicate.
    #[error("the primary answered {asked} with: {answer}")]
    Answer { asked: &'static str, answer: String },
    #[error("its full copy: {0}")]
    Rdb(#[from] rdb::Error),
    #[error("its full copy has the wrong length")]
    RdbEnd,
    #[error("its stream: {0}")]
    Stream(String),
    #[error("nothing came for longer than repl-timeout")]
    Silent,
    #[error("the primary has closed the connection")]
    Closed,
    #[error(
        "the primary has closed the connection during the copy: its log says why, and its \
         client-output-buffer-limit for replicas may be too low"
    )]
    CopyCut,
    #[error("the connection to the primary: {0}")]
    Io(#[from] std::io::Error),
}
