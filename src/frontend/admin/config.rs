//! CONFIG: reads and changes the configuration. The parameters are defined in `haypile_base::config`.

use super::{Sub, help, row, run_subcommand, shared, spec, tell_all};
use crate::request::node::Node;
use crate::request::{Answer, Ctx, FrontCommand, redact};
use bytes::Bytes;
use haypile_base::audit::{self, Subject};
use haypile_base::config::{self, ChannelRights, UserLines};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::user_names::LIMITED;
use haypile_base::util::secret::Hashed;
use haypile_commands::acl::{User, Users, log, users};
use haypile_commands::change::Change;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::CoreRequest;
use std::borrow::Cow;
use std::sync::Arc;

const OPERATOR: u32 = ADMIN | NOSCRIPT | LOADING | STALE;
const PER_PARAMETER: &str = "O(N) where N is the number of parameters given";

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "config", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("2.0.0", "Depends on subcommand.", "Commands about the configuration")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "get", -3, OPERATOR, "2.0.0", PER_PARAMETER, "Answers parameters that match patterns"),
    spec(Server, "set", -4, OPERATOR, "2.0.0", PER_PARAMETER, "Changes parameters, all or none"),
    spec(Server, "rewrite", 2, OPERATOR, "2.8.0", "O(1)", "Writes what was changed into the file"),
    spec(Server, "resetstat", 2, OPERATOR, "2.0.0", "O(1)", "Resets INFO's counters"),
    spec(Server, "help", 2, LOADING | STALE, "5.0.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] =
    &[("get", get), ("set", set), ("rewrite", rewrite), ("resetstat", resetstat), ("help", help)];

/// The configuration including what commands other than CONFIG SET change: this node's primary, and the
/// users.
fn in_force(node: &Node) -> Cow<'_, config::Config> {
    let upstream = node.status().following.as_ref().map(|to| format!("{} {}", to.host, to.port));
    let (replicaof, users) = (upstream.unwrap_or_default(), saved_users(&node.config));
    if (&node.config.replicaof, &node.config.users) == (&replicaof, &users) {
        return Cow::Borrowed(&node.config);
    }
    Cow::Owned(config::Config { replicaof, users, ..config::Config::clone(&node.config) })
}

/// The users that CONFIG REWRITE saves in addition to those of `requirepass` and `userpass`.
fn saved_users(config: &config::Config) -> UserLines {
    if !config.aclfile.is_empty() {
        return UserLines::default();
    }
    let users = users::now();
    let mut usual = Users::default();
    let limited = usual.add_limited(config.userpass.as_bytes(), &config.userblacklist);
    let limited = limited.ok().and_then(|()| usual.named(LIMITED)).map(|user| user.describe());
    let is_usual = |user: &User| user.name == LIMITED && Some(user.describe()) == limited;
    let kept = users.beside_password().filter(|user| !is_usual(user));
    let line = |user: &Arc<User>| [&user.name[..], b" ", &user.describe()].concat();
    UserLines::new(kept.map(|user| String::from_utf8_lossy(&line(user)).into_owned()).collect())
}

/// A parameter that matches several patterns is returned once.
fn get(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let config = in_force(ctx.node);
    let mut found: Vec<(&str, String)> = Vec::new();
    for pattern in args.iter(2) {
        for (name, value) in config::get(&config, pattern) {
            if !found.iter().any(|(other, _)| *other == name) {
                // No user may gain rights by reading a password. The one for etcd gives rights outside this
                // node.
                let may_read = ctx.session.user.is_free && name != "etcd-password";
                let is_hidden = !may_read && config::is_secret(name) && !value.is_empty();
                let is_outdated =
                    name == "requirepass" && shared::is_in_cluster(ctx) && !is_requirepass(value.as_bytes());
                let value = match is_outdated {
                    true => users::now().requirepass().map_or("", |_| redact::HIDDEN).to_owned(),
                    false if is_hidden => redact::HIDDEN.to_owned(),
                    false => value,
                };
                found.push((name, value));
            }
        }
    }
    let pairs = found.into_iter().map(|(name, value)| (Reply::text(name), Reply::bulk(value)));
    Ok(Reply::Map(pairs.collect()).into())
}

