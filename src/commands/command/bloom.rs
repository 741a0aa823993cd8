//! The commands on Bloom filters.

use super::{Group, Handler, KeyCommand, Spec, flag};
use crate::types::bloom::Bloom;
use crate::types::bloom::header::{Hashes, Header};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode;
use haypile_base::resp::number::{parse_f64, parse_i64};
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::Kind;
use haypile_storage::store::tx::Tx;

const READS: u32 = flag::READONLY | flag::FAST;
const ADDS: u32 = flag::WRITE | flag::DENYOOM;

const ONE_KEY: Spec = Spec {
    group: Group::Bloom,
    since: "8.0.0",
    complexity: "O(K) for each item, with K hash functions",
    ..super::ONE_KEY
};

const fn row(name: &'static str, arity: i32, flags: u32, summary: &'static str, run: Handler) -> KeyCommand {
    Spec::of(ONE_KEY, name, arity, flags).summary(summary).run(run)
}

#[rustfmt::skip]
pub const COMMANDS: &[KeyCommand] = &[
    row("bf.reserve", -4, ADDS, "Creates a Bloom filter", reserve),
    row("bf.add", 3, ADDS, "Adds an item to a Bloom filter", add),
    row("bf.madd", -3, ADDS, "Adds items to a Bloom filter", madd),
    row("bf.insert", -4, ADDS, "Adds items to a Bloom filter, with options for creating it", insert),
    row("bf.exists", 3, READS, "Whether an item may have been added to a Bloom filter", exists),
    row("bf.mexists", -3, READS, "Whether items may have been added to a Bloom filter", mexists),
    row("bf.card", 2, READS, "The number of items that a Bloom filter has taken as new", card),
    row("bf.info", -2, READS, "Facts about a Bloom filter", info),
    row("bf.debug", 2, READS, "Facts about the sub-filters of a Bloom filter", debug),
    row("bf.scandump", 3, flag::READONLY, "The next chunk of a Bloom filter", scandump),
    row("bf.loadchunk", 4, ADDS, "Restores a chunk of a Bloom filter", loadchunk),
];

const NOT_FOUND: ClientError = ClientError::fixed("ERR not found");
const CAPACITY_MAX: i64 = 1 << 30;
const EXPANSION_MAX: i64 = 32_768;
/// Redis takes higher rates as this one.
const ERROR_RATE_MAX: f64 = 0.25;

/// What a new filter is like.
#[derive(Clone, Copy)]
struct Options {
    capacity: u64,
    error_rate: f64,
    expansion: u32,
    scales: bool,
}

impl Options {
    const DEFAULT: Options = Options { capacity: 100, error_rate: 0.01, expansion: 2, scales: true };

    fn header(self) -> Result<Header, ClientError> {
        let scales = self.scales && self.expansion > 0;
        Header::new(self.capacity, self.error_rate.min(ERROR_RATE_MAX), self.expansion, scales)
    }
}

fn error_rate(arg: &[u8]) -> Result<f64, ClientError> {
    let rate = Some(parse_f64(arg).ok_or(ClientError::fixed("ERR bad error rate"))?);
    let out_of_range = ClientError::fixed("ERR error rate must be in the range (0.000000, 1.000000)");
    rate.filter(|rate| *rate > 0.0 && *rate < 1.0).ok_or(out_of_range)
}

fn within(arg: &[u8], what: &str, min: i64, max: i64) -> Result<u64, ClientError> {
    match parse_i64(arg) {
        Some(number) if (min..=max).contains(&number) => Ok(number as u64),
        Some(_) => Err(ClientError::new(format!("ERR {what} must be in the range [{min}, {max}]"))),
        None => Err(ClientError::new(format!("ERR bad {what}"))),
    }
}

