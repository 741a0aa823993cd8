//! Geo commands: sorted sets whose scores are positions on Earth.
//!
//! Parses arguments and builds replies; `types::geo` knows what a score means and which scores cover an area.

use super::{Group, KeyCommand, Keys, Spec, flag};
use crate::types::geo::{self, Position};
use crate::types::zset::SortedSet;
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::number;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::tx::Tx;
use search::{Form, georadius_keys, search};

mod search;

const ONE_KEY: Spec = Spec {
    group: Group::Geo,
    since: "3.2.0",
    complexity: "O(log N) for each member named, where N is the number of members",
    ..super::ONE_KEY
};

const SEARCH: Spec = Spec {
    complexity: "O(N) where N is the number of members in the grid cells that cover the area",
    ..ONE_KEY
};

const STORING: u32 = flag::WRITE | flag::DENYOOM | flag::ANY_VALUES | flag::ANSWERS_TOO | flag::MAY_STORE;

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(ONE_KEY, "geoadd", -5, flag::WRITE | flag::DENYOOM)
        .summary("Adds members with longitude and latitude")
        .run(geoadd),
    Spec::of(ONE_KEY, "geodist", -4, flag::READONLY).summary("Distance between two members").run(geodist),
    Spec::of(ONE_KEY, "geohash", -2, flag::READONLY)
        .summary("Geohashes of members' places, as geohash.org has them")
        .run(geohash),
    Spec::of(ONE_KEY, "geopos", -2, flag::READONLY)
        .summary("Longitudes and latitudes of members")
        .run(geopos),
    Spec::of(SEARCH, "georadius", -6, STORING)
        .keys(Keys::Find(georadius_keys))
        .summary("Members within a radius of a point, returned or stored in another key")
        .run(|tx, args| search(tx, args, Form::Point { stores: true })),
    Spec::of(SEARCH, "georadius_ro", -6, flag::READONLY)
        .since("3.2.10")
        .summary("Members within a radius of a point")
        .run(|tx, args| search(tx, args, Form::Point { stores: false })),
    Spec::of(SEARCH, "georadiusbymember", -5, STORING)
        .keys(Keys::Find(georadius_keys))
        .summary("Members within a radius of one of them, returned or stored in another key")
        .run(|tx, args| search(tx, args, Form::Member { stores: true })),
    Spec::of(SEARCH, "georadiusbymember_ro", -5, flag::READONLY)
        .since("3.2.10")
        .summary("Members within a radius of one of them")
        .run(|tx, args| search(tx, args, Form::Member { stores: false })),
    Spec::of(SEARCH, "geosearch", -7, flag::READONLY)
        .since("6.2.0")
        .summary("Members within a circle or a box")
        .run(|tx, args| search(tx, args, Form::Search)),
    Spec::of(SEARCH, "geosearchstore", -8, flag::WRITE | flag::DENYOOM | flag::ANY_VALUES)
        .keys(Keys::Span { first: 1, last: 2, step: 1 })
        .since("6.2.0")
        .summary("Stores the members within a circle or a box in another key")
        .run(|tx, args| search(tx, args, Form::SearchStore)),
];

fn geoadd(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (mut nx, mut xx, mut changed, mut first) = (false, false, false, 2);
    while first < args.len() {
        match args.get(first).to_ascii_lowercase().as_slice() {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"ch" => changed = true,
            _ => break,
        }
        first += 1;
    }
    let words = args.len() - first;
    if words == 0 || !words.is_multiple_of(3) || nx && xx {
        return Err(ClientError::SYNTAX.into());
    }
    let mut places = Vec::with_capacity(words / 3);
    for at in (first..args.len()).step_by(3) {
        places.push((position(args, at)?.score(), args.get(at + 2)));
    }
    let flags = super::zset::AddFlags { nx, xx, changed, ..Default::default() };
    super::zset::add(tx, tx.key(args.get(1)), flags, &places)
}

fn geodist(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let unit_m = match args.len() {
        4 => 1.0,
        5 => unit_m(args.get(4))?,
        _ => return Err(ClientError::SYNTAX.into()),
    };
    let key = tx.key(args.get(1));
    let set = SortedSet::load(tx, key)?;
    let from = position_of(tx, set.as_ref(), args.get(2))?;
    let to = position_of(tx, set.as_ref(), args.get(3))?;
    Ok(match (from, to) {
        (Some(from), Some(to)) => distance(from.distance_m(to) / unit_m),
        _ => Reply::Nil,
    })
}

fn geohash(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    each_position(tx, args, |place| place.map_or(Reply::Nil, |place| Reply::bulk(place.geohash().to_vec())))
}

fn geopos(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    each_position(tx, args, |place| place.map_or(Reply::NilArray, coordinates))
}

fn each_position(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    reply: fn(Option<Position>) -> Reply,
) -> Result<Reply, Stop> {
    let key = tx.key(args.get(1));
    let set = SortedSet::load(tx, key)?;
    let replies =
        tx.map_together(args.iter(2), |tx, member| position_of(tx, set.as_ref(), member).map(reply))?;
    Ok(Reply::Array(replies))
}

fn coordinates(position: Position) -> Reply {
    Reply::Array(vec![Reply::Double(position.longitude()), Reply::Double(position.latitude())])
}

fn distance(distance: f64) -> Reply {
    Reply::bulk(geo::distance_text(distance))
}

