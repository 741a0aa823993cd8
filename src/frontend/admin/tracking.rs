//! CLIENT TRACKING and its related subcommands: a client that caches values is told when they change.

use super::spec;
use super::words::fields;
use crate::request::tracking::{Keeps, Redirect, Tracking, shown_redirect};
use crate::request::{Answer, Ctx, cores};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_commands::command::Group::Connection;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{LOADING, NOSCRIPT, STALE};

const OWN: u32 = NOSCRIPT | LOADING | STALE;

pub const TRACKING: Spec = spec(
    Connection,
    "tracking",
    -3,
    OWN,
    "6.0.0",
    "O(1)",
    "Tells this client when keys change that it caches",
);
pub const CACHING: Spec =
    spec(Connection, "caching", 3, OWN, "6.0.0", "O(1)", "Says whether the client caches what it reads next");
pub const GETREDIR: Spec = spec(
    Connection,
    "getredir",
    2,
    OWN,
    "6.0.0",
    "O(1)",
    "Answers which client gets this one's invalidations",
);
pub const TRACKINGINFO: Spec =
    spec(Connection, "trackinginfo", 2, OWN, "6.2.0", "O(1)", "Answers this client's tracking settings");

const OTHER_NODES: ClientError = ClientError::fixed(
    "ERR this node has others run commands: outside a cluster, BCAST cannot tell what changes there",
);

const OTHER_TABLES: ClientError =
    ClientError::fixed("NOPERM this client is confined to one table, and BCAST names the keys of all tables");

/// The options of CLIENT TRACKING.
#[derive(Default)]
struct Wanted {
    redirect: Option<i64>,
    broadcasts: bool,
    prefixes: Vec<Bytes>,
    chosen: bool,
    all_but_chosen: bool,
    noloop: bool,
}

impl Wanted {
    /// `is_forwarded`: another node sends this for its client. With FORWARDED it makes sure that this node sends
    /// invalidations as push messages in either protocol.
    fn parse(args: &Args<'_>, is_forwarded: bool) -> Result<Wanted, ClientError> {
        let (mut wanted, mut at) = (Wanted::default(), 3);
        while at < args.len() {
            let more = at + 1 < args.len();
            match () {
                () if args.is(at, "REDIRECT") && more => {
                    at += 1;
                    let id = number::parse_i64(args.get(at)).ok_or(ClientError::NOT_INTEGER)?;
                    if wanted.redirect.replace(id).is_some() {
                        let why = "ERR A client can only redirect to a single other client";
                        return Err(ClientError::fixed(why));
                    }
                }
                () if args.is(at, "PREFIX") && more => {
                    at += 1;
                    wanted.prefixes.push(Bytes::copy_from_slice(args.get(at)));
                }
                () if args.is(at, "BCAST") => wanted.broadcasts = true,
                () if args.is(at, "OPTIN") => wanted.chosen = true,
                () if args.is(at, "OPTOUT") => wanted.all_but_chosen = true,
                () if args.is(at, "NOLOOP") => wanted.noloop = true,
                () if args.is(at, "FORWARDED") && is_forwarded => {}
                () => return Err(ClientError::SYNTAX),
            }
            at += 1;
        }
        Ok(wanted)
    }

    /// The tracking settings from now on, without the redirection.
    fn tracking(&self, before: Option<&Tracking>) -> Result<Tracking, ClientError> {
        let wrong = |why| Err(ClientError::fixed(why));
        let keeps = match (self.chosen, self.all_but_chosen) {
            (false, false) => Keeps::All,
            (true, false) => Keeps::Chosen,
            (false, true) => Keeps::AllButChosen,
            (true, true) if self.broadcasts => Keeps::Chosen,
            (true, true) => return wrong("ERR You can't specify both OPTIN mode and OPTOUT mode"),
        };
        if !self.broadcasts && !self.prefixes.is_empty() {
            return wrong("ERR PREFIX option requires BCAST mode to be enabled");
        }
        if before.is_some_and(|before| before.prefixes.is_some() != self.broadcasts) {
            return wrong(
                "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then \
                 re-enabling it with a different mode.",
            );
        }
        if self.broadcasts && keeps != Keeps::All {
            return wrong("ERR OPTIN and OPTOUT are not compatible with BCAST");
        }
        let switches =
            |before: &Tracking| keeps != Keeps::All && before.keeps != Keeps::All && keeps != before.keeps;
        if before.is_some_and(switches) {
            return wrong(
                "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then \
                 re-enabling it with a different mode.",
            );
        }
        let mut prefixes = None;
        if self.broadcasts {
            let mut all = before.and_then(|before| before.prefixes.clone()).unwrap_or_default();
            if all.len() + self.prefixes.len() > limits::TRACKED_PREFIXES_PER_CONNECTION_MAX {
                return wrong("ERR too many prefixes");
            }
            no_overlap(&self.prefixes, all.iter())?;
            all.extend(self.prefixes.iter().cloned());
            if self.prefixes.is_empty() {
                all.insert(Bytes::new());
            }
            prefixes = Some(all);
        }
        Ok(Tracking { prefixes, keeps, noloop: self.noloop, ..Tracking::default() })
    }
}

