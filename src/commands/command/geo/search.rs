//! Geo searches: parsing their arguments and running them.
//!
//! The six commands differ in where centre, shape and destination key are among the arguments.

use super::{coordinates, distance, position, position_of, unit_m};
use crate::command::answer::allow;
use crate::command::options::int;
use crate::command::{KeyArg, KeyArgs};
use crate::types::geo::{self, Area, Position, Shape};
use crate::types::sorter::Sorter;
use crate::types::zset::builder::Builder;
use crate::types::zset::{ScoreRange, SortedSet};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;
use smallvec::smallvec;

/// The argument layout of a search command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Point and radius come before the options. `stores`: the options STORE and STOREDIST are allowed.
    Point { stores: bool },
    /// As `Point`, with a member instead of a point.
    Member { stores: bool },
    /// Centre and shape are given as options.
    Search,
    /// As `Search`, with the destination key as first argument.
    SearchStore,
}

impl Form {
    fn source(self) -> usize {
        if self == Form::SearchStore { 2 } else { 1 }
    }

    fn first_option(self) -> usize {
        match self {
            Form::Point { .. } => 6,
            Form::Member { .. } => 5,
            Form::Search => 2,
            Form::SearchStore => 3,
        }
    }

    fn has_centre_among_options(self) -> bool {
        matches!(self, Form::Search | Form::SearchStore)
    }

    fn may_name_store(self) -> bool {
        matches!(self, Form::Point { stores: true } | Form::Member { stores: true })
    }
}

/// Finds the same keys as the handler: of several STORE and STOREDIST options, the last one counts.
pub(super) fn georadius_keys(args: &Args<'_>) -> Result<KeyArgs, ClientError> {
    let mut keys: KeyArgs = smallvec![KeyArg { arg: 1, table: None }];
    let mut at = 5;
    while at + 1 < args.len() {
        if args.is(at, "store") || args.is(at, "storedist") {
            keys.truncate(1);
            keys.push(KeyArg { arg: at + 1, table: None });
            at += 1;
        }
        at += 1;
    }
    Ok(keys)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Ascending,
    Descending,
}

/// How the centre of a search was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CentreBy {
    Member,
    Point,
}

/// The destination of a search result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Store<'a> {
    name: &'a [u8],
    /// Store distances as scores.
    distances: bool,
}

/// Returns the position of a member that is the centre; `None` if the key does not exist.
type PositionOf<'p> = dyn FnMut(&[u8]) -> Result<Option<Position>, Stop> + 'p;

/// The parsed arguments of a search.
#[derive(Debug, Default, PartialEq)]
struct Search<'a> {
    centre_by: Option<CentreBy>,
    centre: Option<Position>,
    /// The shape, and the length of its unit in metres.
    shape: Option<(Shape, f64)>,
    /// Of a polygon, which has its own centre.
    vertices: Vec<Position>,
    with_distance: bool,
    with_hash: bool,
    with_coordinates: bool,
    order: Option<Order>,
    count: Option<usize>,
    /// Return the first `count` members found, not the nearest.
    any: bool,
    store: Option<Store<'a>>,
}

