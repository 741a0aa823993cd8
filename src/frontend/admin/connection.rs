//! Commands that set up a connection: authentication, database, protocol. Must not know how replies are
//! written or when the socket closes.

use super::transactions::forget_watched;
use super::words::fields;
use super::{REDIS_VERSION, client, is_cluster, row};
use crate::request::{Answer, Ctx, FrontCommand, acl_log};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_base::user_names::{DEFAULT, LIMITED};
use haypile_base::util::quoted;
use haypile_commands::acl::users;
use haypile_commands::command::Group::Connection;
use haypile_commands::command::flag::{
    ALLOW_BUSY, FAST, LOADING, NO_AUTH, NOSCRIPT, RUNS_IN_MULTI, STALE, WHILE_SUBSCRIBED,
};
use haypile_commands::pubsub::subscriptions::Counts;

/// Flags of commands that may be sent before AUTH.
const OPEN: u32 = NOSCRIPT | LOADING | STALE | FAST | NO_AUTH | ALLOW_BUSY;

pub const COMMANDS: &[FrontCommand] = &[
    row(Connection, "ping", -1, FAST | WHILE_SUBSCRIBED, ping).docs(
        "1.0.0",
        "O(1)",
        "Answers PONG, or the message given",
    ),
    row(Connection, "echo", 2, LOADING | STALE | FAST, echo).docs(
        "1.0.0",
        "O(1)",
        "Answers the message given",
    ),
    row(Connection, "quit", -1, OPEN | RUNS_IN_MULTI | WHILE_SUBSCRIBED, quit).docs(
        "1.0.0",
        "O(1)",
        "Closes the connection",
    ),
    row(Connection, "reset", 1, OPEN | RUNS_IN_MULTI | WHILE_SUBSCRIBED, reset).docs(
        "6.2.0",
        "O(1)",
        "Resets the connection",
    ),
    row(Connection, "select", 2, LOADING | STALE | FAST, select).docs(
        "1.0.0",
        "O(1)",
        "Chooses the database",
    ),
    row(Connection, "auth", -2, OPEN, auth).docs("1.0.0", "O(1)", "Gives the password"),
    row(Connection, "hello", -1, OPEN, hello).docs(
        "6.0.0",
        "O(1)",
        "Chooses the protocol, and tells about the server",
    ),
];

const WRONG_PASS: ClientError =
    ClientError::fixed("WRONGPASS invalid username-password pair or user is disabled.");
const NO_PASSWORD_SET: ClientError = ClientError::fixed(
    "ERR AUTH <password> called without any password configured for the default user. \
     Are you sure your configuration is correct?",
);
const HELLO_NOAUTH: ClientError = ClientError::fixed(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> \
     AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version \
     at the same time",
);

fn ping(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    match args.len() {
        1 | 2 if ctx.session.only_listens() => {
            // In the form of a message.
            let text = args.iter(1).next().unwrap_or_default();
            Ok(Reply::Array(vec![Reply::text("pong"), Reply::copied(text)]).into())
        }
        1 => Ok(Reply::Simple("PONG").into()),
        2 => Ok(Reply::copied(args.get(1)).into()),
        _ => Err(ClientError::wrong_arity("ping")),
    }
}

fn echo(_: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Reply::copied(args.get(1)).into())
}

fn quit(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    // Other cores would count them between the reply and the close.
    ctx.session.subscriptions = Counts::default();
    Ok(Answer::Close(Reply::Ok))
}

fn reset(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    ctx.session.reset(&users::now());
    Ok(forget_watched(ctx.session, Reply::Simple("RESET")))
}