/// Checks that no key matches two prefixes, since the client would get two invalidations for it.
fn no_overlap<'b>(new: &[Bytes], before: impl Iterator<Item = &'b Bytes> + Clone) -> Result<(), ClientError> {
    for (at, prefix) in new.iter().enumerate() {
        let overlaps = |other: &&Bytes| other.starts_with(prefix) || prefix.starts_with(other);
        let found = before.clone().find(overlaps).map(|other| ("an existing", other));
        let found =
            found.or_else(|| new[at + 1..].iter().find(overlaps).map(|other| ("another provided", other)));
        if let Some((which, other)) = found {
            return Err(ClientError::new(format!(
                "ERR Prefix '{}' overlaps with {which} prefix '{}'. Prefixes for a single client must not overlap.",
                quoted(prefix),
                quoted(other)
            )));
        }
    }
    Ok(())
}

pub fn tracking(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let wanted = Wanted::parse(args, ctx.session.is_forwarded)?;
    if args.is(2, "OFF") {
        return Ok(Answer::Track(None));
    } else if !args.is(2, "ON") {
        return Err(ClientError::SYNTAX);
    }
    let tracking = wanted.tracking(ctx.session.tracking.as_deref())?;
    let passes_on = ctx.node.config.slot_forward && ctx.node.map.assigned().is_some();
    if passes_on && wanted.broadcasts && ctx.node.config.cluster.is_empty() {
        return Err(OTHER_NODES);
    }
    if wanted.broadcasts && ctx.session.user.table.is_some() {
        return Err(OTHER_TABLES);
    }
    let Some(id) = wanted.redirect else { return Ok(Answer::Track(Some(Box::new(tracking)))) };
    // No client has a negative number, and none is 0.
    let id = u64::try_from(id).unwrap_or(0);
    Ok(cores::find_redirect_target(id).then(move |_, found| {
        let why = "ERR The client ID you want redirect to does not exist";
        let client = found.into_iter().flatten().next().ok_or(ClientError::fixed(why))?;
        let redirect = Some(Redirect { id, client, broken: false });
        Ok(Answer::Track(Some(Box::new(Tracking { redirect, ..tracking }))))
    }))
}

pub fn caching(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let Some(tracking) = &mut ctx.session.tracking else {
        return Err(ClientError::fixed(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT \
             mode enabled",
        ));
    };
    let (word, keeps) = match () {
        () if args.is(2, "YES") => (("YES", "OPTIN"), Keeps::Chosen),
        () if args.is(2, "NO") => (("NO", "OPTOUT"), Keeps::AllButChosen),
        () => return Err(ClientError::SYNTAX),
    };
    if tracking.keeps != keeps {
        let (word, mode) = word;
        let why = format!("ERR CLIENT CACHING {word} is only valid when tracking is enabled in {mode} mode.");
        return Err(ClientError::new(why));
    }
    tracking.chosen = true;
    Ok(Reply::Ok.into())
}

pub fn getredir(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    Ok(Reply::Int(shown_redirect(ctx.session.tracking.as_deref())).into())
}

