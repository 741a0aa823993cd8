//! Commands on sets.

use super::answer::{Answer, allow, scan};
use super::draws::draw;
use super::look_ups::{in_batches, indexes_of, is_better_read};
use super::options::{intersection_limit, pop_count, random_count};
use super::zset_combine::{Combination, large};
use super::{Group, Handler, KeyArg, KeyArgs, KeyCommand, Keys, Spec, flag, name_fits};
use crate::types::map::{spend_looking, spend_reading};
use crate::types::set::Set;
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::{Reply, Shape};
use haypile_storage::store::tx::{KeyRef, Tx};
use rustc_hash::FxHashSet;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "sadd", -3, WRITE | flag::DENYOOM | flag::FAST)
        .complexity("O(N) in the members given")
        .summary("Adds members")
        .run(sadd),
    Spec::of(ONE_KEY, "srem", -3, WRITE | flag::FAST)
        .complexity("O(N) in the members given")
        .summary("Removes members")
        .run(srem),
    Spec::of(ONE_KEY, "sismember", 3, READ | flag::FAST)
        .summary("Tells whether a member exists")
        .run(sismember),
    Spec::of(ONE_KEY, "smismember", -3, READ | flag::FAST)
        .since("6.2.0")
        .complexity("O(N) in the members asked for")
        .summary("Tells which members exist")
        .run(smismember),
    Spec::of(ONE_KEY, "scard", 2, READ | flag::FAST).summary("Number of members").run(scard),
    Spec::of(ONE_KEY, "smembers", 2, READ | flag::LONG_REPLY)
        .complexity("O(N) in the size of the set")
        .summary("All members")
        .run(smembers),
    Spec::of(ONE_KEY, "spop", -2, WRITE | flag::FAST)
        .complexity("O(N) in the members answered")
        .summary("Removes and returns random members")
        .run(spop),
    Spec::of(ONE_KEY, "srandmember", -2, READ | flag::LONG_REPLY)
        .complexity("O(N) in the members answered")
        .summary("Returns random members")
        .run(srandmember),
    Spec::of(ONE_KEY, "sscan", -3, READ)
        .since("2.8.0")
        .complexity("O(1) for every call")
        .summary("Iterates over the members")
        .run(sscan),
    Spec::of(ONE_KEY, "smove", 4, WRITE | flag::FAST | flag::ANY_VALUES)
        .keys(Keys::Span { first: 1, last: 2, step: 1 })
        .summary("Moves a member to another set")
        .run(smove),
    combining("sinter", "Members that all of the sets have", |tx, args| answer(tx, args, Combination::Inter)),
    combining("sunion", "Members that any of the sets has", |tx, args| answer(tx, args, Combination::Union)),
    combining("sdiff", "Members of the first set that no other has", |tx, args| {
        answer(tx, args, Combination::Diff)
    }),
    storing("sinterstore", "As SINTER, into a key", |tx, args| store(tx, args, Combination::Inter)),
    storing("sunionstore", "As SUNION, into a key", |tx, args| store(tx, args, Combination::Union)),
    storing("sdiffstore", "As SDIFF, into a key", |tx, args| store(tx, args, Combination::Diff)),
    Spec::of(ONE_KEY, "sintercard", -3, READ | flag::ANY_VALUES)
        .keys(Keys::Find(counted_keys))
        .since("7.0.0")
        .complexity(COMBINING)
        .summary("Number of members that all of the sets have")
        .run(sintercard),
];

const ONE_KEY: Spec = Spec { group: Group::Set, ..super::ONE_KEY };
const ALL: Keys = Keys::Span { first: 1, last: -1, step: 1 };
const READ: u32 = flag::READONLY;
const WRITE: u32 = flag::WRITE;
const COMBINING: &str = "O(N) in the sizes of the sets";

const fn combining(name: &'static str, summary: &'static str, run: Handler) -> KeyCommand {
    Spec::of(ONE_KEY, name, -2, READ | flag::ANY_VALUES)
        .keys(ALL)
        .complexity(COMBINING)
        .summary(summary)
        .run(run)
}

