//! ACL: users and what they may do. Users, rules and checks are defined in `haypile_commands::acl`.

use super::words::{fields, too_many};
use super::{Sub, help, row, run_subcommand, shared, spec};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use bytes::Bytes;
use haypile_base::audit::Subject;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_base::util::secret;
use haypile_base::util::{atomic_file, quoted};
use haypile_commands::acl::log::{self, Entry};
use haypile_commands::acl::selector::{Denied, Selector};
use haypile_commands::acl::{User, Users, commands, users};
use haypile_commands::change::{Change, UserChange};
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::CoreRequest;
use std::path::Path;

const OWN: u32 = NOSCRIPT | LOADING | STALE;
const OTHERS: u32 = OWN | ADMIN;
const PER_USER: &str = "O(N) where N is the number of users";
const PER_RULE: &str = "O(N) where N is the number of rules";

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "acl", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("6.0.0", "Depends on subcommand.", "Commands about users")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "cat", -2, OWN, "6.0.0", "O(1)", "Lists the categories, or the commands of one"),
    spec(Server, "deluser", -3, OTHERS, "6.0.0", "O(1)", "Deletes users, and ends their connections"),
    spec(Server, "dryrun", -4, OTHERS, "7.0.0", "O(1)", "Answers whether a user may run a command"),
    spec(Server, "genpass", -2, OWN, "6.0.0", "O(1)", "Returns a new random password"),
    spec(Server, "getuser", 3, OTHERS, "6.0.0", PER_RULE, "Answers the rules of a user"),
    spec(Server, "help", 2, LOADING | STALE, "6.0.0", "O(1)", "Prints this help"),
    spec(Server, "list", 2, OTHERS, "6.0.0", PER_USER, "Answers the rules of all users as files have them"),
    spec(Server, "load", 2, OTHERS, "6.0.0", PER_USER, "Replaces all users by those of `aclfile`"),
    spec(
        Server,
        "log",
        -2,
        OTHERS,
        "6.0.0",
        "O(N) where N is the number of entries",
        "Answers what users were refused, or forgets it",
    ),
    spec(Server, "save", 2, OTHERS, "6.0.0", PER_USER, "Writes all users to `aclfile`"),
    spec(Server, "setuser", -3, OTHERS, "6.0.0", PER_RULE, "Makes a user, or changes its rules"),
    spec(Server, "users", 2, OTHERS, "6.0.0", PER_USER, "Answers the names of all users"),
    spec(Server, "whoami", 2, OWN, "6.0.0", "O(1)", "Answers the name of the connection's user"),
];

pub(super) const SUBS: &[Sub] = &[
    ("cat", cat),
    ("deluser", delete),
    ("dryrun", dry_run),
    ("genpass", new_password),
    ("getuser", |_, args| {
        Ok(users::now().named(args.get(2)).map_or(Reply::Nil, |user| described(user)).into())
    }),
    ("help", help),
    ("list", |_, _| Ok(Reply::Array(users::now().lines().map(Reply::bulk).collect()).into())),
    ("load", load),
    ("log", show_log),
    ("save", save),
    ("setuser", set),
    ("users", |_, _| Ok(names(&users::now()).into())),
    ("whoami", |ctx, _| Ok(Reply::bulk(ctx.session.user.name.clone()).into())),
];

/// Answers when every core has taken the change, so that no connection has its old rights.
fn change_users(ctx: &Ctx<'_>, change: UserChange) -> Result<Answer, ClientError> {
    if shared::is_in_cluster(ctx) {
        return Ok(shared::change(ctx, Change::Users(change)));
    }
    let reply = users::try_change(|users| change.apply(users))?;
    ctx.session.author().record(Subject::Users, &change.audited());
    Ok(cores::confirmed(CoreRequest::TakeUsers { by: ctx.session.id }).on_cores(|_, _| reply))
}

fn set(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let (name, rules) = (Bytes::copy_from_slice(args.get(2)), args.iter(3).map(Bytes::copy_from_slice));
    change_users(ctx, UserChange::Set { name, rules: rules.collect() })
}

fn delete(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    change_users(ctx, UserChange::Delete(args.iter(2).map(Bytes::copy_from_slice).collect()))
}

fn names(users: &Users) -> Reply {
    Reply::Array(users.iter().map(|user| Reply::bulk(user.name.clone())).collect())
}

fn cat(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let names = match args.len() {
        2 => commands::CATEGORIES.into_iter().map(|name| Reply::text(&name[1..])).collect(),
        3 => {
            let unknown = || ClientError::new(format!("ERR Unknown category '{}'", quoted(args.get(2))));
            let category = commands::category(args.get(2)).ok_or_else(unknown)?;
            let all = commands::all().iter().filter(|command| command.categories & category != 0);
            all.map(|command| Reply::text(&command.name)).collect()
        }
        _ => return Err(too_many(args)),
    };
    Ok(Reply::Array(names).into())
}

