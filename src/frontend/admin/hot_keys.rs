//! HOTKEYS: which keys take the most time and traffic. HAYPILE-TOP: the same and more, for a whole cluster.

use super::{Sub, help, is_cluster, process, row, run_subcommand, spec, tell_all, words};
use crate::request::hot_keys::{HotKeys, TrackingSession};
use crate::request::{Answer, Ctx, FrontCommand, cores};
use haypile_base::error::ClientError;
use haypile_base::limits::hot_keys::{RECORDING_MAX_MS, REPORTED_MAX};
use haypile_base::metrics::ranking::{Name, Ranking, Rankings};
use haypile_base::metrics::recording::{Recording, Subject, Totals};
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Role;
use haypile_base::slot::set::{self, SlotSet};
use haypile_base::slot::{Slot, TableId};
use haypile_commands::acl::User;
use haypile_commands::command::Group::Server;
use haypile_commands::command::Spec;
use haypile_commands::command::flag::{ADMIN, LOADING, NO_MULTI, NOSCRIPT, STALE};
use haypile_engine::scheduler::messages::{CoreRequest, ReplicationRequest};

const FLAGS: u32 = ADMIN | NOSCRIPT;
/// As in Redis.
const COUNT_DEFAULT: u64 = 10;
const SLOTS: u16 = 16384;

pub const COMMANDS: &[FrontCommand] = &[
    row(Server, "hotkeys", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("8.6.0", "Depends on subcommand.", "Commands about hot keys"),
    row(Server, "haypile-top", 3, FLAGS | NO_MULTI | LOADING | STALE, top).docs(
        "0.3.0",
        "O(cores)",
        "Records the busiest keys, clients, users and tables; sent by nodes and haypile top",
    ),
];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "start", -2, FLAGS, "8.6.0", "O(cores)", "Begins to track the hottest keys"),
    spec(Server, "stop", 2, FLAGS, "8.6.0", "O(1)", "Ends tracking, and keeps the results"),
    spec(Server, "get", 2, FLAGS, "8.6.0", "O(cores)", "Answers the hottest keys"),
    spec(Server, "reset", 2, FLAGS, "8.6.0", "O(cores)", "Drops the results"),
    spec(Server, "help", 2, LOADING | STALE, "8.6.1", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] =
    &[("start", start), ("stop", stop), ("get", get), ("reset", reset), ("help", help)];

fn positive(arg: &[u8], most: u64, error: &'static str) -> Result<u64, ClientError> {
    let number = parse_i64(arg).map(i64::cast_unsigned).filter(|number| (1..=most).contains(number));
    number.ok_or(ClientError::fixed(error))
}

fn is_active(session: Option<&TrackingSession>) -> bool {
    session.is_some_and(|of| of.recording.is_active())
}

fn cpu_ms() -> [u64; 2] {
    process::cpu_time().map_or([0; 2], |of| [of.user, of.system].map(|seconds| (seconds * 1000.0) as u64))
}

fn start(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let mut session = ctx.node.hot_keys.session();
    if is_active(session.as_ref()) {
        return Err(ClientError::fixed("ERR hotkey tracking session already in progress"));
    }
    let (metrics, mut at) = metrics(args)?;
    let (mut count, mut duration_ms, mut sample, mut slots) = (COUNT_DEFAULT, None, 1, None);
    while at < args.len() {
        let value = (at + 1 < args.len()).then(|| args.get(at + 1)).ok_or(ClientError::SYNTAX)?;
        if args.is(at, "COUNT") {
            count = positive(value, REPORTED_MAX as u64, "ERR COUNT must be between 1 and 64")?;
        } else if args.is(at, "DURATION") {
            duration_ms =
                Some(1000 * positive(value, 1_000_000, "ERR DURATION must be between 1 and 1000000")?);
        } else if args.is(at, "SAMPLE") {
            sample = positive(value, i32::MAX as u64, "ERR SAMPLE ratio must be positive")? as u32;
        } else if !args.is(at, "SLOTS") {
            return Err(ClientError::SYNTAX);
        } else if slots.is_some() {
            return Err(ClientError::fixed("ERR SLOTS parameter already specified"));
        } else {
            at += slots.insert(selected_slots(ctx, args, at + 1)?).len();
        }
        at += 2;
    }
    let recording = Recording::begin(Subject::HotKeys { sample, slots }, duration_ms);
    *session = Some(TrackingSession {
        recording: recording.clone(),
        metrics,
        count: count as usize,
        began_unix_ms: ctx.now_ms,
        cpu_at_start: cpu_ms(),
        cpu_at_end: None,
    });
    Ok(tell_all(CoreRequest::Record(recording)))
}