const fn storing(name: &'static str, summary: &'static str, run: Handler) -> KeyCommand {
    let flags = WRITE | flag::DENYOOM | flag::ANY_VALUES;
    Spec::of(ONE_KEY, name, -3, flags).keys(ALL).complexity(COMBINING).summary(summary).run(run)
}

fn sadd(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let mut set = Set::open(tx, tx.key(args.get(1)))?;
    let members = (2..args.len()).map(|at| args.get(at));
    let appended = if members.len() > 2 { set.append(tx, members)? } else { 0 };
    let mut added = appended as i64;
    tx.for_each_together(args.iter(2 + appended), |tx, member| {
        added += i64::from(set.insert(tx, name_fits(member)?)?);
        Ok(())
    })?;
    set.save(tx)?;
    if added > 0 {
        tx.notify(Classes::SET, "sadd", tx.key(args.get(1)));
    }
    Ok(Reply::Int(added))
}

fn srem(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(mut set) = Set::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    let mut removed = 0;
    tx.for_each_together(args.iter(2), |tx, member| {
        removed += i64::from(set.remove(tx, member)?);
        Ok(())
    })?;
    set.save(tx)?;
    if removed > 0 {
        tx.notify(Classes::SET, "srem", tx.key(args.get(1)));
    }
    Ok(Reply::Int(removed))
}

fn sismember(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let set = Set::load(tx, tx.key(args.get(1)))?;
    Ok(Reply::Int(is_member(tx, set.as_ref(), args.get(2))?))
}

fn smismember(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let set = Set::load(tx, tx.key(args.get(1)))?;
    let found =
        tx.map_together(args.iter(2), |tx, member| is_member(tx, set.as_ref(), member).map(Reply::Int))?;
    Ok(Reply::Array(found))
}

fn is_member(tx: &mut Tx<'_>, set: Option<&Set<'_>>, member: &[u8]) -> Result<i64, Stop> {
    match set {
        Some(set) => Ok(i64::from(set.contains(tx, member)?)),
        None => Ok(0),
    }
}

fn scard(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    match Set::load(tx, tx.key(args.get(1)))? {
        Some(set) => Ok(Reply::count(set.len()?)),
        None => Ok(Reply::Int(0)),
    }
}

fn replied(members: Vec<Bytes>) -> Reply {
    Reply::Set(members.into_iter().map(Reply::bulk).collect())
}

fn smembers(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let Some(set) = Set::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Set(Vec::new())) };
    let mut answer = Answer::new(tx, Shape::Set, set.len()?)?;
    set.visit(tx, &mut |member| answer.push_copied(member).map(|()| true))?;
    answer.finish()
}

fn spop(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let count = match args.len() {
        2 => None,
        3 => Some(pop_count(args.get(2))?),
        _ => return Err(ClientError::SYNTAX.into()),
    };
    let Some(mut set) = Set::load(tx, tx.key(args.get(1)))? else {
        return Ok(count.map_or(Reply::Nil, |_| Reply::Set(Vec::new())));
    };
    let chosen = match count {
        None => vec![set.random(tx)?],
        Some(0) => return Ok(Reply::Set(Vec::new())),
        Some(count) if count >= set.len()? => {
            let all = set.members(tx)?;
            tx.delete(tx.key(args.get(1)));
            tx.notify(Classes::SET, "spop", tx.key(args.get(1)));
            tx.notify(Classes::GENERIC, "del", tx.key(args.get(1)));
            return Ok(replied(all));
        }
        Some(count) => set.sample(tx, count)?,
    };
    for member in &chosen {
        set.remove(tx, member)?;
    }
    set.save(tx)?;
    tx.notify(Classes::SET, "spop", tx.key(args.get(1)));
    Ok(match count {
        None => Reply::bulk(chosen.into_iter().next().expect("one was chosen")),
        Some(_) => replied(chosen),
    })
}