pub fn trackinginfo(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let tracking = ctx.session.tracking.as_deref();
    let is = |which: fn(&Tracking) -> bool| tracking.is_some_and(which);
    let flags = [
        ("on", tracking.is_some()),
        ("off", tracking.is_none()),
        ("bcast", is(|of| of.prefixes.is_some())),
        ("optin", is(|of| of.keeps == Keeps::Chosen)),
        ("caching-yes", is(|of| of.keeps == Keeps::Chosen && of.chosen)),
        ("optout", is(|of| of.keeps == Keeps::AllButChosen)),
        ("caching-no", is(|of| of.keeps == Keeps::AllButChosen && of.chosen)),
        ("noloop", is(|of| of.noloop)),
        ("broken_redirect", is(|of| of.redirect.is_some_and(|redirect| redirect.broken))),
    ];
    let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| Reply::text(name)).collect();
    let prefixes = tracking.and_then(|tracking| tracking.prefixes.clone()).into_iter().flatten();
    let facts = [
        ("flags", Reply::Set(flags)),
        ("redirect", Reply::Int(shown_redirect(tracking))),
        ("prefixes", Reply::Array(prefixes.map(Reply::bulk).collect())),
    ];
    Ok(fields(facts).into())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use haypile_base::slot::CoreId;
    use haypile_engine::scheduler::messages::{ClientId, CoreRequest, CoreResponse};

    #[test]
    fn texts_are_those_of_redis() {
        let mut bench = Bench::new();
        for (call, reply) in [
            ("CLIENT GETREDIR", ":-1"),
            ("CLIENT CACHING YES", "-ERR CLIENT CACHING can be called only when"),
            ("CLIENT TRACKING ON", "OK"),
            ("CLIENT GETREDIR", ":0"),
            ("CLIENT TRACKING ON BCAST", "-ERR You can't switch BCAST mode on/off"),
            ("CLIENT TRACKING ON PREFIX a", "-ERR PREFIX option requires BCAST mode"),
            ("CLIENT TRACKING ON OPTIN OPTOUT", "-ERR You can't specify both"),
            ("CLIENT TRACKING ON OPTIN NOLOOP", "OK"),
            ("CLIENT TRACKING ON OPTOUT", "-ERR You can't switch OPTIN/OPTOUT mode"),
            (
                "CLIENT CACHING NO",
                "-ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ),
            ("CLIENT CACHING foo", "-ERR syntax error"),
            ("CLIENT CACHING yes", "OK"),
            ("CLIENT TRACKINGINFO", "{flags: ~[on, optin, caching-yes, noloop], redirect: :0, prefixes: []}"),
            ("CLIENT TRACKING OFF FOO", "-ERR syntax error"),
            ("CLIENT TRACKING OFF", "OK"),
            ("CLIENT TRACKINGINFO", "{flags: ~[off], redirect: :-1, prefixes: []}"),
            ("CLIENT TRACKING ON BCAST OPTIN", "-ERR OPTIN and OPTOUT are not compatible with BCAST"),
            (
                "CLIENT TRACKING ON BCAST PREFIX a PREFIX ab",
                "-ERR Prefix 'a' overlaps with another provided prefix 'ab'.",
            ),
            ("CLIENT TRACKING ON BCAST PREFIX c PREFIX ab", "OK"),
            (
                "CLIENT TRACKING ON BCAST PREFIX abc",
                "-ERR Prefix 'abc' overlaps with an existing prefix 'ab'.",
            ),
            ("CLIENT TRACKINGINFO", "{flags: ~[on, bcast], redirect: :0, prefixes: [ab, c]}"),
            ("CLIENT TRACKING ON BCAST REDIRECT x", "-ERR value is not an integer"),
            ("CLIENT TRACKING ON REDIRECT 1 REDIRECT 2", "-ERR A client can only redirect to a single"),
            ("CLIENT TRACKING ON REDIRECT", "-ERR syntax error"),
            ("CLIENT TRACKING maybe", "-ERR syntax error"),
        ] {
            assert!(bench.run(call).starts_with(reply), "{call}: {}", bench.run(call));
        }
    }

    #[test]
    fn the_target_of_a_redirection_must_exist() {
        let mut bench = Bench::new();
        let client = ClientId { core: CoreId(1), conn: 9 };
        let found =
            |client| move |_: &CoreRequest| vec![CoreResponse::Found(None), CoreResponse::Found(client)];
        let call = "CLIENT TRACKING ON REDIRECT 5";
        assert_eq!(
            bench.run_with(call, found(None)),
            "-ERR The client ID you want redirect to does not exist"
        );
        assert!(bench.session.tracking.is_none());
        assert_eq!(bench.run_with(call, found(Some(client))), "OK");
        assert_eq!(bench.run("CLIENT GETREDIR"), ":5");
        let redirect = bench.session.tracking.expect("it is on").redirect.expect("it has one");
        assert_eq!((redirect.client, redirect.broken), (client, false));
    }
}