fn select(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let index = number::parse_i64(args.get(1)).ok_or(ClientError::NOT_INTEGER)?;
    if i32::try_from(index).is_err() {
        return Err(ClientError::fixed(
            "ERR value is out of range, value must between -2147483648 and 2147483647",
        ));
    }
    if is_cluster(ctx) && index != 0 {
        return Err(ClientError::fixed("ERR SELECT is not allowed in cluster mode"));
    }
    ctx.session.table = match u32::try_from(index) {
        // If this node lacks the table, the commands behind the SELECT must not run in another table: they
        // are all refused.
        Ok(table) if ctx.session.is_forwarded && ctx.node.map.assigned().is_some() => TableId(table),
        // In a cluster, the first command that uses a database adds its table.
        Ok(table) if ctx.node.map.own().is_some() && table < ctx.node.config.databases => TableId(table),
        _ => match database(ctx, index) {
            Err(error) if ctx.session.is_forwarded => return Ok(Answer::Close(error.into())),
            table => table?,
        },
    };
    Ok(Reply::Ok.into())
}

/// The table with this number, if it exists.
pub(super) fn database(ctx: &Ctx<'_>, index: i64) -> Result<TableId, ClientError> {
    u32::try_from(index)
        .ok()
        .map(TableId)
        .filter(|table| ctx.node.map.has_table(*table, ctx.node.config.databases))
        .ok_or(ClientError::fixed("ERR DB index is out of range"))
}

fn auth(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    match args.len() {
        2 => log_in_without_name(ctx, args)?,
        3 => log_in(ctx, args.get(1), args.get(2), args)?,
        _ => return Err(ClientError::SYNTAX),
    }
    Ok(Reply::Ok.into())
}

