//! SORT and SORT_RO: sort the elements of a list, set or sorted set, by their own value or by the values of
//! other keys.
//!
//! The keys that BY and GET name through a pattern are known only once the elements are read. Such a SORT runs
//! over the whole table.

use super::options::int;
use super::{KeyArg, KeyArgs, KeyCommand, Keys, Spec, flag};
use crate::types::hash::Hash;
use crate::types::list::List;
use crate::types::list::builder::Builder;
use crate::types::set::Set;
use crate::types::sorter::Sorter;
use crate::types::string;
use crate::types::zset::{SortedSet, Window};
use bytes::Bytes;
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::Kind;
use haypile_storage::store::tx::{KeyRef, Tx};
use std::ops::Range;

const SORT: Spec = Spec {
    keys: Keys::Beyond { find: keys, beyond: names_others },
    complexity: "O(N+M*log(M)) where N is the number of elements and M the number of those answered",
    ..super::ONE_KEY
};

const STORING: u32 = flag::WRITE | flag::DENYOOM | flag::ANY_VALUES | flag::ANSWERS_TOO | flag::MAY_STORE;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(SORT, "sort", -2, STORING)
        .summary("Elements of a list, set or sorted set in an order; may be kept in a key")
        .run(|tx, args| sort(tx, args, true)),
    Spec::of(SORT, "sort_ro", -2, flag::READONLY | flag::ANY_VALUES)
        .since("7.0.0")
        .summary("As SORT, but keeps nothing")
        .run(|tx, args| sort(tx, args, false)),
];

/// The options of SORT.
#[derive(Default)]
struct Options<'a> {
    descending: bool,
    alpha: bool,
    offset: i64,
    /// Negative means all.
    count: Option<i64>,
    by: Option<Pattern<'a>>,
    /// BY with a pattern without '*': the elements are not sorted.
    unsorted: bool,
    get: Vec<Pattern<'a>>,
    /// Index of the argument that names the destination key.
    store: Option<usize>,
}

impl<'a> Options<'a> {
    fn parse(args: &Args<'a>, may_store: bool) -> Result<Options<'a>, ClientError> {
        let mut options = Options::default();
        let mut at = 2;
        while at < args.len() {
            let left = args.len() - at - 1;
            if args.is(at, "ASC") {
                options.descending = false;
            } else if args.is(at, "DESC") {
                options.descending = true;
            } else if args.is(at, "ALPHA") {
                options.alpha = true;
            } else if args.is(at, "LIMIT") && left >= 2 {
                options.offset = int(args.get(at + 1))?;
                options.count = Some(int(args.get(at + 2))?);
                at += 2;
            } else if args.is(at, "STORE") && left >= 1 && may_store {
                options.store = Some(at + 1);
                at += 1;
            } else if args.is(at, "BY") && left >= 1 {
                let by = Pattern(args.get(at + 1));
                options.unsorted |= !by.names_keys();
                options.by = Some(by);
                at += 1;
            } else if args.is(at, "GET") && left >= 1 {
                options.get.push(Pattern(args.get(at + 1)));
                at += 1;
            } else {
                return Err(ClientError::SYNTAX);
            }
            at += 1;
        }
        Ok(options)
    }

    /// The range of elements to return, out of `len`.
    fn window(&self, len: u64) -> Range<u64> {
        let from = u64::try_from(self.offset).unwrap_or(0).min(len);
        let count = self.count.and_then(|count| u64::try_from(count).ok()).unwrap_or(len);
        from..from.saturating_add(count).min(len)
    }

    /// Bytes that sort as an element with this weight does.
    fn sort_key(&self, weight: Option<&[u8]>, element: &[u8]) -> Result<Vec<u8>, ClientError> {
        let (mut key, text) = match (self.alpha, weight) {
            // A missing weight sorts before every text.
            (true, _) => (vec![u8::from(weight.is_some())], weight.unwrap_or_default()),
            // Equal numbers are ordered by the elements' text, so that the order is deterministic.
            (false, _) => {
                let bits = weight.map_or(Ok(0.0), number_of)?.to_bits();
                ((if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }).to_be_bytes().to_vec(), element)
            }
        };
        // No key may begin with another, or inverting the bits would not invert the order.
        key.reserve(text.len() + 2);
        text.iter().for_each(|byte| if *byte == 0 { key.extend([0, 1]) } else { key.push(*byte) });
        key.extend([0, 0]);
        if self.descending {
            key.iter_mut().for_each(|byte| *byte = !*byte);
        }
        Ok(key)
    }
}

/// A pattern of BY or GET. The element replaces the '*'; the result is the name of a key, or of a hash and a
/// field.
#[derive(Clone, Copy)]
struct Pattern<'a>(&'a [u8]);