/// Whether this is the node's `requirepass`. In a cluster, another node may have set one of which this node
/// knows only the hash.
fn is_requirepass(value: &[u8]) -> bool {
    users::now().requirepass().map_or(value.is_empty(), |hash| hash.is(&Hashed::of(value)))
}

fn set(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    if !args.len().is_multiple_of(2) {
        return Err(ClientError::SYNTAX);
    }
    let words: Vec<_> = args.iter(2).collect();
    let pairs: Vec<_> = words.as_chunks().0.iter().map(|&[name, value]| (name, value)).collect();
    if !shared::is_in_cluster(ctx) || !pairs.iter().any(|(name, _)| is_shared(name)) {
        change(ctx.node, &pairs)?;
        let node = ctx.node.map.own().map(|own| format!(" at {own}")).unwrap_or_default();
        ctx.session.author().record(Subject::Parameters, &(audit::config_set(&pairs) + &node));
        return Ok(tell_all(CoreRequest::Configure));
    }
    // Certificates may fail to load when the other nodes have taken their part already.
    if let Some((name, _)) = pairs.iter().find(|(name, _)| is_about_tls(name)) {
        let why = "in a cluster, set it apart from requirepass and notify-keyspace-events";
        return Err(config::failed(&String::from_utf8_lossy(name), why));
    }
    let copies =
        pairs.iter().map(|(name, value)| (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value)));
    Ok(shared::change(ctx, Change::Parameters(copies.collect())))
}

/// Whether a parameter holds for all nodes of a cluster.
fn is_shared(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"notify-keyspace-events") || name.eq_ignore_ascii_case(b"requirepass")
}

/// Changes the newest configuration, which the caller then makes every core take. It is locked until all is done, so
/// that no change is lost when two come to two cores at once.
pub(crate) fn change(node: &Node, pairs: &[(&[u8], &[u8])]) -> Result<(), ClientError> {
    let mut newest = node.newest_config();
    let mut next = config::Config::clone(&newest);
    let named = config::set(&mut next, pairs)?;
    // Certificates are reloaded even if no value has changed, since the files may have. This blocks the core
    // on the disk, as `rewrite` does.
    if let Some((name, _)) = pairs.iter().find(|(name, _)| is_about_tls(name)) {
        let name = String::from_utf8_lossy(name);
        let refused =
            |why: String| config::failed(&name, &format!("Unable to update TLS configuration: {why}"));
        node.tls.load(&next).map_err(refused)?;
    }
    if let Some(published) = node.published.as_ref().filter(|_| named.contains(&"data_dirs")) {
        let checked = published.disks.check(&next.data_dirs.0, node.map.placement().shard_count());
        checked.map_err(|why| config::failed("data-dirs", &why.replace(['\r', '\n'], " ")))?;
    }
    if named.contains(&"appendfsync") {
        config::unsynced::note(&next).map_err(|error| config::failed("appendfsync", &error.to_string()))?;
    }
    adopt(&next, &named);
    *newest = Arc::new(next);
    Ok(())
}

/// As `change`, for all the parameters that the cluster sets.
pub(crate) fn take(node: &Node, values: &config::shared::Values) -> Result<(), ClientError> {
    let mut newest = node.newest_config();
    let mut next = config::Config::clone(&newest);
    take_cluster_parameters(&mut next, values);
    if next.appendfsync != newest.appendfsync {
        config::unsynced::note(&next).map_err(|error| config::failed("appendfsync", &error.to_string()))?;
    }
    *newest = Arc::new(next);
    Ok(())
}

