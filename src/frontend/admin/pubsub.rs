//! PUBLISH, SUBSCRIBE and their variants, and PUBSUB.
//!
//! `conn` changes the subscriptions and delivers the messages. PUBSUB reads what all cores share, which
//! in a cluster includes the subscribers that the other nodes have reported.

use super::cluster::DISABLED;
use super::shared::{ONLY_NODES, may_be_node};
use super::words::{integer, too_many};
use super::{Sub, help, row, run_subcommand, spec};
use crate::request::{Answer, Ctx, FrontCommand, Reported};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::keyevent::Publication;
use haypile_base::resp::args::Args;
use haypile_base::resp::glob;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_commands::command::Group::{Cluster, PubSub};
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{
    ADMIN, FAST, LOADING, MAY_REPLICATE, NO_MULTI, NOSCRIPT, PUBSUB, STALE, WHILE_SUBSCRIBED,
};
use haypile_commands::pubsub::other_nodes::{OtherNodes, Subscribers};
use haypile_commands::pubsub::{Change, Space};

const FLAGS: u32 = PUBSUB | LOADING | STALE;
const SENDS: u32 = FLAGS | FAST | MAY_REPLICATE;
const CHANGES: u32 = FLAGS | NOSCRIPT | WHILE_SUBSCRIBED;
const PER_NAME: &str = "O(N) where N is the number of names";
const PER_RECEIVER: &str = "O(N+M) where N is the number of receivers and M the number of patterns";