impl<'a> Pattern<'a> {
    fn names_keys(self) -> bool {
        self.0.contains(&b'*')
    }

    /// The name of the key, and the field, for an element.
    fn named(self, element: &[u8]) -> Option<(Vec<u8>, Option<&'a [u8]>)> {
        let star = self.0.iter().position(|byte| *byte == b'*')?;
        let (before, behind) = (&self.0[..star], &self.0[star + 1..]);
        let arrow = behind.windows(2).position(|pair| pair == b"->").filter(|at| at + 2 < behind.len());
        let (rest, field) = match arrow {
            Some(at) => (&behind[..at], Some(&behind[at + 2..])),
            None => (behind, None),
        };
        Some(([before, element, rest].concat(), field))
    }

    fn value(self, tx: &mut Tx<'_>, element: &[u8]) -> Result<Option<Bytes>, Stop> {
        if self.0 == b"#" {
            return Ok(Some(Bytes::copy_from_slice(element)));
        }
        let Some((name, field)) = self.named(element) else { return Ok(None) };
        // No key has a longer name.
        if name.len() > haypile_storage::store::NAME_MAX_BYTES {
            return Ok(None);
        }
        let key = tx.key(&name);
        let Some(row) = tx.row(key)? else { return Ok(None) };
        match (field, row.kind) {
            (None, Kind::String) => string::read(tx, key, &row).map(|value| Some(value.to_bytes())),
            (Some(field), Kind::Hash) => match Hash::load(tx, key)? {
                Some(hash) => hash.get(tx, field),
                None => Ok(None),
            },
            _ => Ok(None),
        }
    }
}

fn keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let store = Options::parse(args, true).ok().and_then(|options| options.store);
    Ok(std::iter::once(1).chain(store).map(|arg| KeyArg { arg, table: None }).collect())
}

fn names_others(args: &Args<'_>) -> bool {
    Options::parse(args, true).is_ok_and(|options| {
        options.by.into_iter().chain(options.get).any(|pattern| pattern.names_keys() && pattern.0 != b"#")
    })
}

fn sort(tx: &mut Tx<'_>, args: &Args<'_>, may_store: bool) -> Result<Reply, Stop> {
    let mut options = Options::parse(args, may_store)?;
    let key = tx.key(args.get(1));
    let kind = tx.row(key)?.map(|row| row.kind);
    if kind == Some(Kind::Set) && options.unsorted && (options.store.is_some() || tx.in_script) {
        // As in Redis, what is stored or given to a script is always the same, and a set has no defined order.
        (options.unsorted, options.alpha, options.by) = (false, true, None);
    }
    let source = Source::load(tx, key, kind)?;
    let Some(store) = options.store else {
        let mut replies = Vec::new();
        visit_result(tx, &source, &options, &mut |_, value| {
            replies.push(value.map_or(Reply::Nil, Reply::bulk));
            Ok(())
        })?;
        return Ok(Reply::Array(replies));
    };
    let to = tx.key(args.get(store));
    let mut list = Builder::new(tx, to);
    visit_result(tx, &source, &options, &mut |tx, value| list.add(tx, &value.unwrap_or_default()))?;
    tx.note_misses(false);
    let count = list.finish(tx)?;
    tx.notify_stored(Classes::LIST, "sortstore", to, count > 0);
    Ok(Reply::count(count))
}

enum Source<'k> {
    None,
    List(List<'k>),
    Set(Set<'k>),
    SortedSet(SortedSet<'k>),
}

impl<'k> Source<'k> {
    fn load(tx: &mut Tx<'_>, key: KeyRef<'k>, kind: Option<Kind>) -> Result<Source<'k>, Stop> {
        let source = match kind {
            None => None,
            Some(Kind::List) => List::load(tx, key)?.map(Source::List),
            Some(Kind::Set) => Set::load(tx, key)?.map(Source::Set),
            Some(Kind::SortedSet) => SortedSet::load(tx, key)?.map(Source::SortedSet),
            Some(Kind::String | Kind::Hash | Kind::Stream | Kind::Json | Kind::Bloom) => {
                return Err(ClientError::WRONG_TYPE.into());
            }
        };
        Ok(source.unwrap_or(Source::None))
    }

    fn len(&self) -> Result<u64, Stop> {
        match self {
            Source::None => Ok(0),
            Source::List(list) => Ok(list.len()),
            Source::Set(set) => set.len(),
            Source::SortedSet(set) => set.len(),
        }
    }

    /// Visits the elements with these indexes, which count from the end if `reverse` and the type has an order.
    fn visit(
        &self,
        tx: &mut Tx<'_>,
        Range { start, end }: Range<u64>,
        reverse: bool,
        visit: &mut dyn FnMut(&[u8]) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let mut next = if matches!(self, Source::Set(_)) { 0 } else { start };
        let mut take = |element: &[u8]| {
            next += 1;
            if next > start { visit(element).map(|()| next < end) } else { Ok(true) }
        };
        match self {
            Source::List(list) if start < end && reverse => {
                list.visit(tx, list.len() - 1 - start, true, &mut |tx, item| take(&item.read(tx)?))
            }
            Source::List(list) => list.visit_range(tx, start..end, &mut |tx, item| take(&item.read(tx)?)),
            Source::Set(set) if start < end => set.visit(tx, &mut take),
            Source::SortedSet(set) if start < end => {
                let window = Window { reverse, offset: start, count: end - start, ..Window::whole() };
                set.visit(tx, &window, &mut |member, _| take(member))
            }
            Source::None | Source::Set(_) | Source::SortedSet(_) => Ok(()),
        }
    }
}

type VisitItem<'v> = dyn FnMut(&mut Tx<'_>, Option<Bytes>) -> Result<(), Stop> + 'v;

