//! Decides whether a command may run: an ordered list of named checks. The first check that fails gives the
//! error.

use crate::admin::command_table::CommandTable;
use crate::admin::scripts::declares_writes;
use crate::request::Run;
use crate::request::session::Session;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::metrics::commands::full_name;
use haypile_base::resp::args::Args;
use haypile_base::util::quoted;
use haypile_commands::acl::Denied;
use haypile_commands::acl::absent;
use haypile_commands::command::{Group, flag};
use haypile_replication::protocol::handshake::RECOVERS;

/// How much of an unknown command's name, and of its arguments, the error quotes, bytes; as in Redis.
const QUOTED_MAX_BYTES: usize = 128;

/// Clients know the first word from Redis, and retry.
/// The state of the node, as far as commands are refused because of it.
#[derive(Clone, Copy, Debug)]
pub struct NodeState {
    /// Clients have to log in.
    pub must_log_in: bool,
    /// The node is a replica of another node.
    pub follows: bool,
    /// A full sync of the entire node has begun and not ended.
    pub is_incomplete: bool,
    /// The node is in sharding mode.
    pub is_sharded: bool,
    /// Fewer replicas are in sync than writes require (`min-replicas-to-write`).
    pub lacks_followers: bool,
    /// Fewer replicas are connected than a write must wait for (`consensus-level`).
    pub lacks_quorum: bool,
    /// The error, if a script that may use any key runs beyond `busy-reply-threshold`.
    pub busy: Option<&'static str>,
}

impl NodeState {
    /// Whether the node is a primary that recovers records from its replicas. Meanwhile it counts as a
    /// replica, and has no replicas that could confirm a write.
    fn is_loading(self) -> bool {
        self.follows && self.lacks_quorum
    }
}

/// Returns the command to run, or the reason for a refusal. Key names of a large command are checked later,
/// when it is planned.
pub fn admit(
    table: &CommandTable,
    session: &Session,
    node_state: NodeState,
    args: &Args<'_>,
) -> Result<Run, ClientError> {
    let run = known(table, args)?;
    right_arity(table, run, args)?;
    let is_restricted = is_restricted(session, node_state);
    if is_restricted {
        authenticated(session, node_state.must_log_in, run)?;
    }
    allowed(session, args)?;
    fits_mode(node_state.is_sharded, run)?;
    if is_restricted {
        fits_restrictions(table, session, node_state, run, args)?;
    }
    if !matches!(run, Run::Keys(_)) || args.len() <= limits::ARGS_PER_TURN_MAX {
        run.spec().names_fit(args)?;
    }
    Ok(run)
}

/// Whether the state of the session or the node may refuse commands. `admit` checks that state only if this is
/// true, and the plain path skips `admit` only if it is false. So a new condition has to be named here.
#[inline]
pub(crate) fn is_restricted(session: &Session, node_state: NodeState) -> bool {
    let NodeState { must_log_in, follows, is_incomplete, is_sharded: _, lacks_followers, lacks_quorum, busy } =
        node_state;
    let refuses_writes = follows || is_incomplete || lacks_followers || lacks_quorum;
    must_log_in && !session.authenticated || refuses_writes || busy.is_some() || session.only_listens()
}

fn fits_restrictions(
    table: &CommandTable,
    session: &Session,
    node_state: NodeState,
    run: Run,
    args: &Args<'_>,
) -> Result<(), ClientError> {
    if node_state.is_loading() && !runs_while_loading(node_state, table, run, args) {
        return Err(ClientError::fixed("LOADING Redis is loading the dataset in memory"));
    }
    may_write(session, node_state, table, run, args)?;
    may_use_keys(node_state, run)?;
    fits_subscriptions(session, table, run, args)?;
    if let Some(busy) = node_state.busy
        && !runs_while_busy(session, node_state, table, run, args)
    {
        return Err(ClientError::fixed(busy));
    }
    Ok(())
}

fn known(table: &CommandTable, args: &Args<'_>) -> Result<Run, ClientError> {
    table.find_call(args).ok_or_else(|| {
        let name = quoted_start(args.get(0), QUOTED_MAX_BYTES);
        if let Some(feature) = absent::feature_of(&name.to_ascii_lowercase()) {
            return ClientError::new(format!(
                "ERR unknown command '{name}': haypile does not support {feature}"
            ));
        }
        let mut given = String::new();
        for arg in args.iter(1) {
            if given.len() >= QUOTED_MAX_BYTES {
                break;
            }
            let max_bytes = QUOTED_MAX_BYTES - given.len();
            given.push_str(&format!("'{}' ", quoted_start(arg, max_bytes)));
        }
        let lead = if args.len() > 1 { ", with args beginning with: " } else { "" };
        ClientError::new(format!("ERR unknown command '{name}'{lead}{given}"))
    })
}

/// Checks the number of arguments and, for a command with subcommands, that the subcommand exists.
pub fn right_arity(table: &CommandTable, run: Run, args: &Args<'_>) -> Result<(), ClientError> {
    let spec = run.spec();
    let one_word = spec.has(flag::ONE_WORD);
    let Some(row) = table.spec_of(run, args) else {
        if one_word {
            let given = quoted_start(args.get(1), QUOTED_MAX_BYTES).to_lowercase();
            return Err(ClientError::new(format!(
                "ERR unknown or unsupported command '{}{given}'",
                spec.name
            )));
        }
        let given = quoted_start(args.get(1), QUOTED_MAX_BYTES);
        let name = spec.name.to_ascii_uppercase();
        return Err(ClientError::new(format!("ERR unknown subcommand '{given}'. Try {name} HELP.")));
    };
    if row.arity_allows(args.len()) {
        return Ok(());
    }
    if std::ptr::eq(row, spec) {
        return Err(ClientError::wrong_arity(spec.name));
    }
    let between = if one_word { "" } else { "|" };
    Err(ClientError::wrong_arity(&format!("{}{between}{}", spec.name, row.name)))
}