/// Parses longitude and latitude from the arguments at `at`.
fn position(args: &Args<'_>, at: usize) -> Result<Position, ClientError> {
    let degrees = |at| number::parse_f64(args.get(at)).ok_or(ClientError::NOT_FLOAT);
    let (longitude, latitude) = (degrees(at)?, degrees(at + 1)?);
    let wrong = || format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
    Position::new(longitude, latitude).ok_or_else(|| ClientError::new(wrong()))
}

fn unit_m(arg: &[u8]) -> Result<f64, ClientError> {
    let wrong = ClientError::fixed("ERR unsupported unit provided. please use M, KM, FT, MI");
    geo::unit_m(arg).ok_or(wrong)
}

/// The position of a member, if it exists.
fn position_of(
    tx: &mut Tx<'_>,
    set: Option<&SortedSet<'_>>,
    member: &[u8],
) -> Result<Option<Position>, Stop> {
    match set {
        Some(set) => Ok(set.score(tx, member)?.map(Position::of_score)),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::Server;

    /// The reply as one line, with arrays in brackets.
    fn show(reply: Reply) -> String {
        match reply {
            Reply::Bulk(text) => String::from_utf8(text.to_vec()).expect("the tests' names are text"),
            Reply::Double(number) => haypile_base::resp::encode::double(number),
            Reply::Int(number) => number.to_string(),
            Reply::Array(items) => format!("[{}]", items.into_iter().map(show).collect::<Vec<_>>().join(" ")),
            Reply::NilArray | Reply::Nil => "-".to_owned(),
            Reply::Error(error) => error.0.into_owned(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_dialogue_goes_as_with_redis_server() {
        // From Redis 8.8.
        let dialogue = [
            ("GEOADD s 13.361389 38.115556 Palermo 15.087269 37.502669 Catania", "2"),
            ("GEOADD s NX 1 1 Palermo 12.758489 38.788135 edge1", "1"),
            ("GEOADD s XX CH 17.24151 38.788135 edge2", "0"),
            ("GEOADD s CH 17.24151 38.788135 edge2", "1"),
            ("GEOADD s ch xx 12.758 38.788135 edge1 17.24151 38.788135 edge2", "1"),
            ("GEOADD s NX XX 1 1 a", "ERR syntax error"),
            ("GEOADD s NX CH CH", "ERR syntax error"),
            ("GEOADD s 1 1 a 2", "ERR syntax error"),
            ("GEOADD s 1 1 a 200 2 b", "ERR invalid longitude,latitude pair 200.000000,2.000000"),
            ("GEODIST s Palermo Catania", "166274.1516"),
            ("GEODIST s Palermo Catania km", "166.2742"),
            ("GEODIST s Palermo nobody", "-"),
            ("GEODIST s Palermo Catania cm", "ERR unsupported unit provided. please use M, KM, FT, MI"),
            ("GEODIST s Palermo Catania m m", "ERR syntax error"),
            ("GEOHASH s Palermo nobody Catania", "[sqc8b49rny0 - sqdtr74hyu0]"),
            ("GEOPOS s Palermo nobody", "[[13.361389338970184 38.1155563954963] -]"),
            ("GEOPOS s", "[]"),
            (
                "GEORADIUS s 15 37 200 km WITHCOORD WITHDIST",
                "[[Palermo 190.4424 [13.361389338970184 38.1155563954963]] \
                 [Catania 56.4413 [15.087267458438873 37.50266842333162]]]",
            ),
            ("GEORADIUS s 15 37 200 km DESC", "[Palermo Catania]"),
            ("GEORADIUS_RO s 15 37 200 km COUNT 1 WITHHASH", "[[Catania 3479447370796909]]"),
            ("GEORADIUSBYMEMBER s Palermo 170 km ASC", "[Palermo edge1 Catania]"),
            ("GEORADIUSBYMEMBER_RO s nobody 170 km", "ERR could not decode requested zset member"),
            (
                "GEOSEARCH s FROMLONLAT 15 37 BYBOX 400 400 km ASC WITHDIST",
                "[[Catania 56.4413] [Palermo 190.4424] [edge2 279.7403] [edge1 279.7706]]",
            ),
            ("GEOSEARCH s FROMMEMBER Catania BYRADIUS 300 km COUNT 2 ANY", "[Palermo edge1]"),
            ("GEOSEARCH s FROMMEMBER Catania BYRADIUS 300 km COUNT 2 DESC", "[edge1 edge2]"),
            ("GEOSEARCH s FROMLONLAT 90 37 BYRADIUS 1 km", "[]"),
            ("GEOSEARCHSTORE t s FROMLONLAT 15 37 BYBOX 400 400 km COUNT 3", "3"),
            ("GEOHASH t Palermo Catania edge1 edge2", "[sqc8b49rny0 sqdtr74hyu0 - squk8m4vk20]"),
            ("GEORADIUS s 15 37 200 km STORE u", "2"),
            ("GEOHASH u Palermo Catania", "[sqc8b49rny0 sqdtr74hyu0]"),
            ("GEORADIUS s 15 37 1 m STOREDIST u", "0"),
            ("GEOHASH u Palermo Catania", "[- -]"),
            ("GEOSEARCHSTORE s s FROMLONLAT 15 37 BYRADIUS 100 km STOREDIST", "1"),
            ("GEOPOS s Palermo Catania", "[- [-179.9999651312828 -85.05111737375478]]"),
            ("GEOSEARCHSTORE t none FROMLONLAT 15 37 BYRADIUS 100 km", "0"),
            ("GEOPOS t Palermo", "[-]"),
        ];
        let mut server = Server::default();
        for (line, expected) in dialogue {
            assert_eq!(show(server.run(line)), expected, "{line}");
        }
    }
}