/// Gives a configuration the cluster's parameters, and applies those that concern users.
pub fn take_cluster_parameters(config: &mut config::Config, values: &config::shared::Values) {
    for (parameter, why) in config::shared::take(config, values) {
        tracing::warn!(parameter, why, "this node keeps its own value in place of the cluster's");
    }
    adopt(config, &["acl_pubsub_default"]);
}

fn is_about_tls(name: &[u8]) -> bool {
    name.get(..4).is_some_and(|start| start.eq_ignore_ascii_case(b"tls-"))
}

/// Applies the parameters that concern users. The cores take the users together with the configuration.
/// `named`: the keys of the parameters that were set, even to their old values, since ACL commands may have
/// changed the users meanwhile.
fn adopt(config: &config::Config, named: &[&str]) {
    log::set_length_max(config.acllog_max_len as usize);
    let has = |key| named.contains(&key);
    if has("requirepass") || has("acl_pubsub_default") {
        users::change(|users| {
            users.set_open_channels(config.acl_pubsub_default == ChannelRights::All);
            if has("requirepass") {
                users.set_default_password(config.requirepass.as_bytes());
            }
        });
    }
}

/// Blocks the core for the disk. Accepted, since it is one small file on an operator's request.
fn rewrite(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let mut config = in_force(ctx.node);
    if shared::is_in_cluster(ctx) && !is_requirepass(config.requirepass.as_bytes()) {
        take_cluster_password(config.to_mut());
    }
    config::rewrite_file(&config, ctx.node.config_file.as_deref())?;
    Ok(Reply::Ok.into())
}

/// Keeps a file from bringing back a password that another node has replaced. This node has got only the hash of the
/// new one, which is saved with the default user unless the password is that of `masterauth`.
fn take_cluster_password(config: &mut config::Config) {
    let mut known = [config.masterauth.clone(), config::Password::default()].into_iter();
    if let Some(password) = known.find(|password| is_requirepass(password.as_bytes())) {
        config.requirepass = password;
    } else if config.aclfile.is_empty() && !config.users.iter().any(|line| line.starts_with("default ")) {
        let default = format!("default {}", String::from_utf8_lossy(&users::now().default_user().describe()));
        config.users = UserLines::new(config.users.iter().map(String::from).chain([default]).collect());
    }
}

