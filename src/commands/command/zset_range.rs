//! Commands on ranges of a sorted set by rank, score or member: reading, counting, storing, removing.
//!
//! Parses arguments and builds replies; `types::zset` finds the members of a range.

use super::answer::{Answer, allow};
use super::options::int;
use super::zset::ONE_KEY;
use super::{KeyCommand, Keys, Spec, flag};
use crate::types::zset::builder::Builder;
use crate::types::zset::{Bound, MemberRange, Places, ScoreRange, SortedSet, Window};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::knobs::Knob;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::{Reply, Shape};
use haypile_storage::store::tx::Tx;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "zrange", -4, LONG_READ)
        .complexity(RANGING)
        .summary("Members in a range")
        .run(|tx, args| zrange(tx, args, Form::ANY)),
    Spec::of(ONE_KEY, "zrevrange", -4, LONG_READ)
        .complexity(RANGING)
        .summary("Members in a range of ranks, from the last")
        .run(|tx, args| zrange(tx, args, Form::of(By::Rank, true))),
    Spec::of(ONE_KEY, "zrangebyscore", -4, LONG_READ)
        .since("1.0.5")
        .complexity(RANGING)
        .summary("Members in a range of scores")
        .run(|tx, args| zrange(tx, args, Form::of(By::Score, false))),
    Spec::of(ONE_KEY, "zrevrangebyscore", -4, LONG_READ)
        .since("2.2.0")
        .complexity(RANGING)
        .summary("Members in a range of scores, from the greatest")
        .run(|tx, args| zrange(tx, args, Form::of(By::Score, true))),
    Spec::of(ONE_KEY, "zrangebylex", -4, LONG_READ)
        .since("2.8.9")
        .complexity(RANGING)
        .summary("Returns members in a lexicographical range")
        .run(|tx, args| zrange(tx, args, Form::of(By::Member, false))),
    Spec::of(ONE_KEY, "zrevrangebylex", -4, LONG_READ)
        .since("2.8.9")
        .complexity(RANGING)
        .summary("Returns members in a lexicographical range, in reverse order")
        .run(|tx, args| zrange(tx, args, Form::of(By::Member, true))),
    Spec::of(ONE_KEY, "zrangestore", -5, flag::WRITE | flag::DENYOOM | flag::ANY_VALUES)
        .keys(Keys::Span { first: 1, last: 2, step: 1 })
        .since("6.2.0")
        .complexity(RANGING)
        .summary("Stores the members in a range in another key")
        .run(zrangestore),
    Spec::of(ONE_KEY, "zcount", 4, READ | flag::FAST)
        .since("2.0.0")
        .complexity(COUNTING)
        .summary("Number of members in a range of scores")
        .run(|tx, args| count(tx, args, By::Score)),
    Spec::of(ONE_KEY, "zlexcount", 4, READ | flag::FAST)
        .since("2.8.9")
        .complexity(COUNTING)
        .summary("Counts members in a lexicographical range")
        .run(|tx, args| count(tx, args, By::Member)),
    Spec::of(ONE_KEY, "zremrangebyrank", 4, flag::WRITE)
        .since("2.0.0")
        .complexity(REMOVING)
        .summary("Removes members in a range of ranks")
        .run(|tx, args| remove(tx, args, By::Rank)),
    Spec::of(ONE_KEY, "zremrangebyscore", 4, flag::WRITE)
        .complexity(REMOVING)
        .summary("Removes members in a range of scores")
        .run(|tx, args| remove(tx, args, By::Score)),
    Spec::of(ONE_KEY, "zremrangebylex", 4, flag::WRITE)
        .since("2.8.9")
        .complexity(REMOVING)
        .summary("Removes members in a lexicographical range")
        .run(|tx, args| remove(tx, args, By::Member)),
];

const READ: u32 = flag::READONLY;
const LONG_READ: u32 = READ | flag::LONG_REPLY;
const RANGING: &str = "O(log N + M) for M members answered; far from both ends O(sqrt N + M)";
const COUNTING: &str = "O(sqrt N), some hundred members and counts at most up to tens of millions";
const REMOVING: &str = "O(M log N) for M members taken out; O(M) for all";

/// What the bounds of a range are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Member,
}

/// What the name of a command determines; the rest is given by options.
#[derive(Clone, Copy)]
struct Form {
    by: Option<By>,
    reverse: Option<bool>,
    stores: bool,
}

impl Form {
    const ANY: Form = Form { by: None, reverse: None, stores: false };
    const STORE: Form = Form { stores: true, ..Form::ANY };

    fn of(by: By, reverse: bool) -> Form {
        Form { by: Some(by), reverse: Some(reverse), stores: false }
    }
}

/// A range as given by the arguments.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Range<'a> {
    Ranks(i64, i64),
    Scores(ScoreRange),
    Members(MemberRange<'a>),
}