fn reserve(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if args.len() > 7 {
        return Err(ClientError::wrong_arity("bf.reserve").into());
    }
    let (error_rate, capacity) =
        (error_rate(args.get(2))?, within(args.get(3), "capacity", 1, CAPACITY_MAX)?);
    let option = |name| (4..args.len()).find(|at| args.is(*at, name));
    let mut options =
        Options { capacity, error_rate, scales: option("nonscaling").is_none(), ..Options::DEFAULT };
    if let Some(at) = option("expansion") {
        let given = args.iter(at + 1).next().ok_or(ClientError::fixed("ERR no expansion"))?;
        options.expansion = within(given, "expansion", 0, EXPANSION_MAX)? as u32;
        if !options.scales && options.expansion > 0 {
            return Err(ClientError::fixed("ERR Nonscaling filters cannot expand").into());
        }
    }
    let key = tx.key(args.get(1));
    if tx.row_of(key, Kind::Bloom)?.is_some() {
        return Err(ClientError::fixed("ERR item exists").into());
    }
    Bloom::new(tx, key, options.header()?)?.save(tx, false);
    tx.notify(Classes::MODULE, "bf.reserve", key);
    Ok(Reply::Ok)
}

fn hashes(tx: &mut Tx<'_>, item: &[u8]) -> Result<Hashes, Stop> {
    const BYTES_PER_STEP: usize = 1024;
    tx.spend((item.len() / BYTES_PER_STEP) as u32).map(|()| Hashes::of(item))
}

/// Adds the arguments from number `from` on. If the filter is full, the last reply says so. Without options, a
/// missing filter is not created.
fn add_all(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    from: usize,
    options: Option<Options>,
) -> Result<Vec<Reply>, Stop> {
    let key = tx.key(args.get(1));
    let (mut bloom, existed) = match Bloom::load(tx, key)? {
        Some(bloom) => (bloom, true),
        None => (Bloom::new(tx, key, options.ok_or(NOT_FOUND)?.header()?)?, false),
    };
    let (before, mut replies) = (bloom.header.items, Vec::new());
    tx.for_each_together(args.iter(from), |tx, item| {
        if !matches!(replies.last(), Some(Reply::Error(_))) {
            let item = hashes(tx, item)?;
            bloom.defer_bits(tx, args.len() - from);
            replies.push(bloom.add(tx, item)?.map_or_else(Reply::Error, Reply::Bool));
        }
        Ok(())
    })?;
    if bloom.header.items > before {
        bloom.encode_deferred(tx)?;
        bloom.save(tx, existed);
        tx.notify(Classes::MODULE, "bf.add", key);
    }
    Ok(replies)
}

fn add(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    match add_all(tx, args, 2, Some(Options::DEFAULT))?.swap_remove(0) {
        Reply::Error(full) => Err(full.into()),
        reply => Ok(reply),
    }
}

fn madd(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    add_all(tx, args, 2, Some(Options::DEFAULT)).map(Reply::Array)
}

fn insert(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let too_few = || ClientError::wrong_arity("bf.insert");
    let (mut options, mut creates, mut words) = (Options::DEFAULT, true, args.iter(2));
    loop {
        let word = words.next().ok_or_else(too_few)?;
        let is = |option: &str| word.eq_ignore_ascii_case(option.as_bytes());
        let mut value = || words.next().ok_or_else(too_few);
        match () {
            () if is("items") => break,
            () if is("error") => options.error_rate = error_rate(value()?)?,
            () if is("capacity") => options.capacity = within(value()?, "capacity", 1, CAPACITY_MAX)?,
            () if is("expansion") => {
                options.expansion = within(value()?, "expansion", 0, EXPANSION_MAX)? as u32
            }
            () if is("nocreate") => creates = false,
            () if is("nonscaling") => options.scales = false,
            () => return Err(ClientError::fixed("ERR Unknown argument received").into()),
        }
    }
    match words.len() {
        0 => Err(too_few().into()),
        items => add_all(tx, args, args.len() - items, creates.then_some(options)).map(Reply::Array),
    }
}

