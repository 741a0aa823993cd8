//! Commands about the connection and the server, one file per subject. Each has an entry in its file's
//! `COMMANDS` and a plain function as its handler. `command_table` joins them with the commands on keys.
//!
//! Handlers see a `Ctx`, and send requests to other cores by returning an `Answer`. They know no sockets,
//! shards or RocksDB. The crate's documentation shows how to add one.

pub mod acl;
pub mod client;
mod client_filter;
pub mod cluster;
mod codis;
pub mod command;
pub mod command_table;
mod commandlog;
pub mod config;
pub mod connection;
pub mod debug;
mod docs;
pub mod failover;
pub(crate) mod hot_keys;
pub mod info;
pub mod keys;
pub mod latency;
pub mod memory;
mod migrate;
mod module;
pub mod pika;
mod pkcluster;
pub mod process;
mod pubsub;
pub mod ranges;
mod redis_replicas;
pub mod replication;
mod save;
pub mod scripts;
pub mod server;
mod shared;
pub mod slowlog;
mod syntax;

mod tips;
pub(crate) mod tracking;
pub mod transactions;
mod words;

use crate::request::cores::{self, Request};
use crate::request::multi_shard::own_slots;
use crate::request::{Answer, Ctx, Fold, FrontCommand, FrontHandler};
use haypile_base::error::ClientError;
use haypile_base::metrics::CoreStats;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::SlotHash;
use haypile_base::util::quoted;
use haypile_commands::command::{Group, Keys, Spec};
use haypile_engine::scheduler::messages::CoreRequest;

/// The Redis version that is reported to clients, some of which choose commands by it.
pub const REDIS_VERSION: &str = "7.4.0";

/// All commands of this module.
pub fn all() -> impl Iterator<Item = &'static FrontCommand> {
    [
        connection::COMMANDS,
        transactions::COMMANDS,
        scripts::COMMANDS,
        client::COMMANDS,
        acl::COMMANDS,
        server::COMMANDS,
        save::COMMANDS,
        config::COMMANDS,
        info::COMMANDS,
        command::COMMANDS,
        keys::COMMANDS,
        ranges::COMMANDS,
        cluster::COMMANDS,
        slowlog::COMMANDS,
        commandlog::COMMANDS,
        hot_keys::COMMANDS,
        module::COMMANDS,
        migrate::COMMANDS,
        latency::COMMANDS,
        memory::COMMANDS,
        debug::COMMANDS,
        pkcluster::COMMANDS,
        codis::COMMANDS,
        replication::COMMANDS,
        shared::COMMANDS,
        redis_replicas::COMMANDS,
        failover::COMMANDS,
        pika::COMMANDS,
        pubsub::COMMANDS,
    ]
    .into_iter()
    .flatten()
}

/// A command without keys and subcommands. `docs` must describe it.
const fn row(group: Group, name: &'static str, arity: i32, flags: u32, run: FrontHandler) -> FrontCommand {
    FrontCommand { spec: spec(group, name, arity, flags, "", "", ""), run }
}

impl FrontCommand {
    /// Adds what COMMAND DOCS says. `since` is the first version that has the command.
    const fn docs(
        self,
        since: &'static str,
        complexity: &'static str,
        summary: &'static str,
    ) -> FrontCommand {
        FrontCommand { spec: Spec { since, complexity, summary, ..self.spec }, ..self }
    }

    const fn with_keys(self, keys: Keys) -> FrontCommand {
        FrontCommand { spec: Spec { keys, ..self.spec }, ..self }
    }

    const fn with_subcommands(self, subcommands: &'static [Spec]) -> FrontCommand {
        FrontCommand { spec: Spec { subcommands, ..self.spec }, ..self }
    }
}

/// The `Spec` of a subcommand without keys.
const fn spec(
    group: Group,
    name: &'static str,
    arity: i32,
    flags: u32,
    since: &'static str,
    complexity: &'static str,
    summary: &'static str,
) -> Spec {
    Spec { name, arity, flags, keys: Keys::None, group, since, complexity, summary, subcommands: &[] }
}