impl<'a> Range<'a> {
    /// Parses the bounds from the arguments `min` and `max`.
    fn parse(args: &Args<'a>, by: By, min: usize, max: usize) -> Result<Range<'a>, ClientError> {
        let (min, max) = (args.get(min), args.get(max));
        Ok(match by {
            By::Rank => Range::Ranks(int(min)?, int(max)?),
            By::Score => {
                let ((min, min_open), (max, max_open)) = (score_bound(min)?, score_bound(max)?);
                Range::Scores(ScoreRange { min, min_open, max, max_open })
            }
            By::Member => Range::Members(MemberRange { min: member_bound(min)?, max: member_bound(max)? }),
        })
    }

    /// The window of all members in the range.
    fn window(&self, tx: &mut Tx<'_>, set: &SortedSet<'_>, reverse: bool) -> Result<Window, Stop> {
        let places = match self {
            Range::Ranks(start, end) => {
                let (offset, count) = ranks(*start, *end, set.len()?);
                return Ok(Window { places: Places::all(), reverse, offset, count });
            }
            Range::Scores(range) => range.places(),
            Range::Members(range) => set.places_of_members(tx, range, reverse)?,
        };
        Ok(Window { places, reverse, offset: 0, count: u64::MAX })
    }
}

/// Converts a range of ranks, where negative ones count from the end, to the first rank and a count.
fn ranks(start: i64, end: i64, len: u64) -> (u64, u64) {
    let len = i64::try_from(len).unwrap_or(i64::MAX);
    let from_start = |rank: i64| if rank < 0 { rank + len } else { rank };
    let (start, end) = (from_start(start).max(0), from_start(end).min(len - 1));
    if start > end { (0, 0) } else { (start.unsigned_abs(), (end - start).unsigned_abs() + 1) }
}

/// Parses a score, and whether it is exclusive.
fn score_bound(arg: &[u8]) -> Result<(f64, bool), ClientError> {
    let (number, open) = match arg.strip_prefix(b"(") {
        Some(number) => (number, true),
        None => (arg, false),
    };
    let score = number::parse_bound(number).ok_or(ClientError::fixed("ERR min or max is not a float"))?;
    Ok((score, open))
}

fn member_bound(arg: &[u8]) -> Result<Bound<'_>, ClientError> {
    match arg {
        [b'[', member @ ..] => Ok(Bound::Included(member)),
        [b'(', member @ ..] => Ok(Bound::Excluded(member)),
        // Like in Redis, a zero byte ends the argument.
        [b'-'] | [b'-', 0, ..] => Ok(Bound::Lowest),
        [b'+'] | [b'+', 0, ..] => Ok(Bound::Highest),
        _ => Err(ClientError::fixed("ERR min or max not valid string range item")),
    }
}

/// A range with its options.
struct Wanted<'a> {
    range: Range<'a>,
    reverse: bool,
    with_scores: bool,
    offset: i64,
    limit: i64,
}

