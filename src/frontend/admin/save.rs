//! SAVE and BGSAVE: backups. The replication thread makes them.

use super::replication::replication_request;
use super::row;
use crate::request::{Answer, Ctx, FrontCommand};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{ADMIN, DANGEROUS, NO_MULTI, NOSCRIPT};
use haypile_engine::scheduler::messages::ReplicationRequest;

const BY_FILES: &str = "O(files)";

pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "save", 1, ADMIN | NOSCRIPT | NO_MULTI | DANGEROUS, |ctx, _| {
        Ok(replication_request(ctx, ReplicationRequest::Save { wait: true }))
    })
    .docs("1.0.0", BY_FILES, "Makes a backup, and answers when it is there. Other clients go on"),
    row(Server, "bgsave", -1, ADMIN | NOSCRIPT | DANGEROUS, bgsave).docs(
        "1.0.0",
        BY_FILES,
        "Begins to make a backup",
    ),
];

/// Redis's SCHEDULE waits for a rewrite of its log, which does not exist here.
fn bgsave(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() > 2 || args.len() == 2 && !args.is(1, "schedule") {
        return Err(ClientError::SYNTAX);
    }
    Ok(replication_request(ctx, ReplicationRequest::Save { wait: false }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_engine::scheduler::messages::CoreRequest;

    #[test]
    fn only_save_waits() {
        let mut bench = Bench::new();
        for (call, waits) in [("SAVE", true), ("BGSAVE", false), ("BGSAVE schedule", false)] {
            let is_requested = matches!(
                bench.answer(call),
                Ok(Answer::AskOne(_, CoreRequest::Replication(ReplicationRequest::Save { wait }), _)) if wait == waits
            );
            assert!(is_requested, "{call}");
        }
        assert_eq!(bench.run("BGSAVE db0"), "-ERR syntax error");
    }
}