fn dry_run(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let shown = |at| quoted(args.get(at));
    let users = users::now();
    let user = users.named(args.get(2));
    let user = user.ok_or_else(|| ClientError::new(format!("ERR User '{}' not found", shown(2))))?;
    let call = args.part(3, args.len() - 3);
    let command = commands::called(&call);
    let command = command.ok_or_else(|| ClientError::new(format!("ERR Command '{}' not found", shown(3))))?;
    if !command.spec.arity_allows(call.len()) {
        return Err(ClientError::wrong_arity(&command.name));
    }
    let why = match user.check_command_in(Some(ctx.session.table), command, &call) {
        Ok(()) => return Ok(Reply::Ok.into()),
        Err(Denied::Command) => format!("run the '{}' command", command.name),
        Err(Denied::Database(at)) => format!("access database {}", shown(3 + at)),
        Err(Denied::Key(at)) => format!("access the '{}' key", shown(3 + at)),
        Err(Denied::Channel(at)) => format!("access the '{}' channel", shown(3 + at)),
        Err(Denied::Unnamed(_)) => "access every key".to_owned(),
    };
    Ok(Reply::bulk(format!("User {} has no permissions to {why}", shown(2))).into())
}

fn new_password(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    const BITS_MAX: i64 = 4096;
    let bits = match args.len() {
        2 => 256,
        3 => number::parse_i64(args.get(2)).ok_or(ClientError::NOT_INTEGER)?,
        _ => return Err(too_many(args)),
    };
    if !(1..=BITS_MAX).contains(&bits) {
        return Err(ClientError::new(format!(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to \
             {BITS_MAX}"
        )));
    }
    let digits = secret::random_digits((bits as usize).div_ceil(4));
    Ok(Reply::bulk(digits.map_err(|_| ClientError::fixed("ERR the system has no random numbers"))?).into())
}

fn described(user: &User) -> Reply {
    let flags = user.flags().into_iter().map(Reply::text).collect();
    let passwords = user.passwords.iter().map(|password| Reply::bulk(password.to_string())).collect();
    let (root, others) = user.selectors.split_first().expect("there is always one");
    let mut facts = vec![("flags", Reply::Set(flags)), ("passwords", Reply::Array(passwords))];
    facts.extend(selector(root));
    let others = others.iter().map(|other| fields(selector(other))).collect();
    facts.push(("selectors", Reply::Array(others)));
    fields(facts)
}

fn selector(selector: &Selector) -> Vec<(&'static str, Reply)> {
    let mut facts = vec![
        ("commands", Reply::bulk(selector.describe_commands())),
        ("keys", Reply::bulk(selector.describe_keys())),
        ("channels", Reply::bulk(selector.describe_channels())),
    ];
    // Clients of Redis do not know this field of Valkey's.
    facts.extend(selector.databases.iter().map(|only| ("databases", Reply::bulk(only.describe()))));
    facts
}

fn show_log(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    const SHOWN: i64 = 10;
    let count = match args.len() {
        2 => SHOWN,
        3 if args.is(2, "reset") => {
            log::clear();
            return Ok(Reply::Ok.into());
        }
        3 => number::parse_i64(args.get(2)).ok_or(ClientError::NOT_INTEGER)?,
        _ => return Err(too_many(args)),
    };
    let entries = log::newest(usize::try_from(count).unwrap_or(0));
    Ok(Reply::Array(entries.into_iter().map(|entry| logged(entry, ctx.now_ms)).collect()).into())
}

fn logged(entry: Entry, now_ms: u64) -> Reply {
    let Entry { id, count, created_ms, last } = entry;
    fields([
        ("count", Reply::count(count)),
        ("reason", Reply::text(last.reason.word())),
        ("context", Reply::text(last.context)),
        ("object", Reply::bulk(last.object)),
        ("username", Reply::bulk(last.user)),
        ("age-seconds", Reply::Double(now_ms.saturating_sub(last.at_ms) as f64 / 1000.0)),
        ("client-info", Reply::bulk(last.client)),
        ("entry-id", Reply::count(id)),
        ("timestamp-created", Reply::count(created_ms)),
        ("timestamp-last-updated", Reply::count(last.at_ms)),
    ])
}

const NO_FILE: ClientError = ClientError::fixed(
    "ERR This Redis instance is not configured to use an ACL file. You may want to specify users via the ACL SETUSER \
     command and then issue a CONFIG REWRITE (assuming you have a Redis configuration file set) in order to store \
     users in the Redis configuration.",
);

fn file<'c>(ctx: &'c Ctx<'_>) -> Result<&'c str, ClientError> {
    Some(&ctx.node.config.aclfile[..]).filter(|file| !file.is_empty()).ok_or(NO_FILE)
}

/// Like CONFIG REWRITE, this blocks the core for the disk: it is a small file on an operator's request.
fn load(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let file = file(ctx)?;
    let text = std::fs::read(file).map_err(|error| {
        ClientError::new(format!("ERR Error loading ACLs, opening file '{file}': {error}"))
    })?;
    let (userpass, userblacklist) = (ctx.node.config.userpass.clone(), ctx.node.config.userblacklist.clone());
    change_users(ctx, UserChange::Load { text: text.into(), file: file.to_owned(), userpass, userblacklist })
}

fn save(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let file = file(ctx)?;
    let text: Vec<u8> = users::now().lines().flat_map(|line| [&line[..], b"\n"].concat()).collect();
    atomic_file::replace(&atomic_file::link_target(Path::new(file)), &text).map_err(|error| {
        tracing::warn!(file, %error, "the users cannot be saved");
        ClientError::fixed(
            "ERR There was an error trying to save the ACLs. Please check the server logs for more information",
        )
    })?;
    Ok(Reply::Ok.into())
}