fn log_in_without_name(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<(), ClientError> {
    let is_open = users::now().default_user().no_password;
    if !is_open && try_log_in(ctx, DEFAULT, args.get(1)) {
        return Ok(());
    }
    // As in Pika, the password tells which of two users this is.
    if ctx.node.config.userpass.is_set() && try_log_in(ctx, LIMITED, args.get(1)) {
        return Ok(());
    }
    if is_open { Err(NO_PASSWORD_SET) } else { log_in(ctx, DEFAULT, args.get(1), args) }
}

/// Gives the session the rights of a user, if the password is right.
pub(super) fn log_in(
    ctx: &mut Ctx<'_>,
    user: &[u8],
    password: &[u8],
    args: &Args<'_>,
) -> Result<(), ClientError> {
    if try_log_in(ctx, user, password) {
        return Ok(());
    }
    acl_log::note_login(ctx, user, args.get(0));
    Err(WRONG_PASS)
}

fn try_log_in(ctx: &mut Ctx<'_>, user: &[u8], password: &[u8]) -> bool {
    let Some(user) = users::now().log_in(user, password) else { return false };
    ctx.session.table = user.table.unwrap_or(ctx.session.table);
    (ctx.session.user, ctx.session.authenticated) = (user, true);
    true
}

fn hello(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let protocol = args.iter(1).next().map_or(Ok(ctx.session.protocol), protocol)?;
    let (mut login, mut name, mut at) = (None, None, 2);
    while at < args.len() {
        let more = args.len() - at - 1;
        if args.is(at, "AUTH") && more >= 2 {
            login = Some((args.get(at + 1), args.get(at + 2)));
            at += 3;
        } else if args.is(at, "SETNAME") && more >= 1 {
            client::check_name(args.get(at + 1))?;
            name = Some(args.get(at + 1));
            at += 2;
        } else {
            let option = quoted(args.get(at));
            return Err(ClientError::new(format!("ERR Syntax error in HELLO option '{option}'")));
        }
    }
    if let Some((user, password)) = login {
        log_in(ctx, user, password, args)?;
    }
    if !ctx.session.authenticated && users::must_log_in() {
        return Err(HELLO_NOAUTH);
    }
    if let Some(name) = name {
        ctx.session.name = Bytes::copy_from_slice(name);
    }
    ctx.session.protocol = protocol;
    Ok(greeting(ctx).into())
}

fn protocol(version: &[u8]) -> Result<Protocol, ClientError> {
    match number::parse_i64(version) {
        Some(2) => Ok(Protocol::Resp2),
        Some(3) => Ok(Protocol::Resp3),
        Some(_) => Err(ClientError::fixed("NOPROTO unsupported protocol version")),
        None => Err(ClientError::fixed("ERR Protocol version is not an integer or out of range")),
    }
}

fn greeting(ctx: &Ctx<'_>) -> Reply {
    let mode = if is_cluster(ctx) { "cluster" } else { "standalone" };
    let role = if ctx.node.status().following.is_some() { "replica" } else { "master" };
    fields([
        ("server", Reply::text("redis")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Int(ctx.session.protocol.number())),
        ("id", Reply::Int(ctx.session.id as i64)),
        ("mode", Reply::text(mode)),
        ("role", Reply::text(role)),
        ("modules", super::module::list()),
    ])
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use haypile_base::resp::args::{Args, Span};
    use haypile_base::resp::encode::Protocol;
    use haypile_base::slot::TableId;
    use haypile_base::slot::assignment::Assignment;
    use haypile_base::util::secret::Hashed;
    use haypile_commands::acl::User;
    use haypile_commands::acl::users::{self, NamedTable};
    use haypile_replication::protocol::status::{PrimaryLinkStatus, Status};
    use std::sync::Arc;

    #[test]
    fn only_nodes_that_share_slots_choose_tables_that_are_not_here() {
        let mut bench = Bench::new();
        assert_eq!(bench.run("HAYPILE-FORWARDED"), "OK");
        assert_eq!(bench.run("SELECT 500"), "close -ERR DB index is out of range");
        bench.node.map = bench.node.map.assign(Some(Arc::new(Assignment::default())));
        assert_eq!(bench.run("SELECT 500"), "OK");
        let ann = User::with_rights(b"ann", b"~* &* +@all -@admin").expect("there are such rules");
        let spans = [Span { start: 0, len: 17 }];
        assert!(ann.check(&Args::new(b"HAYPILE-FORWARDED", &spans)).is_err());
    }

    #[test]
    fn hello_tells_the_role() {
        let mut bench = Bench::new();
        assert!(bench.run("HELLO").contains("role: master"));
        bench.set_status(Status { following: Some(PrimaryLinkStatus::default()), ..Status::default() });
        assert!(bench.run("HELLO").contains("role: replica"));
    }

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("PING", "+PONG"),
            ("PING hello", "hello"),
            ("PING a b", "-ERR wrong number of arguments for 'ping' command"),
            ("ECHO x", "x"),
            ("SELECT 99", "-ERR DB index is out of range"),
            ("SELECT a", "-ERR value is not an integer or out of range"),
            (
                "SELECT 99999999999",
                "-ERR value is out of range, value must between -2147483648 and 2147483647",
            ),
            ("SELECT -1", "-ERR DB index is out of range"),
            ("SELECT 3", "OK"),
            (
                "AUTH x",
                "-ERR AUTH <password> called without any password configured for the default user. Are you \
                 sure your configuration is correct?",
            ),
            ("AUTH default x", "OK"),
            ("AUTH foo bar", "-WRONGPASS invalid username-password pair or user is disabled."),
            ("AUTH a b c", "-ERR syntax error"),
            ("HELLO 4", "-NOPROTO unsupported protocol version"),
            ("HELLO a", "-ERR Protocol version is not an integer or out of range"),
            ("HELLO 3 FOO", "-ERR Syntax error in HELLO option 'FOO'"),
            ("HELLO 3 auth default", "-ERR Syntax error in HELLO option 'auth'"),
            ("HELLO 3 AUTH default x SETNAME", "-ERR Syntax error in HELLO option 'SETNAME'"),
            ("HELLO 3 AUTH bad bad", "-WRONGPASS invalid username-password pair or user is disabled."),
            ("RESET", "+RESET"),
            ("QUIT", "close OK"),
        ] {
            assert_eq!(bench.run(call), reply, "{call}");
        }
    }

    #[test]
    fn a_client_that_opens_a_table_by_its_name_stays_there() {
        let mut bench = Bench::new();
        assert!(bench.run("AUTH orders secret").starts_with("-WRONGPASS"), "there is no such table yet");
        let (name, password) = ("orders".to_owned(), Hashed::of(b"secret"));
        users::change(|users| users.set_tables([NamedTable { name, number: TableId(3), password }]));
        assert!(bench.run("AUTH orders wrong").starts_with("-WRONGPASS"));
        assert_eq!((bench.run("AUTH orders secret"), bench.session.table), ("OK".into(), TableId(3)));
        let refused = |call: &str| {
            let words: Vec<&[u8]> = call.split(' ').map(str::as_bytes).collect();
            let (mut bytes, mut spans) = (Vec::new(), Vec::new());
            for word in words {
                spans.push(Span { start: bytes.len() as u32, len: word.len() as u32 });
                bytes.extend_from_slice(word);
            }
            bench.session.user.check(&Args::new(&bytes, &spans)).is_err()
        };
        for call in [
            "GET k",
            "SET k v",
            "SCAN 0",
            "KEYS *",
            "FLUSHDB",
            "DBSIZE",
            "EVAL x 0",
            "SCRIPT LOAD x",
            "MULTI",
            "SORT k",
            "PUBLISH orders:new x",
            "INFO",
            "BLPOP k 0",
        ] {
            assert!(!refused(call), "{call}");
        }
        for call in [
            "SELECT 0",
            "MOVE k 0",
            "COPY k l DB 0",
            "SWAPDB 0 3",
            "FLUSHALL",
            "PUBLISH others x",
            "SUBSCRIBE __keyspace@0__:k",
            "PSUBSCRIBE *",
            "CONFIG GET *",
            "CLIENT LIST",
            "MONITOR",
            "ACL LIST",
            "FUNCTION FLUSH",
            "SCRIPT KILL",
            "PUBSUB CHANNELS",
            "PKCLUSTER INFO TABLE",
            "HAYPILE-SCRIPT a b c d e f",
        ] {
            assert!(refused(call), "{call}");
        }
        users::change(|users| users.set_tables([]));
        assert!(bench.run("AUTH orders secret").starts_with("-WRONGPASS"));
    }

    #[test]
    fn with_a_password_nothing_is_known_before_it_is_given() {
        let mut bench = Bench::new();
        users::change(|users| users.set_default_password(b"sekret"));
        bench.session.reset(&users::now());
        for (call, reply) in [
            ("AUTH x", "-WRONGPASS"),
            ("AUTH sekre", "-WRONGPASS"),
            ("AUTH sekretsekret", "-WRONGPASS"),
            ("AUTH bad sekret", "-WRONGPASS"),
            ("HELLO 3", "-NOAUTH HELLO must be called with the client already authenticated"),
            ("HELLO 3 SETNAME x", "-NOAUTH HELLO"),
            ("HELLO 9", "-NOPROTO"),
        ] {
            assert!(bench.run(call).starts_with(reply), "{call}");
            assert!(!bench.session.authenticated, "{call}");
        }
        assert!(
            bench.run("HELLO 3 AUTH default sekret SETNAME n").starts_with("{server: redis, version: 7.")
        );
        assert!(bench.session.authenticated);
        assert_eq!(bench.session.name, "n");
        assert_eq!(bench.session.protocol, Protocol::Resp3);
        assert_eq!(bench.run("AUTH sekret"), "OK");
        assert_eq!(bench.run("RESET"), "+RESET");
        assert!(!bench.session.authenticated);
    }

    #[test]
    fn reset_goes_back_to_the_first_database() {
        let mut bench = Bench::new();
        bench.run("SELECT 5");
        assert_eq!(bench.session.table, TableId(5));
        bench.run("RESET");
        assert_eq!(bench.session.table, TableId(0));
    }

    #[test]
    fn a_cluster_has_one_database() {
        let mut bench = Bench::cluster(2);
        assert_eq!(bench.run("SELECT 1"), "-ERR SELECT is not allowed in cluster mode");
        assert_eq!(bench.run("SELECT 0"), "OK");
        assert!(bench.run("HELLO").contains("mode: cluster"));
    }
}