fn srandmember(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if args.len() > 3 {
        return Err(ClientError::SYNTAX.into());
    }
    if args.len() == 2 {
        let Some(set) = Set::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Nil) };
        return set.random(tx).map(Reply::bulk);
    }
    let count = random_count(args.get(2))?;
    let Some(set) = Set::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Array(Vec::new())) };
    if let Ok(count) = u64::try_from(count) {
        allow(tx, count.min(set.len()?))?;
        return Ok(Reply::bulks(set.sample(tx, count)?));
    }
    let mut answer = Answer::new(tx, Shape::Array, count.unsigned_abs())?;
    let push = |member: &Bytes| answer.push(Reply::bulk(member.clone()));
    draw(tx, set.len()?, count.unsigned_abs(), |tx, count| set.sample(tx, count), Bytes::len, push)?;
    answer.finish()
}

fn sscan(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    scan(tx, args, false, Set::load, |tx, set, cursor, options, found| {
        set.scan(tx, cursor, options.count, &mut |member| {
            if options.wants(member) {
                found.push(Reply::copied(member));
            }
        })
    })
}

fn smove(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (from, to, member) = (tx.key(args.get(1)), tx.key(args.get(2)), args.get(3));
    if tx.row(from)?.is_none() {
        return Ok(Reply::Int(0));
    }
    let source = Set::load(tx, from)?;
    let target = Set::load(tx, to)?;
    let Some(mut source) = source else { return Ok(Reply::Int(0)) };
    if from == to {
        return Ok(Reply::Int(i64::from(source.contains(tx, member)?)));
    }
    if !source.remove(tx, member)? {
        return Ok(Reply::Int(0));
    }
    source.save(tx)?;
    tx.notify(Classes::SET, "srem", from);
    let mut target = match target {
        Some(target) => target,
        None => Set::open(tx, to)?,
    };
    let added = target.insert(tx, member)?;
    target.save(tx)?;
    if added {
        tx.notify(Classes::SET, "sadd", to);
    }
    Ok(Reply::Int(1))
}

/// The sets of several keys; `None` for keys that do not exist.
fn load_all<'k>(
    tx: &mut Tx<'_>,
    names: impl Iterator<Item = &'k [u8]>,
) -> Result<Vec<Option<Set<'k>>>, Stop> {
    tx.map_together(names, |tx, name| {
        let key: KeyRef<'k> = tx.key(name);
        let set = Set::load(tx, key)?;
        if let Some(set) = &set {
            spend_reading(tx, set.len()?)?;
        }
        Ok(set)
    })
}

/// Keeps those of the members that a set has, or with `is_member` false those that it lacks.
fn retain(tx: &mut Tx<'_>, members: &mut Vec<Bytes>, set: &Set<'_>, is_member: bool) -> Result<(), Stop> {
    let found = if is_better_read(set.len()?, members.len()) {
        let indexes = indexes_of(tx, members.iter().map(|member| &member[..]))?;
        let mut found = vec![false; members.len()];
        set.visit(tx, &mut |member| {
            indexes.get(member).into_iter().for_each(|at| found[*at] = true);
            Ok(true)
        })?;
        found
    } else {
        tx.map_together(members.iter(), |tx, member| {
            spend_looking(tx, set.len()?)?;
            set.contains(tx, member)
        })?
    };
    let mut found = found.into_iter();
    members.retain(|_| found.next() == Some(is_member));
    Ok(())
}

fn combine(tx: &mut Tx<'_>, sets: Vec<Option<Set<'_>>>, how: Combination) -> Result<Vec<Bytes>, Stop> {
    match how {
        Combination::Inter => intersection(tx, sets, u64::MAX),
        Combination::Union => {
            let (mut seen, mut members) = (FxHashSet::default(), Vec::new());
            for set in sets.iter().flatten() {
                for member in set.members(tx)? {
                    if seen.insert(member.clone()) {
                        members.push(member);
                    }
                }
            }
            Ok(members)
        }
        Combination::Diff => {
            let mut sets = sets.into_iter();
            let Some(Some(first)) = sets.next() else { return Ok(Vec::new()) };
            let mut members = first.members(tx)?;
            sets.flatten().try_for_each(|other| retain(tx, &mut members, &other, false))?;
            Ok(members)
        }
    }
}