fn authenticated(session: &Session, must_log_in: bool, run: Run) -> Result<(), ClientError> {
    if session.authenticated || !must_log_in || run.spec().has(flag::NO_AUTH) {
        return Ok(());
    }
    Err(ClientError::fixed("NOAUTH Authentication required."))
}

fn allowed(session: &Session, args: &Args<'_>) -> Result<(), ClientError> {
    let mut queued = session.transaction.queue.iter().flat_map(|queue| queue.iter());
    match session.user.check_in(session.table, args) {
        // Behind a queued SELECT, only EXEC knows the database. It checks every command again.
        Err(why)
            if why.denied == Denied::Database(0) && queued.any(|(run, _)| run.spec().name == "select") =>
        {
            Ok(())
        }
        checked => checked.map_err(|why| why.error(args)),
    }
}

/// Commands about whole tables or the whole node. They are refused in sharding mode, where each slot has a
/// primary of its own.
const NOT_SHARDED: [&str; 7] =
    ["clearreplicationid", "dbslaveof", "failover", "haypile-takeover", "replicaof", "slaveof", "swapdb"];

fn fits_mode(is_sharded: bool, run: Run) -> Result<(), ClientError> {
    if is_sharded && NOT_SHARDED.contains(&run.spec().name) {
        return Err(ClientError::fixed("ERR This command is not supported in current configuration"));
    }
    Ok(())
}

/// Checks whether the node takes writes of this connection, if the command is one.
pub fn may_write(
    session: &Session,
    node_state: NodeState,
    table: &CommandTable,
    run: Run,
    args: &Args<'_>,
) -> Result<(), ClientError> {
    let refused = refuses_writes(session, node_state);
    let writes = || {
        table.spec_of(run, args).is_some_and(|spec| spec.has(flag::WRITE))
            || declares_writes(run.spec(), args)
    };
    refused.filter(|_| writes()).map_or(Ok(()), Err)
}

/// During a full sync the keys are of different moments. Commands that only list or count keys still run.
pub(crate) fn may_use_keys(node_state: NodeState, run: Run) -> Result<(), ClientError> {
    let uses_keys = || matches!(run, Run::Keys(_)) || run.spec().has(flag::RUNS_SCRIPT);
    if node_state.is_incomplete && uses_keys() { Err(ClientError::INCOMPLETE) } else { Ok(()) }
}

/// Whether a command runs although the node is loading. In sharding mode the primaries of the slots that it replicates may
/// be loading too, and must get their records back: otherwise each would wait for the other.
fn runs_while_loading(node_state: NodeState, table: &CommandTable, run: Run, args: &Args<'_>) -> bool {
    let is_for_recovery = match run.spec().name {
        "haypile-follow" => args.len() > 4 && args.is(args.len() - 1, RECOVERS),
        "pkcluster" => args.len() > 2 && args.is(1, "info") && args.is(2, "slot"),
        _ => false,
    };
    node_state.is_sharded && is_for_recovery
        || table.spec_of(run, args).is_some_and(|spec| spec.has(flag::LOADING))
}

/// Whether a command runs although a script is busy. Beside what Redis allows, that is what nodes need of each other.
fn runs_while_busy(
    session: &Session,
    node_state: NodeState,
    table: &CommandTable,
    run: Run,
    args: &Args<'_>,
) -> bool {
    let spec = run.spec();
    let is_on_keys =
        matches!(run, Run::Keys(_)) || matches!(spec.group, Group::Scripting | Group::Transactions);
    let is_for_nodes = spec.name.starts_with("haypile-")
        || node_state.is_sharded && matches!(spec.name, "info" | "pkcluster");
    session.is_primary
        || session.is_own
        || !is_on_keys && (session.is_forwarded || is_for_nodes)
        || table.spec_of(run, args).is_some_and(|spec| spec.has(flag::ALLOW_BUSY))
}

/// Why the node takes no writes of this connection, if so.
pub fn refuses_writes(session: &Session, node_state: NodeState) -> Option<ClientError> {
    match node_state {
        _ if session.is_primary => None,
        NodeState { follows: true, .. } => Some(ClientError::READONLY),
        NodeState { lacks_followers: true, .. } => {
            Some(ClientError::fixed("NOREPLICAS Not enough good replicas to write."))
        }
        // The error text of Pika.
        NodeState { lacks_quorum: true, .. } => {
            Some(ClientError::fixed("ERR Incomplete: Not enough follower"))
        }
        _ => None,
    }
}

fn fits_subscriptions(
    session: &Session,
    table: &CommandTable,
    run: Run,
    args: &Args<'_>,
) -> Result<(), ClientError> {
    if !session.only_listens() || run.spec().has(flag::WHILE_SUBSCRIBED) {
        return Ok(());
    }
    let name = table.called(args).map(full_name).unwrap_or_default();
    Err(ClientError::new(format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in \
         this context"
    )))
}

fn quoted_start(arg: &[u8], max_bytes: usize) -> String {
    quoted(&arg[..arg.len().min(max_bytes)]).into_owned()
}