/// Calls `visit` with each item of the reply.
fn visit_result(
    tx: &mut Tx<'_>,
    source: &Source<'_>,
    options: &Options<'_>,
    visit: &mut VisitItem<'_>,
) -> Result<(), Stop> {
    let (len, mut sorter) = (source.len()?, Sorter::new(tx));
    let mut window = options.window(len);
    if options.unsorted {
        source.visit(tx, window, options.descending, &mut |element| sorter.push(&[], element))?;
        window = 0..len;
    } else if let Some(by) = options.by {
        // No other key can be read during a visit.
        let mut all = Sorter::new(tx);
        source.visit(tx, 0..len, false, &mut |element| all.push(&[], element))?;
        all.finish(&mut |_, element| {
            sorter.push(&options.sort_key(by.value(tx, element)?.as_deref(), element)?, element)
        })?;
    } else {
        let push = &mut |element: &[u8]| sorter.push(&options.sort_key(Some(element), element)?, element);
        source.visit(tx, 0..len, false, push)?;
    }
    let mut next = 0;
    sorter.finish(&mut |_, element| {
        next += 1;
        match &options.get[..] {
            _ if !window.contains(&(next - 1)) => Ok(()),
            [] => visit(tx, Some(Bytes::copy_from_slice(element))),
            patterns => patterns.iter().try_for_each(|of| of.value(tx, element).and_then(|it| visit(tx, it))),
        }
    })
}

fn number_of(text: &[u8]) -> Result<f64, ClientError> {
    const NO_NUMBER: ClientError =
        ClientError::fixed("ERR One or more scores can't be converted into double");
    // Makes -0 equal to 0.
    number::parse_f64(text).map(|number| number + 0.0).ok_or(NO_NUMBER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::{Server, find};
    use haypile_base::resp::testing::Words;

    #[test]
    fn patterns_name_keys_and_fields() {
        let named = |pattern: &'static str| {
            Pattern(pattern.as_bytes()).named(b"7").map(|(key, field)| {
                let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
                (text(&key), field.map(text))
            })
        };
        assert_eq!(named("w_*"), Some(("w_7".into(), None)));
        assert_eq!(named("w_*_x->f"), Some(("w_7_x".into(), Some("f".into()))));
        assert_eq!(named("w_*->"), Some(("w_7->".into(), None)));
        assert_eq!(named("a->b*"), Some(("a->b7".into(), None)));
        assert_eq!(named("nostar"), None);
    }

    #[test]
    fn a_script_is_given_a_set_in_the_order_of_its_words() {
        let mut server = Server::default();
        server.int("SADD s c a d b", 4);
        for (line, order) in [
            ("SORT s BY nosort", "a b c d"),
            ("SORT s BY nosort LIMIT 1 2", "b c"),
            ("SORT_RO s BY nosort DESC GET #", "d c b a"),
        ] {
            let words = Words::new(line);
            let run = |tx: &mut Tx<'_>| {
                tx.in_script = true;
                (find(&words).run)(tx, &words.args())
            };
            let sorted = Reply::Array(order.split(' ').map(Reply::text).collect());
            assert_eq!(server.memory.run(server.scope, run).0.unwrap(), sorted, "{line}");
        }
    }

    #[test]
    fn long_collections_are_sorted_like_short_ones() {
        let mut server = Server::default();
        for at in 0..300 {
            let number = at * 7919 % 1009;
            server.run(&format!("RPUSH l {number}"));
            server.run(&format!("SET weight_{number} {}", 2000 - number));
        }
        server.int("SORT l STORE up", 300);
        server.int("SORT l BY weight_* DESC STORE down", 300);
        assert_eq!(server.run("LRANGE up 0 -1"), server.run("LRANGE down 0 -1"));
        assert_eq!(server.run("LINDEX up 0"), Reply::text("0"));
    }
}