/// Up to `limit` members that all sets have. Iterates over the smallest set and looks its members up in the
/// others.
fn intersection(tx: &mut Tx<'_>, sets: Vec<Option<Set<'_>>>, limit: u64) -> Result<Vec<Bytes>, Stop> {
    let Some(mut sets) = sets.into_iter().collect::<Option<Vec<_>>>() else { return Ok(Vec::new()) };
    let mut sizes = Vec::with_capacity(sets.len());
    for set in &sets {
        sizes.push(set.len()?);
    }
    let smallest = (0..sets.len()).min_by_key(|at| sizes[*at]).expect("there is at least one key");
    let smallest = sets.swap_remove(smallest);
    in_batches(limit, |cursor, count| {
        let (mut batch, mut next) = (Vec::new(), 0);
        if cursor == 0 && count >= smallest.len()? {
            batch = smallest.members(tx)?;
        } else {
            next =
                smallest.scan(tx, cursor, count, &mut |member| batch.push(Bytes::copy_from_slice(member)))?;
        }
        sets.iter().try_for_each(|other| retain(tx, &mut batch, other, true))?;
        Ok((batch, next))
    })
}

fn answer(tx: &mut Tx<'_>, args: &Args<'_>, how: Combination) -> Result<Reply, Stop> {
    let sets = load_all(tx, args.iter(1))?;
    let members = combine(tx, sets, how)?;
    allow(tx, members.len() as u64)?;
    Ok(replied(members))
}

fn store(tx: &mut Tx<'_>, args: &Args<'_>, how: Combination) -> Result<Reply, Stop> {
    tx.note_misses(true);
    let mut sets = load_all(tx, args.iter(2))?;
    tx.note_misses(false);
    let raw = matches!(how, Combination::Diff) && first_was_copied(tx, &sets)?;
    let event = match how {
        Combination::Inter => "sinterstore",
        Combination::Union => "sunionstore",
        Combination::Diff => "sdiffstore",
    };
    let to = tx.key(args.get(1));
    let count = match large::store_sets(tx, &mut sets, how, (to, raw))? {
        Some(count) => count,
        None => {
            let members = combine(tx, sets, how)?;
            Set::replace(tx, to, members.into_iter(), raw)?
        }
    };
    tx.notify_stored(Classes::SET, event, to, count > 0);
    Ok(Reply::count(count))
}

/// Whether Redis computes this difference by removing members from a copy of the first set, and that copy is
/// not an intset: then the result is not one either. Redis does so if it is less work. Source: t_set.c of Redis
/// 7.0.
fn first_was_copied(tx: &mut Tx<'_>, sets: &[Option<Set<'_>>]) -> Result<bool, Stop> {
    let Some(Some(first)) = sets.first() else { return Ok(false) };
    let (mut look_ups, mut removals) = (0, 0);
    for set in sets.iter().flatten() {
        look_ups += first.len()?;
        removals += set.len()?;
    }
    Ok(look_ups / 2 > removals && first.needs_hashtable(tx)?)
}

/// The keys after their number, which is the first argument.
pub(super) fn counted_keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let count = number::parse_i64(args.get(1)).filter(|count| *count > 0);
    let count = count.ok_or(ClientError::fixed("ERR numkeys should be greater than 0"))?;
    if count > (args.len() - 2) as i64 {
        return Err(ClientError::fixed("ERR Number of keys can't be greater than number of args"));
    }
    Ok((2..2 + count as usize).map(|arg| KeyArg { arg, table: None }).collect())
}