impl<'a> Search<'a> {
    fn parse(args: &Args<'a>, form: Form, place_of: &mut PositionOf<'_>) -> Result<Search<'a>, Stop> {
        let mut search = Search::default();
        match form {
            Form::Point { .. } => {
                search.centre = Some(position(args, 2)?);
                search.shape = Some(circle(args, 4)?);
            }
            Form::Member { .. } => {
                search.centre = place_of(args.get(2))?;
                // Like Redis, does not check the radius if the key does not exist.
                search.shape = search.centre.map(|_| circle(args, 3)).transpose()?;
            }
            Form::Search => {}
            Form::SearchStore => search.store = Some(Store { name: args.get(1), distances: false }),
        }
        let mut at = form.first_option();
        while at < args.len() {
            at += search.read_option(args, at, form, place_of)?;
        }
        search.check(args, form)?;
        Ok(search)
    }

    /// Parses an option; returns the number of its arguments, including its name.
    fn read_option(
        &mut self,
        args: &Args<'a>,
        at: usize,
        form: Form,
        place_of: &mut PositionOf<'_>,
    ) -> Result<usize, Stop> {
        let left = args.len() - at - 1;
        let word = args.get(at).to_ascii_lowercase();
        match word.as_slice() {
            b"withdist" => self.with_distance = true,
            b"withhash" => self.with_hash = true,
            b"withcoord" => self.with_coordinates = true,
            b"any" => self.any = true,
            b"asc" => self.order = Some(Order::Ascending),
            b"desc" => self.order = Some(Order::Descending),
            b"count" if left >= 1 => {
                self.count = Some(count(args.get(at + 1))?);
                return Ok(2);
            }
            b"store" | b"storedist" if left >= 1 && form.may_name_store() => {
                self.store = Some(Store { name: args.get(at + 1), distances: word == b"storedist" });
                return Ok(2);
            }
            b"storedist" if form == Form::SearchStore => {
                self.store = self.store.map(|store| Store { distances: true, ..store });
            }
            _ if form.has_centre_among_options() => return self.read_area_option(args, at, place_of),
            _ => return Err(ClientError::SYNTAX.into()),
        }
        Ok(1)
    }

    fn read_area_option(
        &mut self,
        args: &Args<'a>,
        at: usize,
        place_of: &mut PositionOf<'_>,
    ) -> Result<usize, Stop> {
        let left = args.len() - at - 1;
        let has_box = matches!(self.shape, Some((Shape::Box { .. }, _)));
        let has_circle = matches!(self.shape, Some((Shape::Circle { .. }, _)));
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"bypolygon" if left >= 2 && self.centre_by.is_none() && !has_box && !has_circle => {
                self.vertices = polygon(args, at + 1)?;
                let Area { centre, shape, unit_m } = Area::around(&self.vertices);
                (self.centre, self.shape) = (Some(centre), Some((shape, unit_m)));
                Ok(2 + 2 * self.vertices.len())
            }
            _ if !self.vertices.is_empty() => Err(ClientError::SYNTAX.into()),
            b"frommember" if left >= 1 && self.centre_by != Some(CentreBy::Point) => {
                self.centre = place_of(args.get(at + 1))?;
                self.centre_by = Some(CentreBy::Member);
                Ok(2)
            }
            b"fromlonlat" if left >= 2 && self.centre_by != Some(CentreBy::Member) => {
                self.centre = Some(position(args, at + 1)?);
                self.centre_by = Some(CentreBy::Point);
                Ok(3)
            }
            b"byradius" if left >= 2 && !has_box => {
                self.shape = Some(circle(args, at + 1)?);
                Ok(3)
            }
            b"bybox" if left >= 3 && !has_circle => {
                self.shape = Some(bounded_box(args, at + 1)?);
                Ok(4)
            }
            _ => Err(ClientError::SYNTAX.into()),
        }
    }

    /// Refuses incompatible options, and missing ones that are required.
    fn check(&self, args: &Args<'_>, form: Form) -> Result<(), ClientError> {
        let one_of = |options: &str| {
            let command = String::from_utf8_lossy(args.get(0));
            Err(ClientError::new(format!("ERR exactly one of {options} can be specified for {command}")))
        };
        if self.store.is_some() && (self.with_distance || self.with_hash || self.with_coordinates) {
            return Err(ClientError::fixed(match form {
                Form::SearchStore => {
                    "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
                }
                _ => {
                    "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD \
                     options"
                }
            }));
        }
        if form.has_centre_among_options() && self.centre_by.is_none() && self.vertices.is_empty() {
            return one_of("FROMMEMBER or FROMLONLAT");
        }
        if form.has_centre_among_options() && self.shape.is_none() {
            return one_of("BYRADIUS and BYBOX");
        }
        if self.any && self.count.is_none() {
            return Err(ClientError::fixed("ERR the ANY argument requires COUNT argument"));
        }
        Ok(())
    }

    /// The search area; `None` if the centre is a member and the key does not exist.
    fn area(&self) -> Option<Area> {
        let (shape, unit_m) = self.shape?;
        Some(Area { centre: self.centre?, shape, unit_m })
    }

    /// The order of the result: COUNT without ANY implies the nearest first.
    fn order(&self) -> Option<Order> {
        let nearest = self.count.is_some() && !self.any;
        self.order.or(nearest.then_some(Order::Ascending))
    }

    /// Sorts the members found, and drops those beyond COUNT.
    fn sort_and_truncate(&self, found: &mut Vec<Found>) {
        match self.order() {
            Some(Order::Ascending) => found.sort_by(|a, b| a.distance_m.total_cmp(&b.distance_m)),
            Some(Order::Descending) => found.sort_by(|a, b| b.distance_m.total_cmp(&a.distance_m)),
            None => {}
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
    }

    /// Calls `visit` with each member in the area, its score and its distance, until ANY has enough.
    fn visit(
        &self,
        tx: &mut Tx<'_>,
        set: &SortedSet<'_>,
        area: &Area,
        visit: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let mut left = self.count.filter(|_| self.any).unwrap_or(usize::MAX);
        for range in area.scores() {
            if left == 0 {
                break;
            }
            let range = ScoreRange { min: range.start, min_open: false, max: range.end, max_open: true };
            set.by_score(tx, &range, false, &mut |member, score| {
                let place = Position::of_score(score);
                if (self.vertices.is_empty() || geo::encloses(&self.vertices, place))
                    && let Some(distance_m) = area.distance_m(place)
                {
                    visit(member, score, distance_m)?;
                    left -= 1;
                }
                Ok(left > 0)
            })?;
        }
        Ok(())
    }

    fn run(&self, tx: &mut Tx<'_>, set: &SortedSet<'_>, area: &Area) -> Result<Vec<Found>, Stop> {
        // Only the best COUNT members are kept while searching, so that memory stays bounded.
        let held_max = self.count.unwrap_or(usize::MAX).saturating_mul(2).max(HELD_MIN);
        let mut found = Vec::new();
        self.visit(tx, set, area, &mut |member, score, distance_m| {
            found.push(Found { member: member.to_vec(), score, distance_m });
            if found.len() >= held_max {
                self.sort_and_truncate(&mut found);
            }
            Ok(())
        })?;
        self.sort_and_truncate(&mut found);
        Ok(found)
    }

    /// As `run`, in no order, for a result that may be larger than memory.
    fn keep(
        &self,
        tx: &mut Tx<'_>,
        set: &SortedSet<'_>,
        area: &Area,
        keep: &mut Visit<'_>,
    ) -> Result<(), Stop> {
        let Some(mut left) = self.count.filter(|_| !self.any) else { return self.visit(tx, set, area, keep) };
        if left <= HELD_MIN {
            return self
                .run(tx, set, area)?
                .iter()
                .try_for_each(|of| keep(&of.member, of.score, of.distance_m));
        }
        // The bits of numbers that are not negative sort as these do.
        let flip = if self.order() == Some(Order::Descending) { u64::MAX } else { 0 };
        let mut sorter = Sorter::new(tx);
        self.visit(tx, set, area, &mut |member, score, distance_m| {
            sorter
                .push(&(distance_m.to_bits() ^ flip).to_be_bytes(), &[&score.to_be_bytes(), member].concat())
        })?;
        sorter.finish(&mut |distance, value| {
            let (Some(distance), Some((score, member))) = (distance.first_chunk(), value.split_first_chunk())
            else {
                unreachable!("it is as it was pushed")
            };
            let Some(fewer) = left.checked_sub(1) else { return Ok(()) };
            left = fewer;
            keep(member, f64::from_be_bytes(*score), f64::from_bits(u64::from_be_bytes(*distance) ^ flip))
        })
    }

    fn reply(&self, found: Found, unit_m: f64) -> Reply {
        let mut parts = Vec::new();
        if self.with_distance {
            parts.push(distance(found.distance_m / unit_m));
        }
        if self.with_hash {
            parts.push(Reply::Int(geo::integer_part(found.score)));
        }
        if self.with_coordinates {
            parts.push(coordinates(Position::of_score(found.score)));
        }
        let member = Reply::bulk(found.member);
        if parts.is_empty() {
            return member;
        }
        parts.insert(0, member);
        Reply::Array(parts)
    }
}

