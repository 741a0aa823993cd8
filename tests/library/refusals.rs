//! The fault looked for: an error reply whose text has changed, so that other nodes and the tools no longer know its kind.

use dial::refusal::Refusal;
use haypile_base::error::ClientError;
use haypile_engine::routing::access::AWAITS_FENCE;
use haypile_replication::protocol::wire::INCOMPLETE;

#[test]
fn the_errors_of_this_release_have_their_kinds() {
    for (error, refusal) in [
        (AWAITS_FENCE, Refusal::AwaitsFence),
        (ClientError::BAD_PAYLOAD, Refusal::BadValue),
        (ClientError::DISK_FULL, Refusal::DiskFull),
        (ClientError::INCOMPLETE, Refusal::Loading),
        (ClientError::KEY_TOO_LONG, Refusal::BadValue),
        (ClientError::NAME_TOO_LONG, Refusal::BadValue),
        (ClientError::OOM, Refusal::Oom),
        (ClientError::STRING_TOO_LONG, Refusal::BadValue),
        (ClientError::SYNTAX, Refusal::Syntax),
        (ClientError::WRONG_TYPE, Refusal::WrongType),
        (ClientError::fixed(INCOMPLETE), Refusal::Loading),
        (ClientError::wrong_arity("get"), Refusal::Arity),
    ] {
        assert_eq!(Refusal::of(&error.0), refusal, "{error:?}");
    }
}