/// A subcommand's name, in lower case, and its function.
type Sub = (&'static str, FrontHandler);

/// Runs the function of the called subcommand.
fn run_subcommand(subs: &[Sub], ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    match subs.iter().find(|(name, _)| args.is(1, name)) {
        Some((_, run)) => run(ctx, args),
        None => {
            let (command, given) = (quoted(args.get(0)).to_ascii_uppercase(), quoted(args.get(1)));
            Err(ClientError::new(format!("ERR unknown subcommand '{given}'. Try {command} HELP.")))
        }
    }
}

/// The reply of a command's HELP, made of its subcommands' specs. Redis sends the lines as simple strings.
fn help(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let command = all().find(|command| args.is(0, command.spec.name)).expect("it was found by its name");
    let title = command.spec.name.to_ascii_uppercase();
    let mut lines = vec![format!("{title} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:")];
    for sub in command.spec.subcommands {
        let name = sub.name.to_ascii_uppercase();
        let arguments = docs::syntax(&format!("{}|{}", command.spec.name, sub.name));
        lines.push(if arguments.is_empty() { name } else { format!("{name} {arguments}") });
        lines.push(format!("    {}.", sub.summary));
    }
    Ok(Reply::Array(lines.into_iter().map(Reply::bulk).collect()).into())
}

fn is_cluster(ctx: &Ctx<'_>) -> bool {
    ctx.hash() == SlotHash::Crc16
}

/// Whether this client takes the core for a cluster node. Such a client asks every core itself, so a core
/// must answer for its own keys only.
fn asks_each_core(ctx: &Ctx<'_>) -> bool {
    is_cluster(ctx) && ctx.session.shard_aware
}

/// Sends a request about keys to all cores, or only to this one if the client asks each core itself.
fn request_about_keys(ctx: &Ctx<'_>, request: CoreRequest, fold: Fold) -> Answer {
    if asks_each_core(ctx) {
        Answer::AskOne(ctx.node.core, request, fold)
    } else {
        Answer::AskAll(request, fold)
    }
}

/// As `request_about_keys`, for a command about the keys of a whole cluster.
fn request_about_all_keys<T: 'static>(
    ctx: &Ctx<'_>,
    request: Request<T>,
    reply: impl FnOnce(Vec<T>) -> Reply + 'static,
) -> Answer {
    let (with_slots, (request, read)) = (with_slots(ctx), request.into_parts());
    let fold = move |_: &mut Ctx<'_>, responses| with_slots(read(responses).map_or_else(Reply::Error, reply));
    request_about_keys(ctx, request, Box::new(fold))
}

/// Prefixes a reply with the slots for which this node answers now, if another node of the cluster merges the
/// replies of all nodes. That node checks that each slot was covered exactly once.
fn with_slots(ctx: &Ctx<'_>) -> impl FnOnce(Reply) -> Reply + use<> {
    // Outside a cluster no node merges replies, although a forwarded script may call the command.
    let is_merged = ctx.session.wants_slots && ctx.node.map.own().is_some();
    let slots = is_merged.then(|| own_slots(&ctx.node.map, Some(ctx.session.table)));
    move |reply| match (slots, reply) {
        (Some(_), Reply::Error(error)) => error.into(),
        (Some(slots), reply) => Reply::Array(vec![slots, reply]),
        (None, reply) => reply,
    }
}

/// Adds up the figures of all cores.
fn summed<T: Default>(cores: &[T], add: fn(&mut T, &T)) -> T {
    let mut sum = T::default();
    cores.iter().for_each(|core| add(&mut sum, core));
    sum
}

/// Asks all cores for their statistics. `show` gets the sum, and the statistics of each core.
fn request_stats(show: impl FnOnce(&Ctx<'_>, &CoreStats, &[CoreStats]) -> Reply + 'static) -> Answer {
    cores::stats().on_cores(|ctx, all| show(ctx, &summed(&all, CoreStats::add), &all))
}

/// Sends a request to all cores, and answers OK when each has confirmed it.
fn tell_all(request: CoreRequest) -> Answer {
    cores::confirmed(request).on_cores(|_, _| Reply::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_in_lower_case_and_unique() {
        let mut names: Vec<_> = all().map(|command| command.spec.name).collect();
        assert!(names.iter().all(|name| *name == name.to_ascii_lowercase()));
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
    }

    #[test]
    fn every_command_is_described() {
        for FrontCommand { spec, .. } in all() {
            assert!(![spec.since, spec.complexity, spec.summary].contains(&""), "{}", spec.name);
        }
    }

    #[test]
    fn every_subcommand_spec_has_a_function_and_the_other_way_round() {
        for (command, subs) in [
            ("client", client::SUBS),
            ("acl", acl::SUBS),
            ("config", config::SUBS),
            ("command", command::SUBS),
            ("cluster", cluster::SUBS),
            ("slowlog", slowlog::SUBS),
            ("commandlog", commandlog::SUBS),
            ("hotkeys", hot_keys::SUBS),
            ("module", module::SUBS),
            ("script", scripts::SCRIPT_SUBS),
            ("function", scripts::FUNCTION_SUBS),
            ("latency", latency::SUBS),
            ("memory", memory::SUBS),
            ("debug", debug::SUBS),
            ("pubsub", pubsub::SUBS),
        ] {
            let row = all().find(|row| row.spec.name == command).expect("it is in the table");
            let rows: Vec<_> = row.spec.subcommands.iter().map(|sub| sub.name).collect();
            let functions: Vec<_> = subs.iter().map(|(name, _)| *name).collect();
            assert_eq!(rows, functions, "{command}");
        }
    }
}