fn count(arg: &[u8]) -> Result<usize, ClientError> {
    match int(arg)? {
        count if count <= 0 => Err(ClientError::fixed("ERR COUNT must be > 0")),
        count => Ok(usize::try_from(count).unwrap_or(usize::MAX)),
    }
}

const HELD_MIN: usize = 1024;

type Visit<'v> = dyn FnMut(&[u8], f64, f64) -> Result<(), Stop> + 'v;

/// A member within the search area.
struct Found {
    member: Vec<u8>,
    score: f64,
    distance_m: f64,
}

pub(super) fn search(tx: &mut Tx<'_>, args: &Args<'_>, form: Form) -> Result<Reply, Stop> {
    let key = tx.key(args.get(form.source()));
    tx.note_misses(true);
    let set = SortedSet::load(tx, key)?;
    let search = Search::parse(args, form, &mut |member| {
        let missing = ClientError::fixed("ERR could not decode requested zset member");
        let found = position_of(tx, set.as_ref(), member)?;
        if set.is_some() && found.is_none() { Err(missing.into()) } else { Ok(found) }
    })?;
    let searched = set.as_ref().zip(search.area());
    let Some(store) = search.store else {
        let Some((set, area)) = searched else { return Ok(Reply::Array(Vec::new())) };
        let found = search.run(tx, set, &area)?;
        allow(tx, found.len() as u64)?;
        return Ok(Reply::Array(found.into_iter().map(|found| search.reply(found, area.unit_m)).collect()));
    };
    let to = tx.key(store.name);
    tx.note_misses(false);
    let mut result = Builder::new(tx, to);
    if let Some((set, area)) = searched {
        search.keep(tx, set, &area, &mut |member, score, distance_m| {
            result.add(member, if store.distances { distance_m / area.unit_m } else { score })
        })?;
    }
    let count = result.finish(tx)?;
    let event = if form == Form::SearchStore { "geosearchstore" } else { "georadiusstore" };
    tx.notify_stored(Classes::SORTED_SET, event, to, count > 0);
    Ok(Reply::count(count))
}