pub const COMMANDS: &[FrontCommand] = &[
    row(PubSub, "publish", 3, SENDS, |_, args| publish(args, false)).docs(
        "2.0.0",
        PER_RECEIVER,
        "Sends a message to a channel",
    ),
    row(PubSub, "spublish", 3, SENDS, |_, args| publish(args, true)).docs(
        "7.0.0",
        "O(N) where N is the number of receivers",
        "Sends a message to a shard channel",
    ),
    row(PubSub, "subscribe", -2, CHANGES, |_, args| change(args, Space::Channels, true)).docs(
        "2.0.0",
        PER_NAME,
        "Listens to channels",
    ),
    row(PubSub, "unsubscribe", -1, CHANGES, |_, args| change(args, Space::Channels, false)).docs(
        "2.0.0",
        PER_NAME,
        "Stops listening to channels",
    ),
    row(PubSub, "psubscribe", -2, CHANGES, |_, args| change(args, Space::Patterns, true)).docs(
        "2.0.0",
        PER_NAME,
        "Listens to the channels that match patterns",
    ),
    row(PubSub, "punsubscribe", -1, CHANGES, |_, args| change(args, Space::Patterns, false)).docs(
        "2.0.0",
        PER_NAME,
        "Stops listening to the channels that match patterns",
    ),
    row(PubSub, "ssubscribe", -2, CHANGES, |_, args| change(args, Space::ShardChannels, true)).docs(
        "7.0.0",
        PER_NAME,
        "Listens to shard channels",
    ),
    row(PubSub, "sunsubscribe", -1, CHANGES, |_, args| change(args, Space::ShardChannels, false)).docs(
        "7.0.0",
        PER_NAME,
        "Stops listening to shard channels",
    ),
    row(Cluster, "haypile-subscribers", -2, ADMIN | NOSCRIPT | NO_MULTI | LOADING | STALE, reported).docs(
        "0.2.0",
        PER_NAME,
        "Reports the subscribers of another node, and asks for their keyspace events; sent by nodes only",
    ),
    row(PubSub, "pubsub", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("2.8.0", "Depends on subcommand.", "Commands about subscribers"),
];

const SUBCOMMANDS: &[Spec] = &[
    spec(PubSub, "channels", -2, FLAGS, "2.8.0", PER_NAME, "Lists channels with subscribers"),
    spec(PubSub, "numpat", 2, FLAGS, "2.8.0", "O(1)", "Counts the patterns with subscribers"),
    spec(PubSub, "numsub", -2, FLAGS, "2.8.0", PER_NAME, "Counts the subscribers of channels"),
    spec(PubSub, "shardchannels", -2, FLAGS, "7.0.0", PER_NAME, "Lists shard channels with subscribers"),
    spec(PubSub, "shardnumsub", -2, FLAGS, "7.0.0", PER_NAME, "Counts the subscribers of shard channels"),
    spec(PubSub, "help", 2, LOADING | STALE, "6.2.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[
    ("channels", |ctx, args| channels(ctx, args, Space::Channels)),
    ("numpat", |ctx, _| Ok(Reply::count(patterns(ctx) as u64).into())),
    ("numsub", |ctx, args| Ok(subscribers(ctx, args, Space::Channels))),
    ("shardchannels", |ctx, args| channels(ctx, args, Space::ShardChannels)),
    ("shardnumsub", |ctx, args| Ok(subscribers(ctx, args, Space::ShardChannels))),
    ("help", help),
];

fn publish(args: &Args<'_>, sharded: bool) -> Result<Answer, ClientError> {
    let [channel, payload] = [1, 2].map(|at| Bytes::copy_from_slice(args.get(at)));
    Ok(Answer::Publish(Publication { sharded, channel, payload }))
}

fn change(args: &Args<'_>, space: Space, subscribe: bool) -> Result<Answer, ClientError> {
    let names = args.iter(1).map(Bytes::copy_from_slice).collect();
    Ok(Answer::Subscriptions(Change { space, subscribe, names }))
}

/// HAYPILE-SUBSCRIBERS address [kind name count ...]
fn reported(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if ctx.node.config.cluster.is_empty() {
        return Err(DISABLED);
    }
    // The events that follow are not checked against the user's channels.
    if !may_be_node(ctx) {
        return Err(ONLY_NODES);
    }
    let node = std::str::from_utf8(args.get(1)).ok().and_then(Peer::parse);
    let node = node.filter(|_| args.len() % 3 == 2).ok_or(ClientError::SYNTAX)?;
    let subscribers = |at: usize| -> Result<Subscribers, ClientError> {
        let mut spaces = [Space::Channels, Space::Patterns, Space::ShardChannels].into_iter();
        let space =
            spaces.find(|space| args.is(at, Subscribers::word_for(*space))).ok_or(ClientError::SYNTAX)?;
        let count = integer(args.get(at + 2));
        let name = Bytes::copy_from_slice(args.get(at + 1));
        Ok(Subscribers { space, name, count: count.ok_or(ClientError::NOT_INTEGER)? })
    };
    let changed = (2..args.len()).step_by(3).map(subscribers).collect::<Result<_, _>>()?;
    // Like the other links of a node, the connection is never closed for being idle.
    ctx.session.is_forwarded = true;
    Ok(Answer::Subscribers(Box::new(Reported { node, changed })))
}

/// The subscribers at other nodes, if they count. Cluster clients ask each node themselves, and add the numbers up.
fn other_nodes<'c>(ctx: &'c Ctx<'_>) -> Option<&'c OtherNodes> {
    (ctx.node.map.own().is_some() && !ctx.session.shard_aware).then(|| ctx.node.audience.other_nodes())
}

/// The names that have subscribers, each once.
fn all_names(ctx: &Ctx<'_>, space: Space) -> Vec<Bytes> {
    let mut names = ctx.node.audience.all_names(space);
    if let Some(nodes) = other_nodes(ctx) {
        names.append(&mut nodes.all_names(space));
        names.sort_unstable();
        names.dedup();
    }
    names
}

fn patterns(ctx: &Ctx<'_>) -> usize {
    match other_nodes(ctx) {
        Some(_) => all_names(ctx, Space::Patterns).len(),
        None => ctx.node.audience.count(Space::Patterns),
    }
}

fn channels(ctx: &mut Ctx<'_>, args: &Args<'_>, space: Space) -> Result<Answer, ClientError> {
    if args.len() > 3 {
        return Err(too_many(args));
    }
    let pattern = (args.len() == 3).then(|| args.get(2));
    let names = all_names(ctx, space).into_iter();
    Ok(Reply::bulks(names.filter(|name| glob::allows(pattern, name))).into())
}

/// Each name, followed by how many are subscribed to it.
fn subscribers(ctx: &Ctx<'_>, args: &Args<'_>, space: Space) -> Answer {
    let elsewhere = |name| other_nodes(ctx).map_or(0, |nodes| nodes.subscribers(space, name));
    let count = |name| Reply::count((ctx.node.audience.subscribers(space, name) + elsewhere(name)) as u64);
    let pairs = args.iter(2).flat_map(|name| [Reply::copied(name), count(name)]);
    Reply::Array(pairs.collect()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_base::slot::CoreId;

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        bench.node.audience.add(CoreId(0), Space::Channels, &"a".into());
        bench.node.audience.add(CoreId(0), Space::Patterns, &"b*".into());
        bench.node.audience.add(CoreId(0), Space::ShardChannels, &"s".into());
        for (call, reply) in [
            ("PUBSUB CHANNELS", "[a]"),
            ("PUBSUB CHANNELS b*", "[]"),
            ("PUBSUB NUMPAT", ":1"),
            ("PUBSUB NUMSUB", "[]"),
            ("PUBSUB NUMSUB a b", "[a, :1, b, :0]"),
            ("PUBSUB SHARDCHANNELS ?", "[s]"),
            ("PUBSUB SHARDNUMSUB s a", "[s, :1, a, :0]"),
            (
                "PUBSUB CHANNELS a b",
                "-ERR unknown subcommand or wrong number of arguments for 'CHANNELS'. Try PUBSUB HELP.",
            ),
            ("PUBSUB FOO", "-ERR unknown subcommand 'FOO'. Try PUBSUB HELP."),
            ("PUBSUB NUMPAT 1", "-ERR wrong number of arguments for 'pubsub|numpat' command"),
            ("SUBSCRIBE", "-ERR wrong number of arguments for 'subscribe' command"),
            ("PUBLISH a", "-ERR wrong number of arguments for 'publish' command"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
    }
}