/// As in Redis, a key of another type has no items.
fn look_up(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Vec<Reply>, Stop> {
    let key = tx.key(args.get(1));
    let Some(row) = tx.row(key)?.filter(|row| row.kind == Kind::Bloom) else {
        return Ok(vec![Reply::Bool(false); args.len() - 2]);
    };
    let bloom = Bloom::of(key, &row)?;
    tx.map_together(args.iter(2), |tx, item| {
        let item = hashes(tx, item)?;
        bloom.contains(tx, item).map(Reply::Bool)
    })
}

fn exists(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    Ok(look_up(tx, args)?.swap_remove(0))
}

fn mexists(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    look_up(tx, args).map(Reply::Array)
}

fn existing<'a>(tx: &mut Tx<'_>, args: &Args<'a>) -> Result<Bloom<'a>, Stop> {
    Ok(Bloom::load(tx, tx.key(args.get(1)))?.ok_or(NOT_FOUND)?)
}

fn card(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    Ok(Reply::count(Bloom::load(tx, tx.key(args.get(1)))?.map_or(0, |bloom| bloom.header.items)))
}

fn info(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    if args.len() > 3 {
        return Err(ClientError::wrong_arity("bf.info").into());
    }
    let header = existing(tx, args)?.header;
    let filters = header.filters.len() as u64;
    let expansion = if header.scales() { Reply::count(header.expansion.into()) } else { Reply::Nil };
    let mut facts = [
        ("capacity", "Capacity", Reply::count(header.filters.iter().map(|filter| filter.capacity).sum())),
        // With what Redis needs beside the bits.
        ("size", "Size", Reply::count(32 + 64 * filters + header.bytes())),
        ("filters", "Number of filters", Reply::count(filters)),
        ("items", "Number of items inserted", Reply::count(header.items)),
        ("expansion", "Expansion rate", expansion),
    ]
    .into_iter();
    if args.len() == 2 {
        return Ok(Reply::Map(facts.map(|(_, name, fact)| (Reply::Simple(name), fact)).collect()));
    }
    let unknown = ClientError::fixed("ERR Invalid information value");
    let (_, name, fact) = facts.find(|(option, ..)| args.is(2, option)).ok_or(unknown)?;
    Ok(Reply::by_protocol(Reply::Array(vec![fact.clone()]), Reply::Map(vec![(Reply::Simple(name), fact)])))
}

fn debug(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let header = existing(tx, args)?.header;
    let filters = header.filters.iter().map(|filter| {
        let (bytes, ratio) = (filter.bytes(), encode::general(filter.error_rate, 6));
        let (bits, hashes, capacity, items) = (filter.bits, filter.hashes, filter.capacity, filter.items);
        format!("bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:64 capacity:{capacity} size:{items} ratio:{ratio}")
    });
    Ok(Reply::Array([format!("size:{}", header.items)].into_iter().chain(filters).map(Reply::bulk).collect()))
}

/// The header has the iterator 1. Any other chunk has one more than the offset of its end in the bit arrays.
fn scandump(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let bloom = existing(tx, args)?;
    let iterator = parse_i64(args.get(2)).ok_or(ClientError::fixed("ERR Second argument must be numeric"))?;
    let (next, chunk) =
        match iterator.checked_sub(1).and_then(|offset| bloom.chunk_at(offset.try_into().ok()?)) {
            Some(range) => (range.end + 1, bloom.read(tx, range)?),
            None if iterator == 0 => (1, bloom.header.encode()),
            None => (0, Vec::new()),
        };
    Ok(Reply::Array(vec![Reply::count(next), Reply::bulk(chunk)]))
}

fn loadchunk(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    const BAD_DATA: ClientError = ClientError::fixed("ERR received bad data");
    let (key, chunk) = (tx.key(args.get(1)), args.get(3));
    let iterator = parse_i64(args.get(2)).ok_or(ClientError::fixed("ERR Second argument must be numeric"))?;
    match Bloom::load(tx, key)? {
        None if iterator == 1 => {
            let header = Header::decode(chunk).filter(|header| header.encoded_len() == chunk.len());
            Bloom::new(tx, key, header.ok_or(BAD_DATA)?)?.save(tx, false);
        }
        None => return Err(NOT_FOUND.into()),
        Some(mut bloom) => {
            let offset = u64::try_from(iterator).ok().and_then(|end| end.checked_sub(chunk.len() as u64 + 1));
            let offset = offset.ok_or(BAD_DATA)?;
            let no_filter = ClientError::fixed("ERR invalid offset - no link found");
            if offset + chunk.len() as u64 > bloom.header.filter_end(offset).ok_or(no_filter)? {
                return Err(ClientError::fixed("ERR invalid chunk - Too big for current filter").into());
            }
            bloom.write(tx, offset, chunk)?;
            bloom.save(tx, true);
        }
    }
    tx.notify(Classes::MODULE, "bf.loadchunk", key);
    Ok(Reply::Ok)
}