/// Parses radius and unit from the arguments at `at`.
fn circle(args: &Args<'_>, at: usize) -> Result<(Shape, f64), ClientError> {
    let radius = number::parse_f64(args.get(at)).ok_or(ClientError::fixed("ERR need numeric radius"))?;
    if radius < 0.0 {
        return Err(ClientError::fixed("ERR radius cannot be negative"));
    }
    Ok((Shape::Circle { radius }, unit_m(args.get(at + 1))?))
}

/// Parses width, height and unit from the arguments at `at`.
fn bounded_box(args: &Args<'_>, at: usize) -> Result<(Shape, f64), ClientError> {
    let width = number::parse_f64(args.get(at)).ok_or(ClientError::fixed("ERR need numeric width"))?;
    let height = number::parse_f64(args.get(at + 1)).ok_or(ClientError::fixed("ERR need numeric height"))?;
    if width < 0.0 || height < 0.0 {
        return Err(ClientError::fixed("ERR height or width cannot be negative"));
    }
    Ok((Shape::Box { width, height }, unit_m(args.get(at + 2))?))
}

/// Parses the number of vertices at `at`, and these behind it.
fn polygon(args: &Args<'_>, at: usize) -> Result<Vec<Position>, ClientError> {
    let count = int(args.get(at)).map_err(|_| ClientError::fixed("ERR invalid number of vertices"))?;
    let count = usize::try_from(count).ok().filter(|count| (3..=(args.len() - at - 1) / 2).contains(count));
    let count = count.ok_or(ClientError::fixed("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"))?;
    (0..count).map(|vertex| position(args, at + 1 + 2 * vertex)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::{Server, find};
    use haypile_base::resp::testing::Words;

    /// A key whose only member is Berlin.
    fn berlin(member: &[u8]) -> Result<Option<Position>, Stop> {
        match member {
            b"Berlin" => Ok(Position::new(13.377704, 52.516275)),
            _ => Err(ClientError::fixed("ERR could not decode requested zset member").into()),
        }
    }

    #[track_caller]
    fn refused(line: &str, form: Form, expected: &'static str) {
        let words = Words::new(line);
        match Search::parse(&words.args(), form, &mut berlin) {
            Err(Stop::Client(error)) => assert_eq!(error.0, expected, "{line}"),
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn searches_are_refused_in_the_words_of_redis_server() {
        // From redis-server 7.0.15.
        let syntax = "ERR syntax error";
        let search = [
            ("FROMMEMBER Paris ANY FOO", "ERR could not decode requested zset member"),
            ("FROMMEMBER Berlin FROMLONLAT 1 1 BYRADIUS 1 m", syntax),
            ("FROMLONLAT 1 1 FROMMEMBER Berlin BYRADIUS 1 m", syntax),
            ("FROMLONLAT 1 x BYRADIUS 1 m", "ERR value is not a valid float"),
            ("FROMLONLAT 1 86 BYRADIUS 1 m", "ERR invalid longitude,latitude pair 1.000000,86.000000"),
            ("FROMLONLAT 180.5 -inf BYRADIUS 1 m", "ERR invalid longitude,latitude pair 180.500000,-inf"),
            ("FROMMEMBER Berlin BYRADIUS 1 m BYBOX 1 1 m", syntax),
            ("FROMMEMBER Berlin BYBOX 1 1 m BYRADIUS 1 m", syntax),
            ("FROMMEMBER Berlin BYBOX 1 m ASC", "ERR need numeric height"),
            ("FROMMEMBER Berlin BYBOX nan 1 ASC", "ERR need numeric width"),
            ("FROMMEMBER Berlin BYBOX -1 1 cm", "ERR height or width cannot be negative"),
            ("FROMMEMBER Berlin BYRADIUS m 1 ASC", "ERR need numeric radius"),
            ("FROMMEMBER Berlin BYRADIUS -1 cm ASC", "ERR radius cannot be negative"),
            ("FROMMEMBER Berlin BYRADIUS 1 cm", "ERR unsupported unit provided. please use M, KM, FT, MI"),
            ("FROMMEMBER Berlin BYRADIUS 1", syntax),
            ("FROMMEMBER Berlin BYRADIUS 1 m COUNT", syntax),
            ("FROMMEMBER Berlin BYRADIUS 1 m COUNT 0", "ERR COUNT must be > 0"),
            ("FROMMEMBER Berlin BYRADIUS 1 m COUNT 1.5", "ERR value is not an integer or out of range"),
            ("FROMMEMBER Berlin BYRADIUS 1 m ANY", "ERR the ANY argument requires COUNT argument"),
            ("FROMMEMBER Berlin BYRADIUS 1 m STORE x", syntax),
            ("FROMMEMBER Berlin BYRADIUS 1 m STOREDIST", syntax),
            (
                "BYRADIUS 1 m COUNT 1 ASC",
                "ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for GeoSearch",
            ),
            (
                "FROMMEMBER Berlin COUNT 1 ASC",
                "ERR exactly one of BYRADIUS and BYBOX can be specified for GeoSearch",
            ),
        ];
        for (options, expected) in search {
            refused(&format!("GeoSearch k {options}"), Form::Search, expected);
        }
        let point = [
            ("1 1 1 m FROMMEMBER Berlin", syntax),
            ("1 1 1 m STORE", syntax),
            (
                "1 1 1 m STORE x WITHDIST",
                "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD \
                 options",
            ),
        ];
        for (options, expected) in point {
            refused(&format!("GEORADIUS k {options}"), Form::Point { stores: true }, expected);
        }
        refused("GEORADIUS_RO k 1 1 1 m STORE x", Form::Point { stores: false }, syntax);
        refused(
            "GEOSEARCHSTORE x k FROMMEMBER Berlin BYRADIUS 1 m WITHHASH",
            Form::SearchStore,
            "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options",
        );
    }

    #[test]
    fn options_come_in_any_order_and_the_last_of_a_kind_counts() {
        let parse = |line: &str, form, expected: Search<'_>| {
            let words = Words::new(line);
            assert_eq!(Search::parse(&words.args(), form, &mut berlin).unwrap(), expected, "{line}");
        };
        let around =
            |centre_by| Search { centre_by, centre: berlin(b"Berlin").unwrap(), ..Search::default() };
        parse(
            "GEOSEARCH k any WITHHASH BYBOX 1 1 m bybox 2 3 KM count 5 FROMMEMBER Berlin desc COUNT 7 asc",
            Form::Search,
            Search {
                shape: Some((Shape::Box { width: 2.0, height: 3.0 }, 1000.0)),
                with_hash: true,
                order: Some(Order::Ascending),
                count: Some(7),
                any: true,
                ..around(Some(CentreBy::Member))
            },
        );
        let mile = Some((Shape::Circle { radius: 1e3 }, 1609.34));
        parse(
            "GEORADIUSBYMEMBER k Berlin 1e3 mi STOREDIST a STORE b",
            Form::Member { stores: true },
            Search { shape: mile, store: Some(Store { name: b"b", distances: false }), ..around(None) },
        );
        parse(
            "GEOSEARCHSTORE a k STOREDIST FROMLONLAT 13.377704 52.516275 BYRADIUS +1000. Mi",
            Form::SearchStore,
            Search {
                shape: mile,
                store: Some(Store { name: b"a", distances: true }),
                ..around(Some(CentreBy::Point))
            },
        );
    }

    #[test]
    fn without_a_key_the_rest_of_the_arguments_is_still_checked() {
        let words = Words::new("GEORADIUSBYMEMBER k Berlin x y STORE a");
        let form = Form::Member { stores: true };
        let search = Search::parse(&words.args(), form, &mut |_| Ok(None)).unwrap();
        assert_eq!((search.area(), search.store.is_some()), (None, true));
        let mut server = Server::default();
        assert_eq!(server.run("GEOSEARCH k FROMMEMBER a BYRADIUS 1 m"), Reply::Array(vec![]));
        assert_eq!(server.run("GEOSEARCH k FROMMEMBER a BYRADIUS 1 m ,"), Reply::Error(ClientError::SYNTAX));
        assert_eq!(server.run("GEOPOS k a"), Reply::Array(vec![Reply::NilArray]));
        assert_eq!(server.run("GEOHASH k a"), Reply::Array(vec![Reply::Nil]));
        assert_eq!(server.run("GEODIST k a b"), Reply::Nil);
    }

    #[test]
    fn the_key_of_a_result_is_found_among_the_options() {
        let found = |line: &str| -> Vec<usize> {
            let words = Words::new(line);
            let keys = find(&words).spec.keys.of(&words.args()).unwrap();
            keys.iter().map(|key| key.arg).collect()
        };
        assert_eq!(found("GEORADIUS k 1 1 1 m COUNT 1"), [1]);
        assert_eq!(found("GEORADIUS k 1 1 1 m store a ASC STOREDIST b"), [1, 10]);
        assert_eq!(found("GEORADIUSBYMEMBER k a 1 m STORE STORE"), [1, 6]);
        assert_eq!(found("GEORADIUSBYMEMBER k STORE 1 m STORE"), [1]);
        assert_eq!(found("GEOSEARCHSTORE a k FROMMEMBER b BYRADIUS 1 m"), [1, 2]);
    }

    #[test]
    fn the_nearest_of_many_are_found_without_holding_all() {
        let mut server = Server::default();
        for number in 0..2_500 {
            server.int(&format!("GEOADD k {}.{:02} 0 {number}", number / 100, number % 100), 1);
        }
        let mut search = |options: &str, expected: [&str; 3]| {
            let found = server.run(&format!("GEOSEARCH k FROMLONLAT 0 0 BYRADIUS 9999 km {options}"));
            assert_eq!(found, Reply::Array(expected.map(Reply::text).to_vec()), "{options}");
        };
        search("COUNT 3", ["0", "1", "2"]);
        search("COUNT 3 DESC", ["2499", "2498", "2497"]);
    }
}