fn resetstat(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    // The replication thread goes on counting.
    ctx.node.change_status(|status| status.reset_syncs());
    super::process::DiskWrites::reset();
    Ok(tell_all(CoreRequest::ResetStats))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use haypile_engine::scheduler::messages::CoreResponse;
    use haypile_replication::protocol::status::{PrimaryLinkStatus, Status};

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("CONFIG GET foo", "{}"),
            ("CONFIG GET maxclients", "{maxclients: 10000}"),
            (
                "CONFIG GET appendonly maxclients max*clients",
                "{appendonly: yes, maxclients: 10000, maxmemory-clients: 20%}",
            ),
            ("CONFIG SET a b c", "-ERR syntax error"),
            ("CONFIG SET a b", "-ERR Unknown option or number of arguments for CONFIG SET - 'a'"),
            ("CONFIG SET a", "-ERR wrong number of arguments for 'config|set' command"),
            (
                "CONFIG SET maxclients 100 maxclients 200",
                "-ERR CONFIG SET failed (possibly related to argument 'maxclients') - duplicate parameter",
            ),
            ("CONFIG REWRITE", "-ERR The server is running without a config file"),
            ("CONFIG FOO", "-ERR unknown subcommand 'FOO'. Try CONFIG HELP."),
            ("CONFIG", "-ERR wrong number of arguments for 'config' command"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
    }

    #[test]
    fn a_change_goes_to_every_core_and_nowhere_if_it_is_refused() {
        let mut bench = Bench::new();
        let check = |request: &CoreRequest| {
            assert!(matches!(request, CoreRequest::Configure));
            vec![CoreResponse::Done, CoreResponse::Done]
        };
        assert_eq!(bench.run_with("CONFIG SET maxclients 100 timeout 9", check), "OK");
        let newest = bench.node.newest_config().clone();
        assert_eq!((newest.maxclients, newest.timeout_s), (100, 9));
        let none = |_: &CoreRequest| panic!("no request is sent");
        assert!(
            bench.run_with("CONFIG SET maxclients 200 timeout x", none).starts_with("-ERR CONFIG SET failed")
        );
        assert_eq!(*bench.node.newest_config(), newest);
    }

    #[test]
    fn a_change_is_kept_when_the_next_comes_before_all_cores_have_taken_it() {
        let mut bench = Bench::new();
        for call in ["CONFIG SET timeout 9", "CONFIG SET maxclients 100"] {
            assert_eq!(bench.run(call), "asks");
        }
        assert_eq!(bench.node.config.timeout_s, 0, "this core has taken neither");
        let newest = bench.node.newest_config().clone();
        assert_eq!((newest.timeout_s, newest.maxclients), (9, 100));
    }

    #[test]
    fn a_password_that_is_set_again_holds_whatever_became_of_the_default_user() {
        let mut bench = Bench::new();
        bench.run("CONFIG SET requirepass secret");
        bench.run("ACL SETUSER default nopass");
        assert!(!users::must_log_in());
        bench.run("CONFIG SET requirepass secret");
        assert!(users::must_log_in());
        users::change(|users| users.set_default_password(b""));
    }

    #[test]
    fn counters_are_reset_everywhere() {
        let reset = |request: &CoreRequest| {
            assert!(matches!(request, CoreRequest::ResetStats));
            vec![CoreResponse::Done, CoreResponse::Done]
        };
        let mut bench = Bench::new();
        bench.set_status(Status { full_syncs: 3, partial_syncs: 2, ..Status::default() });
        assert_eq!(bench.run_with("CONFIG RESETSTAT", reset), "OK");
        assert_eq!(bench.node.status().syncs(), (0, 0));
        bench.node.change_status(|status| status.full_syncs += 1);
        assert_eq!(bench.node.status().syncs(), (1, 0));
    }

    #[test]
    fn the_primary_is_shown_and_saved() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("haypile.conf");
        std::fs::write(&path, "port 9221\n").expect("a file");
        let mut bench = Bench::new();
        bench.node.config_file = Some(path.clone());
        assert_eq!(bench.run("CONFIG GET slave*of"), "{slaveof: }");
        let upstream =
            PrimaryLinkStatus { host: "10.0.0.1".into(), port: 6379, ..PrimaryLinkStatus::default() };
        bench.set_status(Status { following: Some(upstream), ..Status::default() });
        assert_eq!(bench.run("CONFIG GET replicaof"), "{replicaof: 10.0.0.1 6379}");
        assert_eq!(
            bench.run("CONFIG SET replicaof x"),
            "-ERR CONFIG SET failed (possibly related to argument 'replicaof') - can't set immutable config"
        );
        assert_eq!(bench.run("CONFIG REWRITE"), "OK");
        let text = std::fs::read_to_string(&path).expect("the file");
        assert!(text.contains("\nreplicaof 10.0.0.1 6379\n"), "{text}");
        bench.set_status(Status::default());
        assert_eq!(bench.run("CONFIG REWRITE"), "OK");
        let text = std::fs::read_to_string(&path).expect("the file");
        assert!(!text.contains("replicaof"), "{text}");
    }

    #[test]
    fn a_rewrite_keeps_the_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("haypile.conf");
        std::fs::write(&path, "# mine\nport 9221\n").expect("a file");
        let mut bench = Bench::new();
        bench.node.config_file = Some(path.clone());
        bench.configure(|config| config.maxclients = 77);
        assert_eq!(bench.run("CONFIG REWRITE"), "OK");
        let text = std::fs::read_to_string(&path).expect("the file");
        assert!(text.starts_with("# mine\nport 9221\n") && text.contains("maxclients 77"), "{text}");
    }
}
