//! Parses the filters of CLIENT LIST and CLIENT KILL: those of Redis, and those that Valkey has added.

use crate::request::Ctx;
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::slot::TableId;
use haypile_base::util::quoted;
use haypile_commands::acl::users;
use haypile_engine::scheduler::messages::{ClientCondition, ClientFilter};

/// The letters that Valkey knows. Connections here have only some of them.
const FLAGS: &[u8] = b"OSMPxbtRBdcuAUreTIiEN";

/// `spare`: the connection that is left out unless SKIPME says otherwise.
pub fn parse(ctx: &Ctx<'_>, args: &Args<'_>, spare: Option<u64>) -> Result<ClientFilter, ClientError> {
    let (mut filter, mut at) = (ClientFilter { spare, ..ClientFilter::default() }, 2);
    while at < args.len() {
        let (name, value) =
            (args.get(at).to_ascii_lowercase(), args.iter(at + 1).next().ok_or(ClientError::SYNTAX)?);
        let own = || Bytes::copy_from_slice(value);
        match &name[..] {
            b"id" | b"not-id" => {
                let ids = ids(args, at)?;
                at += ids.len() - 1;
                match &name[..] {
                    b"id" => filter.ids = ids,
                    _ => filter.must_not.push(ClientCondition::Ids(ids)),
                }
            }
            b"type" => filter.kind = Some(kind(value)?),
            b"addr" => filter.addr = Some(own()),
            b"laddr" => filter.laddr = Some(own()),
            b"user" => filter.user = Some(user(value)?),
            b"maxage" => filter.max_age_seconds = Some(positive("maxage", value)?),
            b"idle" => filter.must.push(ClientCondition::IdleSeconds(positive("idle", value)?)),
            b"skipme" if args.is(at + 1, "yes") => filter.spare = Some(ctx.session.id),
            b"skipme" if args.is(at + 1, "no") => filter.spare = None,
            name => match name.strip_prefix(b"not-") {
                Some(name) => filter.must_not.push(condition(ctx, "NOT-", name, own())?),
                None => filter.must.push(condition(ctx, "", name, own())?),
            },
        }
        at += 2;
    }
    Ok(filter)
}

/// The ids behind the word at `at`; at least one. Where Valkey and Redis differ, the errors are those of Redis.
fn ids(args: &Args<'_>, at: usize) -> Result<Vec<u64>, ClientError> {
    let ids: Vec<i64> = args.iter(at + 1).map_while(parse_i64).collect();
    let is_of_redis = args.is(at, "id");
    if ids.is_empty() && !is_of_redis {
        Err(ClientError::SYNTAX)
    } else if ids.is_empty() && args.is(1, "list") {
        Err(ClientError::fixed("ERR Invalid client ID"))
    } else if ids.is_empty() || ids.iter().any(|id| *id <= 0) && !(is_of_redis && args.is(1, "list")) {
        Err(ClientError::fixed("ERR client-id should be greater than 0"))
    } else {
        Ok(ids.into_iter().map(|id| u64::try_from(id).unwrap_or(0)).collect())
    }
}

/// A filter that may be negated. `not`: what stood before its name.
fn condition(ctx: &Ctx<'_>, not: &str, name: &[u8], value: Bytes) -> Result<ClientCondition, ClientError> {
    let only = |what: &str, known: &[u8]| match value.iter().all(|letter| known.contains(letter)) {
        true => Ok(value.clone()),
        false => {
            let given = quoted(&value);
            Err(ClientError::new(format!("ERR Unknown {what} found in the provided filter: {given}")))
        }
    };
    Ok(match name {
        b"type" => ClientCondition::Kind(kind(&value)?),
        b"addr" => ClientCondition::Addr(value),
        b"laddr" => ClientCondition::LocalAddr(value),
        b"user" => ClientCondition::User(user(&value)?),
        b"ip" => ClientCondition::Ip(value),
        b"name" => ClientCondition::Name(value),
        b"lib-name" => ClientCondition::LibName(value),
        b"lib-ver" => ClientCondition::LibVersion(value),
        b"flags" => ClientCondition::Flags(only("flags", FLAGS)?),
        b"capa" => ClientCondition::Capabilities(only("capa", b"r")?),
        b"db" => {
            let (table, last) = (integer(&format!("{not}DB"), &value)?, ctx.node.config.databases - 1);
            let out_of_range =
                || ClientError::new(format!("ERR {not}DB number should be between 0 and {last}"));
            ClientCondition::Table(
                u32::try_from(table)
                    .ok()
                    .filter(|table| *table <= last || ctx.node.map.has_table(TableId(*table), last + 1))
                    .ok_or_else(out_of_range)?,
            )
        }
        _ => return Err(ClientError::SYNTAX),
    })
}

fn kind(name: &[u8]) -> Result<Bytes, ClientError> {
    let name = quoted(name);
    match name.to_ascii_lowercase().as_str() {
        "normal" => Ok(Bytes::from_static(b"normal")),
        "master" | "primary" => Ok(Bytes::from_static(b"master")),
        "replica" | "slave" => Ok(Bytes::from_static(b"replica")),
        "pubsub" => Ok(Bytes::from_static(b"pubsub")),
        _ => Err(ClientError::new(format!("ERR Unknown client type '{name}'"))),
    }
}

fn integer(what: &str, value: &[u8]) -> Result<i64, ClientError> {
    parse_i64(value).ok_or_else(|| ClientError::new(format!("ERR {what} is not an integer or out of range")))
}

fn positive(what: &str, value: &[u8]) -> Result<u64, ClientError> {
    let number = u64::try_from(integer(what, value)?).ok().filter(|number| *number > 0);
    number.ok_or_else(|| ClientError::new(format!("ERR {what} should be greater than 0")))
}

fn user(name: &[u8]) -> Result<Bytes, ClientError> {
    let no_user = || ClientError::new(format!("ERR No such user '{}'", quoted(name)));
    users::now().named(name).map(|user| user.name.clone()).ok_or_else(no_user)
}
