//! Why a request to an archive's location has failed, and whether it is worth retrying.

use hyper::StatusCode;
use std::error::Error;
use std::iter::successors;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// There is no such object, or no such upload.
    Missing,
    /// The object was to be created, and is there already.
    Exists,
    /// The store does not know such a request, or one of its headers.
    Unsupported,
    /// A retry would fail in the same way.
    Refused,
    /// No connection was made, or there are no credentials.
    Unreachable,
    /// Nothing was sent or received for too long.
    Silent,
    /// The store is busy or has a fault, or the connection was cut.
    Transient,
}

/// Its text has no times and no request ids: the same failure reads the same, and so is logged once.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    pub kind: Kind,
    text: String,
}

/// S3 errors that are transient, although their status says that the request is wrong.
const TRANSIENT: [&str; 7] = [
    "BadDigest",
    "ConditionalRequestConflict",
    "IncompleteBody",
    "OperationAborted",
    "RequestTimeout",
    "SlowDown",
    "XAmzContentSHA256Mismatch",
];
/// S3 errors that are permanent, even if they come with the status 200.
const LASTING: [&str; 5] =
    ["AccessDenied", "EntityTooSmall", "InvalidPart", "InvalidPartOrder", "NoSuchBucket"];
/// How much of the store's error message is shown.
const MESSAGE_CHARS: usize = 200;

impl Failure {
    pub fn new(kind: Kind, text: impl Into<String>) -> Failure {
        Failure { kind, text: text.into() }
    }

    /// The store has answered with an error. `code` and `message` are empty if its body has none.
    pub fn answered(status: StatusCode, code: &str, message: &str) -> Failure {
        let kind = match (status.as_u16(), code) {
            _ if TRANSIENT.contains(&code) => Kind::Transient,
            _ if LASTING.contains(&code) => Kind::Refused,
            (404, _) | (_, "NoSuchKey" | "NoSuchUpload") => Kind::Missing,
            (304 | 412, _) => Kind::Exists,
            (405 | 501, _) | (400, "NotImplemented" | "InvalidArgument") => Kind::Unsupported,
            (200..300 | 408 | 429 | 500.., _) => Kind::Transient,
            _ => Kind::Refused,
        };
        let hint = match (status.as_u16(), code) {
            (_, "RequestTimeTooSkewed") => " (check this machine's clock)",
            (301, _) | (_, "AuthorizationHeaderMalformed") => " (check AWS_REGION)",
            (401 | 403, _) => " (check the credentials, such as AWS_ACCESS_KEY_ID, and what they may do)",
            _ => "",
        };
        let said = match code {
            "" => status.canonical_reason().unwrap_or_default().to_owned(),
            _ => format!("{code}: {message}"),
        };
        let said: String = said.chars().filter(|char| !char.is_control()).take(MESSAGE_CHARS).collect();
        Failure::new(kind, format!("the store answers {} {said}{hint}", status.as_u16()))
    }

    /// What has caused this error. `otherwise`: its kind, if nothing tells it.
    pub fn of(error: &object_store::Error, otherwise: Kind) -> Failure {
        if let Some(failure) = causes(error).find_map(|cause| cause.downcast_ref::<Failure>()) {
            return failure.clone();
        }
        let kind = match error {
            object_store::Error::NotFound { .. } => Kind::Missing,
            object_store::Error::AlreadyExists { .. } => Kind::Exists,
            object_store::Error::NotImplemented { .. } => Kind::Unsupported,
            _ => otherwise,
        };
        Failure::new(kind, error.to_string())
    }
}

fn causes<'e>(error: &'e (dyn Error + 'static)) -> impl Iterator<Item = &'e (dyn Error + 'static)> {
    successors(Some(error), |&error| error.source())
}

/// The text of the error that has caused all the others.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}
