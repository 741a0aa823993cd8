//! Pika's commands about its logs and about replicating single databases. What has a meaning here is done;
//! the rest is refused with the reason.

use super::replication::replication_request;
use super::row;
use super::words::integer;
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_base::util::quoted;
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{ADMIN, DANGEROUS, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::ReplicationRequest;

const CHANGE: u32 = ADMIN | NOSCRIPT | STALE | DANGEROUS;

pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "purgelogsto", -2, CHANGE, purge_logs_to).docs(
        "0.2.0",
        PER_SEGMENT,
        "Removes old log that nothing needs",
    ),
    row(Server, "dbslaveof", -2, CHANGE, db_slave_of).docs(
        "0.2.0",
        "O(1)",
        "Copies a database from the primary again",
    ),
    row(Server, "clearreplicationid", 1, CHANGE, |ctx, _| {
        Ok(replication_request(ctx, ReplicationRequest::ClearHistory))
    })
    .docs("0.2.0", "O(1)", "Makes the next REPLICAOF of this node copy everything"),
];

const PER_SEGMENT: &str = "O(N) where N is the number of segments that go";
/// Prefix of the names of Pika's log files; a number follows.
const FILE: &str = "write2file";
const INVALID: ClientError = ClientError::fixed("ERR Invalid Argument");

/// `purgelogsto write2fileN [dbN]`. Here N is an LSN, and all databases share the logs.
fn purge_logs_to(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if args.len() > 3 {
        return Err(ClientError::SYNTAX);
    }
    let file = String::from_utf8_lossy(args.get(1)).to_ascii_lowercase();
    let before = file.strip_prefix(FILE).and_then(|number| integer(number.as_bytes())).ok_or(INVALID)?;
    if args.len() == 3 && database(ctx, args.get(2)).is_none() {
        return Err(ClientError::new(format!("ERR invalid DB for '{}'", quoted(args.get(2)))));
    }
    Ok(cores::purge_logs(before).then(|_, staying| match staying.iter().sum() {
        0u64 => Ok(Reply::Ok.into()),
        _ => Err(ClientError::fixed("ERR binlog already in purging...")),
    }))
}

/// `dbslaveof dbN [force]`.
fn db_slave_of(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if ctx.node.status().following.is_none() {
        return Err(ClientError::fixed("ERR Not currently a slave"));
    }
    // The spelling is Pika's.
    let table = database(ctx, args.get(1)).ok_or(ClientError::fixed("ERR Invaild db name"))?;
    if args.len() == 3 && args.is(2, "force") {
        return Ok(replication_request(ctx, ReplicationRequest::CopyTable(table)));
    }
    Err(ClientError::fixed(match args.len() {
        2 | 4 => {
            "ERR databases replicate together here: use SLAVEOF for all of them, or DBSLAVEOF dbN force to copy one again"
        }
        _ => "ERR syntax error",
    }))
}

/// The database that Pika's name `dbN` stands for, if it exists.
fn database(ctx: &Ctx<'_>, name: &[u8]) -> Option<TableId> {
    integer(name.strip_prefix(b"db")?).filter(|number| *number < ctx.node.config.databases).map(TableId)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
    use haypile_replication::protocol::status::{PrimaryLinkStatus, Status};

    #[test]
    fn log_goes_or_pikas_error_says_that_it_is_needed() {
        let mut bench = Bench::new();
        let mut purge = |call: &str, stay: u64| {
            bench.run_with(call, |request| {
                assert!(matches!(request, CoreRequest::PurgeLogs { before: 77 }));
                vec![CoreResponse::Count(0), CoreResponse::Count(stay)]
            })
        };
        assert_eq!(purge("PURGELOGSTO write2file77", 0), "OK");
        assert_eq!(purge("PURGELOGSTO WRITE2FILE77 db0", 0), "OK");
        assert_eq!(purge("PURGELOGSTO write2file77", 3), "-ERR binlog already in purging...");
        for (call, error) in [
            ("PURGELOGSTO write2file", "ERR Invalid Argument"),
            ("PURGELOGSTO write2file-1", "ERR Invalid Argument"),
            ("PURGELOGSTO 77", "ERR Invalid Argument"),
            ("PURGELOGSTO write2file77 db99", "ERR invalid DB for 'db99'"),
            ("PURGELOGSTO write2file77 0", "ERR invalid DB for '0'"),
        ] {
            assert_eq!(bench.run(call), format!("-{error}"), "{call}");
        }
    }

    #[test]
    fn one_database_is_copied_again_and_nothing_else_is_promised() {
        let mut bench = Bench::new();
        assert_eq!(bench.run("DBSLAVEOF db0 force"), "-ERR Not currently a slave");
        bench.set_status(Status { following: Some(PrimaryLinkStatus::default()), ..Status::default() });
        let Ok(Answer::AskOne(_, CoreRequest::Replication(request), _)) = bench.answer("DBSLAVEOF db3 FORCE")
        else {
            panic!("it is asked")
        };
        assert_eq!(request, ReplicationRequest::CopyTable(TableId(3)));
        assert_eq!(bench.run("DBSLAVEOF 3 force"), "-ERR Invaild db name");
        for call in ["DBSLAVEOF db3", "DBSLAVEOF db3 no one", "DBSLAVEOF db3 5 700"] {
            assert!(bench.run(call).starts_with("-ERR databases replicate together here"), "{call}");
        }
        assert_eq!(bench.run("DBSLAVEOF db3 soon"), "-ERR syntax error");
    }
}