/// Also returns where the options begin. As in Redis, an unknown metric is ignored beside a known one.
fn metrics(args: &Args<'_>) -> Result<(Vec<Ranking>, usize), ClientError> {
    if args.len() < 4 || !args.is(2, "METRICS") {
        return Err(ClientError::fixed("ERR METRICS parameter is required"));
    }
    let end = 4 + positive(args.get(3), 2, "ERR METRICS count must be > 0 and <= 2")? as usize;
    if end > args.len() {
        return Err(ClientError::fixed("ERR METRICS count does not match number of metric types provided"));
    }
    let mut metrics = Vec::new();
    for (name, ranking) in [("CPU", Ranking::KeyNanos), ("NET", Ranking::KeyBytes)] {
        match (4..end).filter(|at| args.is(*at, name)).count() {
            0 => {}
            1 => metrics.push(ranking),
            _ => return Err(ClientError::new(format!("ERR METRICS {name} defined more than once!"))),
        }
    }
    if metrics.is_empty() {
        return Err(ClientError::fixed("ERR METRICS no valid metrics passed. Supported: CPU|NET"));
    }
    Ok((metrics, end))
}

fn has_slot(ctx: &Ctx<'_>, slot: Slot) -> bool {
    !is_cluster(ctx) || !matches!(ctx.node.map.role(TableId(0), slot), Role::Moved(_) | Role::Absent)
}

/// `at`: the argument that says how many follow.
fn selected_slots(ctx: &Ctx<'_>, args: &Args<'_>, at: usize) -> Result<SlotSet, ClientError> {
    if !is_cluster(ctx) {
        return Err(ClientError::fixed("ERR SLOTS parameter cannot be used in non-cluster mode"));
    }
    let count = positive(args.get(at), SLOTS.into(), "ERR SLOTS count must be between 1 and 16384")? as usize;
    if at + count >= args.len() {
        return Err(ClientError::fixed("ERR not enough slot numbers provided"));
    }
    let mut slots = SlotSet::new();
    for arg in args.iter(at + 1).take(count) {
        let number = words::integer::<u16>(arg).filter(|of| *of < SLOTS);
        let number = number.ok_or(ClientError::fixed("ERR Invalid or out of range slot"))?;
        if !has_slot(ctx, Slot(number)) {
            return Err(ClientError::new(format!("ERR slot {number} not handled by this node")));
        }
        if !slots.insert(Slot(number)) {
            return Err(ClientError::fixed("ERR duplicate slot number"));
        }
    }
    Ok(slots)
}

fn stop(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let mut session = ctx.node.hot_keys.session();
    let Some(active) = session.as_mut().filter(|of| of.recording.is_active()) else {
        return Ok(Reply::Nil.into());
    };
    active.recording.stop();
    active.cpu_at_end = Some(cpu_ms());
    Ok(Reply::Ok.into())
}

/// Keeps the CPU time of a session whose duration is over.
pub(crate) fn note_end(hot_keys: &HotKeys) {
    if let Some(ended) = hot_keys.session().as_mut().filter(|of| !of.recording.is_active()) {
        ended.cpu_at_end.get_or_insert_with(cpu_ms);
    }
}

fn reset(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    let mut session = ctx.node.hot_keys.session();
    if is_active(session.as_ref()) {
        return Err(ClientError::fixed("ERR hotkey tracking session in progress, stop tracking first"));
    }
    *session = None;
    Ok(Reply::Ok.into())
}

