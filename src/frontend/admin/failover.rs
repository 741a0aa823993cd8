//! FAILOVER, and the command that nodes send each other for it. Carried out by the replication thread.

use super::replication::replication_request;
use super::row;
use crate::request::{Answer, Ctx, FrontCommand};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{ADMIN, DANGEROUS, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::{FailoverPlan, ReplicationRequest};

const CHANGE: u32 = ADMIN | NOSCRIPT | STALE | DANGEROUS;

pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "failover", -1, ADMIN | NOSCRIPT | STALE, failover).docs(
        "6.2.0",
        "O(1)",
        "Hands this node's role to a replica that has caught up, and becomes its replica",
    ),
    row(Server, "haypile-takeover", 3, CHANGE, take_over).docs(
        "0.2.0",
        "O(1)",
        "Makes a replica of the sender the primary; sent only by a node that hands its role over",
    ),
];

fn failover(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let request = match args.len() == 2 && args.is(1, "abort") {
        true => ReplicationRequest::AbortFailover,
        false => ReplicationRequest::Failover(plan(args)?),
    };
    Ok(replication_request(ctx, request))
}

/// Parses the options, which come in any order and at most once each.
fn plan(args: &Args<'_>) -> Result<FailoverPlan, ClientError> {
    let mut plan = FailoverPlan::default();
    let mut at = 1;
    while at < args.len() {
        if args.is(at, "timeout") && at + 1 < args.len() && plan.timeout_ms.is_none() {
            let timeout_ms = number::parse_i64(args.get(at + 1)).ok_or(ClientError::NOT_INTEGER)?;
            let timeout_ms = u64::try_from(timeout_ms).ok().filter(|timeout_ms| *timeout_ms > 0);
            let must = ClientError::fixed("ERR FAILOVER timeout must be greater than 0");
            plan.timeout_ms = Some(timeout_ms.ok_or(must)?);
            at += 2;
        } else if args.is(at, "to") && at + 2 < args.len() && plan.to.is_none() {
            let port = number::parse_i64(args.get(at + 2)).ok_or(ClientError::NOT_INTEGER)?;
            let host = String::from_utf8_lossy(args.get(at + 1)).into_owned();
            // No replica has port 0, so an invalid port matches none.
            plan.to = Some((host, u16::try_from(port).unwrap_or(0)));
            at += 3;
        } else if args.is(at, "force") && !plan.force {
            plan.force = true;
            at += 1;
        } else {
            return Err(ClientError::SYNTAX);
        }
    }
    Ok(plan)
}

/// `haypile-takeover ID OWN-ID`: the ids of the node that hands over, and of the one that is to take over.
fn take_over(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let [from, to] = [1, 2].map(|at| Bytes::copy_from_slice(args.get(at)));
    Ok(replication_request(ctx, ReplicationRequest::TakeOver { from, to }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_engine::scheduler::messages::CoreRequest;

    #[test]
    fn words_come_in_any_order_and_once() {
        let mut bench = Bench::new();
        let mut requested = |call: &str| match bench.answer(call) {
            Ok(Answer::AskOne(_, CoreRequest::Replication(request), _)) => request,
            _ => panic!("{call} is asked"),
        };
        let plan = FailoverPlan { to: Some(("h".into(), 7)), force: true, timeout_ms: Some(5) };
        assert_eq!(requested("FAILOVER timeout 5 FORCE to h 7"), ReplicationRequest::Failover(plan));
        assert_eq!(requested("FAILOVER"), ReplicationRequest::Failover(FailoverPlan::default()));
        assert_eq!(requested("FAILOVER abort"), ReplicationRequest::AbortFailover);
        for (call, error) in [
            ("FAILOVER TO h", "ERR syntax error"),
            ("FAILOVER FORCE FORCE", "ERR syntax error"),
            ("FAILOVER ABORT FORCE", "ERR syntax error"),
            ("FAILOVER TIMEOUT 1 TIMEOUT 2", "ERR syntax error"),
            ("FAILOVER TO h x", "ERR value is not an integer or out of range"),
            ("FAILOVER TIMEOUT x", "ERR value is not an integer or out of range"),
            ("FAILOVER TIMEOUT 0", "ERR FAILOVER timeout must be greater than 0"),
            ("FAILOVER TIMEOUT -1", "ERR FAILOVER timeout must be greater than 0"),
        ] {
            assert_eq!(bench.run(call), format!("-{error}"), "{call}");
        }
    }
}