impl<'a> Wanted<'a> {
    /// `key` is the argument with the source key; the bounds and the options follow it.
    fn parse(args: &Args<'a>, key: usize, form: Form) -> Result<Wanted<'a>, ClientError> {
        let (mut by, mut reverse) = (form.by, form.reverse);
        let (mut with_scores, mut offset, mut limit) = (false, 0, -1);
        let mut at = key + 3;
        while at < args.len() {
            if !form.stores && args.is(at, "WITHSCORES") {
                with_scores = true;
            } else if args.is(at, "LIMIT") && at + 2 < args.len() {
                (offset, limit) = (int(args.get(at + 1))?, int(args.get(at + 2))?);
                at += 2;
            } else if reverse.is_none() && args.is(at, "REV") {
                reverse = Some(true);
            } else if by.is_none() && args.is(at, "BYLEX") {
                by = Some(By::Member);
            } else if by.is_none() && args.is(at, "BYSCORE") {
                by = Some(By::Score);
            } else {
                return Err(ClientError::SYNTAX);
            }
            at += 1;
        }
        let (by, reverse) = (by.unwrap_or(By::Rank), reverse.unwrap_or(false));
        if limit != -1 && by == By::Rank {
            return Err(ClientError::fixed(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if with_scores && by == By::Member {
            return Err(ClientError::fixed(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        // In reverse, the greater bound comes first, except for ranks, which are counted from the end instead.
        let (min, max) = if reverse && by != By::Rank { (key + 2, key + 1) } else { (key + 1, key + 2) };
        Ok(Wanted { range: Range::parse(args, by, min, max)?, reverse, with_scores, offset, limit })
    }

    fn window(&self, tx: &mut Tx<'_>, set: &SortedSet<'_>) -> Result<Window, Stop> {
        let (reverse, offset) = (self.reverse, self.offset.unsigned_abs());
        let places = match &self.range {
            Range::Ranks(..) => return self.range.window(tx, set, reverse),
            Range::Scores(range) => range.places(),
            Range::Members(range) => set.places_with_offset(tx, range, reverse, offset)?,
        };
        // A negative offset skips everything; a negative limit means no limit.
        let count = if self.offset < 0 { 0 } else { u64::try_from(self.limit).unwrap_or(u64::MAX) };
        Ok(Window { places, reverse, offset, count })
    }
}

fn zrange(tx: &mut Tx<'_>, args: &Args<'_>, form: Form) -> Result<Reply, Stop> {
    let wanted = Wanted::parse(args, 1, form)?;
    let Some(set) = SortedSet::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Array(Vec::new())) };
    let window = wanted.window(tx, &set)?;
    let shape = if wanted.with_scores { Shape::Pairs } else { Shape::Array };
    let push = |answer: &mut Answer, member: &[u8], score: f64| {
        answer.push_copied(member)?;
        if wanted.with_scores { answer.push(Reply::Double(score)) } else { Ok(()) }
    };
    // Counting the members in a range of scores costs more than reading a few, so a short range is just read.
    let most = set.len()?.saturating_sub(window.offset).min(window.count);
    if most <= Knob::ReplyHeldElements.lower(limits::REPLY_HELD_MAX_ELEMENTS) {
        /// A range of scores or names may have far fewer members than `most`.
        const EXPECTED_MAX: u64 = 128;
        let (mut answer, mut count) = (Answer::held(shape, most.min(EXPECTED_MAX)), 0);
        set.visit(tx, &window, &mut |member, score| {
            count += 1;
            push(&mut answer, member, score).map(|()| true)
        })?;
        allow(tx, count)?;
        return answer.finish();
    }
    let inside = set.count(tx, &window.places)?.saturating_sub(window.offset).min(window.count);
    let mut answer = Answer::new(tx, shape, inside)?;
    set.visit(tx, &window, &mut |member, score| push(&mut answer, member, score).map(|()| true))?;
    answer.finish()
}

fn zrangestore(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let wanted = Wanted::parse(args, 2, Form::STORE)?;
    tx.note_misses(true);
    let source = SortedSet::load(tx, tx.key(args.get(2)))?;
    tx.note_misses(false);
    let to = tx.key(args.get(1));
    let mut result = Builder::new(tx, to);
    if let Some(set) = source {
        let window = wanted.window(tx, &set)?;
        set.visit(tx, &window, &mut |member, score| result.add(member, score).map(|()| true))?;
    }
    let count = result.finish(tx)?;
    tx.notify_stored(Classes::SORTED_SET, "zrangestore", to, count > 0);
    Ok(Reply::count(count))
}

fn count(tx: &mut Tx<'_>, args: &Args<'_>, by: By) -> Result<Reply, Stop> {
    let range = Range::parse(args, by, 2, 3)?;
    let Some(set) = SortedSet::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    let window = range.window(tx, &set, false)?;
    Ok(Reply::count(set.count(tx, &window.places)?))
}

fn remove(tx: &mut Tx<'_>, args: &Args<'_>, by: By) -> Result<Reply, Stop> {
    let range = Range::parse(args, by, 2, 3)?;
    let Some(mut set) = SortedSet::load(tx, tx.key(args.get(1)))? else { return Ok(Reply::Int(0)) };
    let window = range.window(tx, &set, false)?;
    let removed = set.remove_range(tx, &window)?;
    set.save(tx)?;
    if removed > 0 {
        let event = match by {
            By::Rank => "zremrangebyrank",
            By::Score => "zremrangebyscore",
            By::Member => "zremrangebylex",
        };
        tx.notify(Classes::SORTED_SET, event, tx.key(args.get(1)));
    }
    Ok(Reply::count(removed))
}

#[cfg(test)]
mod tests {
    use crate::command::tests::Server;
    use crate::command::zset::tests::{converse, filled};
    use haypile_base::resp::reply::Reply;

    const FLOAT: &str = "ERR min or max is not a float";
    const MEMBER: &str = "ERR min or max not valid string range item";
    const SYNTAX: &str = "ERR syntax error";

    #[test]
    fn ranges_go_as_with_redis_server() {
        // From redis-server 7.0.15.
        let limit = "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX";
        let dialogue = [
            ("ZADD z 1 a 2 b 2 c 3 d 4.5 e -inf low inf high", "7"),
            ("ZRANGE z -2 -1 WITHSCORES", "[e 4.5 high inf]"),
            ("ZRANGE z 0 1 REV", "[high e]"),
            ("ZRANGE z 9223372036854775807 -9223372036854775808", "[]"),
            ("ZRANGE z (1 3 BYSCORE", "[b c d]"),
            ("ZRANGE z (3 (1 REV BYSCORE", "[c b]"),
            ("ZRANGE z (-inf (inf BYSCORE LIMIT 1 2", "[b c]"),
            ("ZRANGE z -inf inf BYSCORE LIMIT -1 2", "[]"),
            ("ZRANGE z -inf inf BYSCORE LIMIT 5 -7", "[e high]"),
            ("ZRANGE z 0 0 LIMIT 1 -1", "[low]"),
            ("ZREVRANGEBYSCORE z inf 3 WITHSCORES LIMIT 1 1", "[e 4.5]"),
            ("ZCOUNT z 2 (3", "2"),
            ("ZCOUNT z (2 (2", "0"),
            ("ZRANGE z 0 1 LIMIT 0 1", limit),
            ("ZREVRANGE z 0 1 REV", SYNTAX),
            ("ZRANGEBYSCORE z 0 1 LIMIT 0", SYNTAX),
            (
                "ZRANGE z - + BYLEX WITHSCORES",
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ),
            ("ZRANGE z nan 1 BYSCORE", FLOAT),
            ("ZRANGE none 1 ((2 BYSCORE", FLOAT),
            ("ZLEXCOUNT none a [b", MEMBER),
            ("ZRANGE none x 1", "ERR value is not an integer or out of range"),
            ("ZRANGESTORE y z 1 2 REV", "2"),
            ("ZRANGE y 0 -1 WITHSCORES", "[d 3 e 4.5]"),
            ("ZRANGESTORE y z 10 20", "0"),
            ("EXISTS y", "0"),
            ("ZREMRANGEBYRANK z 1 -3", "4"),
            ("ZREMRANGEBYSCORE z (4 4.5", "1"),
            ("ZREMRANGEBYSCORE z -inf inf", "2"),
            ("EXISTS z", "0"),
        ];
        converse(&mut Server::default(), &dialogue);
        let mut server = filled(2);
        let pair = (Reply::text("m00001"), Reply::Double(1.0));
        assert_eq!(server.run("ZRANGE z 1 1 WITHSCORES"), Reply::Pairs(vec![pair]));
    }

    #[test]
    fn members_of_one_score_are_found_by_their_names() {
        for more in [0, 300] {
            let mut server = Server::default();
            for number in 0..more {
                server.int(&format!("ZADD z 0 zz{number:03}"), 1);
            }
            let dialogue = [
                ("ZADD z 0 a 0 b 0 c 0 d 0 e", "5"),
                ("ZRANGEBYLEX z [b (d", "[b c]"),
                ("ZRANGEBYLEX z - (z LIMIT 1 2", "[b c]"),
                ("ZREVRANGEBYLEX z (e (a LIMIT 1 1", "[c]"),
                ("ZRANGE z [z [a BYLEX REV", "[e d c b a]"),
                ("ZRANGEBYLEX z [d [b", "[]"),
                ("ZRANGEBYLEX z + -", "[]"),
                ("ZLEXCOUNT z (a [e", "4"),
                ("ZREMRANGEBYLEX z [b [c", "2"),
                ("ZRANGEBYLEX z - [e", "[a d e]"),
                // With different scores: everything from the first member in the range to the first one above
                // it.
                ("ZADD z -1 A -2 B", "2"),
                ("ZRANGEBYLEX z [d (e", "[d]"),
            ];
            converse(&mut server, &dialogue);
            server.int("ZLEXCOUNT z - +", 5 + more);
        }
    }

    #[test]
    fn ranges_of_many_members_stay_within_a_turn() {
        let mut server = filled(50_000);
        server.scope.steps_max = haypile_base::limits::STEPS_PER_TURN_MAX;
        let dialogue = [
            ("ZRANGE z 25000 25001", "[m25000 m25001]"),
            ("ZREVRANGE z 0 1", "[m49999 m49998]"),
            ("ZREVRANGE z 30000 30000 WITHSCORES", "[m19999 19999]"),
            ("ZRANGEBYSCORE z 100 inf LIMIT 30000 1", "[m30100]"),
            ("ZCOUNT z 10000 (40000", "30000"),
            ("ZREMRANGEBYRANK z 20000 20001", "2"),
            ("ZRANK z m30000", "29998"),
            ("ZREVRANK z m00000", "49997"),
            ("ZPOPMIN z", "[m00000 0]"),
            ("ZCARD z", "49997"),
        ];
        converse(&mut server, &dialogue);
        server.scope.steps_max = u32::MAX;
        let reply = server.run("ZREVRANGEBYSCORE z (40000 100 WITHSCORES LIMIT 300 -1");
        let Reply::Pairs(pairs) = reply else { panic!("{reply:?}") };
        assert_eq!((pairs.len(), &pairs[0].0), (39_598, &Reply::text("m39699")));
        server.int("ZREMRANGEBYSCORE z -inf +inf", 49_997);
        server.int("EXISTS z", 0);
    }
}