fn get(ctx: &mut Ctx<'_>, _: &Args<'_>) -> Result<Answer, ClientError> {
    note_end(&ctx.node.hot_keys);
    let Some(session) = ctx.node.hot_keys.session().clone() else { return Ok(Reply::Nil.into()) };
    let TrackingSession { recording, metrics, count, began_unix_ms, cpu_at_start, cpu_at_end } = session;
    let Subject::HotKeys { sample, slots } = &recording.subject else { unreachable!("START has made it") };
    let own = || (0..SLOTS).map(Slot).filter(|slot| has_slot(ctx, *slot)).collect();
    let ranges = set::ranges(&slots.clone().unwrap_or_else(own)).into_iter().map(|(first, last)| {
        let ends = if first == last { vec![first] } else { vec![first, last] };
        Reply::Array(ends.iter().map(|slot| Reply::Int(slot.0.into())).collect())
    });
    let mut fields = vec![
        ("tracking-active", Reply::Int(recording.is_active().into())),
        ("sample-ratio", Reply::Int((*sample).into())),
        ("selected-slots", Reply::Array(ranges.collect())),
    ];
    let (Totals { all, selected, sampled }, cpu) = (recording.totals(), cpu_at_end.unwrap_or_else(cpu_ms));
    let (has_samples, has_cpu) = (slots.is_some() && *sample > 1, metrics.contains(&Ranking::KeyNanos));
    let numbers = [
        (has_samples, "sampled-commands-selected-slots-us", sampled.nanos / 1000),
        (slots.is_some(), "all-commands-selected-slots-us", selected.nanos / 1000),
        (true, "all-commands-all-slots-us", all.nanos / 1000),
        (has_samples, "net-bytes-sampled-commands-selected-slots", sampled.bytes),
        (slots.is_some(), "net-bytes-all-commands-selected-slots", selected.bytes),
        (true, "net-bytes-all-commands-all-slots", all.bytes),
        (true, "collection-start-time-unix-ms", began_unix_ms),
        (true, "collection-duration-ms", recording.elapsed_ms()),
        (has_cpu, "total-cpu-time-user-ms", cpu[0].saturating_sub(cpu_at_start[0])),
        (has_cpu, "total-cpu-time-sys-ms", cpu[1].saturating_sub(cpu_at_start[1])),
        (metrics.contains(&Ranking::KeyBytes), "total-net-bytes", sampled.bytes),
    ];
    fields.extend(numbers.iter().filter(|of| of.0).map(|&(_, name, number)| (name, Reply::count(number))));
    let mut rankings = readable(recording.rankings(), &ctx.session.user);
    for ranking in metrics {
        let mut list = rankings.lists.remove(&ranking).unwrap_or_default();
        // As in Redis, a name stands for its keys in all databases.
        list.names.iter_mut().for_each(|(name, _)| name.table = None);
        list.rank(ranking);
        let (field, unit) =
            if ranking == Ranking::KeyNanos { ("by-cpu-time-us", 1000) } else { ("by-net-bytes", 1) };
        let pair =
            |(name, amount): &(Name, u64)| [Reply::bulk(name.bytes()), Reply::count(amount.div_ceil(unit))];
        fields.push((field, Reply::Array(list.names.iter().take(count).flat_map(pair).collect())));
    }
    Ok(Reply::Array(vec![words::fields(fields)]).into())
}

/// Without the keys that this user may not read.
fn readable(mut rankings: Rankings, user: &User) -> Rankings {
    for list in rankings.lists.values_mut() {
        list.names
            .retain(|(name, _)| name.table.is_none_or(|table| user.may_read(TableId(table), name.whole())));
    }
    rankings
}

/// `HAYPILE-TOP <NODE | CLUSTER> milliseconds`.
fn top(ctx: &mut Ctx<'_>, args: &Args<'_>) -> Result<Answer, ClientError> {
    let duration_ms =
        positive(args.get(2), RECORDING_MAX_MS, "ERR the duration must be between 1 and 10000")?;
    let request = match () {
        () if args.is(1, "NODE") => ReplicationRequest::TopOfNode { duration_ms },
        () if args.is(1, "CLUSTER") => ReplicationRequest::TopOfCluster { duration_ms },
        () => return Err(ClientError::SYNTAX),
    };
    Ok(cores::top(request).on_core(ctx.node.replication_lane(), |ctx, rankings| {
        let json = serde_json::to_vec(&readable(rankings, &ctx.session.user));
        Reply::bulk(json.expect("plain fields are always JSON"))
    }))
}