fn sintercard(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let keys = counted_keys(args)?;
    let limit = intersection_limit(args, 2 + keys.len())?;
    let sets = load_all(tx, keys.iter().map(|key| args.get(key.arg)))?;
    Ok(Reply::count(intersection(tx, sets, limit)?.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::{Server, find};
    use haypile_base::limits::STEPS_PER_TURN_MAX;
    use haypile_base::resp::testing::Words;
    use haypile_storage::store::tx::Scope;

    #[test]
    fn a_difference_is_as_compact_as_redis_server_leaves_it() {
        let mut server = Server::default();
        server.int("SADD a 1 2 3 4 x y", 6);
        server.int("SADD b x", 1);
        server.int("SADD c y", 1);
        for (line, count, encoding) in [
            ("SDIFFSTORE d a b c", 4, "listpack"),
            ("SDIFFSTORE d a a b c", 0, "none"),
            ("SDIFFSTORE e a c", 5, "listpack"),
            ("SDIFFSTORE d e b", 4, "intset"),
            ("SDIFFSTORE d d b c", 4, "intset"),
        ] {
            server.int(line, count);
            let expected = if encoding == "none" { Reply::Nil } else { Reply::text(encoding) };
            let key = line.split(' ').nth(1).expect("each has a key");
            assert_eq!(server.run(&format!("OBJECT ENCODING {key}")), expected, "{line}");
        }
    }

    #[test]
    fn many_small_sets_do_not_hold_up_a_core() {
        let mut server = Server::default();
        let members = |first: char| (0..128).map(|at| format!(" {first}{at}")).collect::<String>();
        (0..200).for_each(|at| server.int(&format!("SADD same{at}{}", members('m')), 128));
        server.int(&format!("SADD other{}", members('x')), 128);
        let same = |count| (0..count).map(|at| format!(" same{at}")).collect::<String>();
        for (line, sets, fits) in [
            ("SINTER", 5, true),
            ("SINTER", 60, false),
            ("SINTERCARD 60", 60, false),
            ("SDIFF other", 5, true),
            ("SDIFFSTORE to other", 60, false),
            ("SUNION", 60, true),
            ("SUNION", 200, false),
        ] {
            let words = Words::new(&format!("{line}{}", same(sets)));
            let scope = Scope { steps_max: STEPS_PER_TURN_MAX, ..server.scope };
            let ran = server.memory.run(scope, |tx| (find(&words).run)(tx, &words.args())).0;
            assert_eq!(!matches!(ran, Err(Stop::Long)), fits, "{line} of {sets}");
        }
    }

    #[test]
    fn a_small_collection_is_read_once_for_many_random_picks() {
        let mut server = Server::default();
        server.int("SADD s one two three", 3);
        server.int("HSET h one 1 two 2 three 3", 3);
        for line in ["SRANDMEMBER s -200", "HRANDFIELD h -200"] {
            let Reply::Array(picked) = server.run(line) else { panic!("{line}") };
            assert_eq!(picked.len(), 200);
            let place = |picked: &Reply| match picked {
                Reply::Bulk(text) => text.as_ptr(),
                other => panic!("{other:?}"),
            };
            let places: FxHashSet<_> = picked.iter().map(place).collect();
            assert_eq!(places.len(), 3, "each pick of {line} is a reference");
        }
    }

    #[test]
    fn pops_empty_a_set_of_any_size() {
        for size in [5, 100, 700] {
            let mut server = Server::default();
            for at in 0..size {
                server.int(&format!("SADD s member:{at}"), 1);
            }
            let (mut seen, mut seed) = (FxHashSet::default(), 0);
            while seen.len() < size {
                seed += 1;
                server.scope.seed = seed;
                let Reply::Set(popped) = server.run("SPOP s 3") else { panic!("a set") };
                for member in popped {
                    let Reply::Bulk(member) = member else { panic!("a text") };
                    assert!(seen.insert(member.to_vec()));
                }
            }
            server.int("EXISTS s", 0);
            assert!(server.memory.elements.len() <= 3, "what the last pop leaves is garbage of its version");
        }
    }

    #[test]
    fn large_sets_combine_like_small_ones() {
        let mut server = Server::default();
        let add = |server: &mut Server, key: &str, range: std::ops::Range<u32>| {
            let members: Vec<_> = range.map(|member| format!("m{member}")).collect();
            server.run(&format!("SADD {key} {}", members.join(" ")));
        };
        add(&mut server, "a", 0..300);
        add(&mut server, "b", 200..500);
        add(&mut server, "c", 290..310);
        server.int("SINTERSTORE d a b c", 10);
        server.int("SCARD d", 10);
        server.int("SUNIONSTORE d a b c", 500);
        server.int("SDIFFSTORE a a b", 200);
        server.int("SISMEMBER a m199", 1);
        server.int("SISMEMBER a m200", 0);
        server.int("SINTERCARD 2 b c LIMIT 5", 5);
        server.int("SINTERSTORE d a c", 0);
        server.int("EXISTS d", 0);
    }
}
