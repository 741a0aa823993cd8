//! Applies a Pika's writes to a cluster.
//!
//! Slots have different primaries, and a transaction over several of them is slow and limited in size. So each slot has a *marker*: a key that
//! holds the binlog position of the last write applied to the slot. A script changes the marker together with the data,
//! and only if the marker has the expected value. So no write is repeated or lost, whichever process is killed, and
//! even if a failover loses the last writes to some slots. The position from which the Pika must resend is stored in a
//! separate key, which lags behind the markers.

use super::receiver::{NO_OPS, Receiver, Refused, ended, moment_ms};
use crate::tools::migrate::source::command;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::pika::link::BinlogWrite;
use crate::tools::migrate::source::pika::position::{BinlogPosition, BinlogPositions};
use crate::tools::migrate::source::pika::split::{Part, Split, split};
use crate::tools::migrate::target::by_slot::SlotRouter;
use crate::tools::migrate::target::expiry;
use dial::client::Reply;
use dial::refusal::Refusal;
use haypile_base::clock::now_ms;
use haypile_base::resp::encode;
use haypile_base::resp::parse::Parser;
use haypile_base::slot::{Slot, SlotHash, TableId};
use haypile_cluster::view::View;
use haypile_frontend::admin::command_table::CommandTable;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// A hash with the positions from which each Pika must resend. The names of the import's other keys begin with it.
const KEY: &str = "haypile:pika";
/// A hash with each Pika's limit for expiry, and the time at which it was set. All imports share the nodes, so the
/// lowest limit counts.
const UNTIL: &str = "haypile:pika:until";
/// A hash with the refused write at which the import of each Pika has stopped.
const REFUSED: &str = "haypile:pika:refused";
/// Stored instead of positions when an import has finished. It must not run again, because clients use the cluster now.
const FINISHED: &str = "finished";
/// A failover loses no write that is older than this.
pub const SAFE_AFTER: Duration = Duration::from_secs(15);
/// An import that has not renewed its limit for this long is gone.
const SILENCE_MAX_MS: u64 = 60_000;
/// An import that is loading its dump renews its limit more often than this.
const BUSY_MS: u64 = 10_000;
/// How many markers one command reads or removes.
const MARKERS_AT_ONCE: usize = 1_000;
/// A script of this size takes no further write.
const SCRIPT_ARGS: usize = 2_000;
const SCRIPT_BYTES: usize = 512 << 10;

/// Keys: the marker, and then the keys of the commands. Arguments: the marker's old and new value, and then each
/// command, preceded by its number of words. Returns which commands were refused, and why.
const APPLY: &str = "
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then
    return redis.error_reply('ERR the cluster has lost writes in a failover, or another program imports the same Pika')
end
local refused, number, at = {}, 0, 3
while at <= #ARGV do
    local count = tonumber(ARGV[at])
    local done = redis.pcall(unpack(ARGV, at + 1, at + count))
    if type(done) == 'table' and done['err'] then
        refused[#refused + 1] = number
        refused[#refused + 1] = done['err']
    end
    number = number + 1
    at = at + count + 1
end
redis.call('SET', KEYS[1], ARGV[2])
return refused
";
/// Reads a key as it was at a moment.
const READ: &str = "redis.call('HAYPILE-AT', ARGV[1]) return redis.call(unpack(ARGV, 2))";

pub struct ClusterReceiver<'v> {
    view: &'v View,
    /// The Pika's address for clients.
    pika: String,
    /// By table: its hash, and for each of its slots a hash tag that maps to it.
    hashes: HashMap<TableId, (SlotHash, Vec<String>)>,
    router: SlotRouter,
    table: CommandTable,
    markers: HashMap<(u32, Slot), BinlogPosition>,
    positions: Option<BinlogPositions>,
    /// Positions that were reached, and when. They are stored once no failover can lose their writes.
    reached: VecDeque<(Instant, BinlogPositions)>,
}

/// The writes that one script applies to one slot.
struct Script {
    db: u32,
    slot: Slot,
    keys: Vec<Vec<u8>>,
    args: Vec<u8>,
    count: usize,
    /// When the Pika ran the last of the commands.
    at_s: Option<u32>,
    /// For each command, the index of its write. None for HAYPILE-AT, which sets the time for the next ones.
    items: Vec<Option<usize>>,
    after: BinlogPosition,
}

/// Scripts for different slots run in any order, and those for one slot in the order given here.
#[derive(Default)]
struct Batch {
    scripts: Vec<Script>,
    /// The index of each slot's last script.
    last: HashMap<(u32, Slot), usize>,
}

impl Batch {
    /// Adds a part of a write.
    fn add(&mut self, slot: Slot, (at, item): (usize, &BinlogWrite), part: Part) {
        let full = |script: &Script| script.count > SCRIPT_ARGS || script.args.len() > SCRIPT_BYTES;
        let last = self.last.get(&(item.db, slot)).copied();
        // The parts of one write must stay in one script, because they share a position.
        let last = last.filter(|last| self.scripts[*last].after == item.after || !full(&self.scripts[*last]));
        let last = last.unwrap_or_else(|| {
            let (keys, args, items) = Default::default();
            let after = item.after;
            self.scripts.push(Script { db: item.db, slot, keys, args, count: 0, at_s: None, items, after });
            self.scripts.len() - 1
        });
        self.last.insert((item.db, slot), last);
        let script = &mut self.scripts[last];
        script.after = item.after;
        if script.at_s.replace(item.written_s) != Some(item.written_s) {
            let moment = moment_ms(item.written_s).to_string();
            script.push(None, &Part::new(&[], [&b"HAYPILE-AT"[..], moment.as_bytes()]));
        }
        script.push(Some(at), &part);
        script.keys.extend(part.keys);
    }
}

impl Script {
    fn push(&mut self, item: Option<usize>, part: &Part) {
        encode::bulk(part.count.to_string().as_bytes(), &mut self.args);
        self.args.extend_from_slice(&part.words);
        self.count += part.count + 1;
        self.items.push(item);
    }

    /// The EVAL command that runs the script.
    fn encoded(&mut self, marker: &str, before: Option<BinlogPosition>) -> Vec<u8> {
        self.keys.sort_unstable();
        self.keys.dedup();
        let mut out = Vec::with_capacity(self.args.len() + 1000);
        encode::array_header(3 + 1 + self.keys.len() + 2 + self.count, &mut out);
        let keys = (self.keys.len() + 1).to_string();
        let positions = [before.map_or_default(|before| before.to_string()), self.after.to_string()];
        ["EVAL", APPLY, &keys, marker].iter().for_each(|word| encode::bulk(word.as_bytes(), &mut out));
        self.keys.iter().for_each(|key| encode::bulk(key, &mut out));
        positions.iter().for_each(|position| encode::bulk(position.as_bytes(), &mut out));
        out.extend_from_slice(&self.args);
        out
    }
}

impl<'v> ClusterReceiver<'v> {
    pub fn connect(view: &'v View, pika: &str) -> Result<ClusterReceiver<'v>, String> {
        let placed = view.placed()?;
        let hashes = view.hashes()?.into_iter().map(|(table, hash)| (table, (hash, tags(hash)))).collect();
        let mut nodes = ClusterReceiver {
            view,
            pika: pika.to_owned(),
            hashes,
            router: SlotRouter::new(placed),
            table: CommandTable::default(),
            markers: HashMap::new(),
            positions: None,
            reached: VecDeque::new(),
        };
        let noted = nodes.router.ask(0, &[b"HGET", KEY.as_bytes(), pika.as_bytes()])?;
        match noted.text().as_str() {
            "" => nodes.refuse_if_busy()?,
            FINISHED => {
                return Err(format!(
                    "{pika} has moved here already. To do it again, HDEL {KEY} {pika} first"
                ));
            }
            text => {
                let positions = BinlogPositions::parse(text)
                    .ok_or_else(|| format!("{KEY} has a value that is not of this program"))?;
                for db in positions.0.keys() {
                    let markers = nodes.read_markers(*db)?;
                    nodes.markers.extend(markers);
                }
                nodes.positions = Some(positions);
            }
        }
        Ok(nodes)
    }

    /// Fails if another import is loading the dump. It has stored no positions yet.
    fn refuse_if_busy(&mut self) -> Result<(), String> {
        let (pika, me) = (self.pika.clone(), std::process::id().to_string());
        let said = self.router.ask(0, &[b"HGET", UNTIL.as_bytes(), pika.as_bytes()])?.text();
        let mut words = said.split(' ').skip(1);
        let told = words.next().and_then(|told| told.parse::<u64>().ok()).unwrap_or(0);
        let is_free = told + BUSY_MS <= now_ms() || words.next() == Some(&me);
        is_free.ok_or_else(|| {
            format!("another program imports {pika}, or did until just now: try again in ten seconds")
        })
    }

    fn write_progress(&mut self, note: &str) -> Result<(), String> {
        self.router.ask(0, &[b"HSET", KEY.as_bytes(), self.pika.as_bytes(), note.as_bytes()]).map(drop)
    }

    /// A table that the cluster lacks counts as the first one here, and the nodes refuse to select it.
    fn hash_and_tags(&self, db: u32) -> &(SlotHash, Vec<String>) {
        self.hashes.get(&TableId(db)).unwrap_or(&self.hashes[&TableId(0)])
    }

    fn hash(&self, db: u32) -> SlotHash {
        self.hash_and_tags(db).0
    }

    fn marker(&self, db: u32, slot: Slot) -> String {
        format!("{KEY}:{}:{{{}}}", self.pika, self.hash_and_tags(db).1[usize::from(slot.0)])
    }

    fn all_markers(&self, db: u32) -> Vec<(Slot, String)> {
        (0..self.hash(db).slots()).map(|slot| (Slot(slot), self.marker(db, Slot(slot)))).collect()
    }

    fn read_markers(&mut self, db: u32) -> Result<HashMap<(u32, Slot), BinlogPosition>, String> {
        let mut all = HashMap::new();
        for markers in self.all_markers(db).chunks(MARKERS_AT_ONCE) {
            let names = markers.iter().map(|(_, name)| name.as_bytes());
            let words: Vec<&[u8]> = std::iter::once(&b"MGET"[..]).chain(names).collect();
            let found = self.router.ask(db, &words)?;
            for ((slot, name), found) in markers.iter().zip(found.items()) {
                if let Reply::Text(text) = found {
                    let position = str::from_utf8(text).ok().and_then(BinlogPosition::parse);
                    let position =
                        position.ok_or_else(|| format!("{name} has a value that is not of this program"))?;
                    all.insert((db, *slot), position);
                }
            }
        }
        Ok(all)
    }

    /// Fails if a failover has lost writes. The Pika must then resend them.
    fn check_markers(&mut self) -> Result<(), String> {
        let mut all = HashMap::new();
        let dbs: Vec<u32> = self.positions.iter().flat_map(|positions| positions.0.keys().copied()).collect();
        for db in dbs {
            all.extend(self.read_markers(db)?);
        }
        let why = "the cluster has lost writes in a failover, or another program imports the same Pika";
        (all == self.markers).ok_or_else(|| why.into())
    }

    fn remove_markers(&mut self, positions: &BinlogPositions) -> Result<(), String> {
        for db in positions.0.keys() {
            for markers in self.all_markers(*db).chunks(MARKERS_AT_ONCE) {
                let names = markers.iter().map(|(_, name)| name.as_bytes());
                let words: Vec<&[u8]> = std::iter::once(&b"DEL"[..]).chain(names).collect();
                self.router.ask(*db, &words)?;
            }
        }
        self.markers.clear();
        Ok(())
    }

    fn is_done(&self, item: &BinlogWrite, key: &[u8]) -> bool {
        self.markers
            .get(&(item.db, self.hash(item.db).slot_of(key)))
            .is_some_and(|marker| *marker >= item.after)
    }

    /// Adds a part unless its slot has it already.
    fn add(&self, batch: &mut Batch, (at, item): (usize, &BinlogWrite), part: Part) {
        if !self.is_done(item, &part.keys[0]) {
            batch.add(self.hash(item.db).slot_of(&part.keys[0]), (at, item), part);
        }
    }

    fn run(&mut self, batch: Batch, items: &[BinlogWrite]) -> Result<Vec<Refused>, String> {
        let mut scripts = batch.scripts;
        let mut markers = self.markers.clone();
        let commands = scripts.iter_mut().map(|script| {
            let before = markers.insert((script.db, script.slot), script.after);
            ((script.db, script.slot), script.encoded(&self.marker(script.db, script.slot), before))
        });
        let commands: Vec<_> = commands.collect();
        let mut refused = Vec::new();
        for (script, reply) in scripts.iter().zip(self.router.run(&commands)?) {
            let Reply::Array(said) = reply else {
                return Err(format!("a script answers {reply:?}"));
            };
            for [at, why] in said.as_chunks().0 {
                let item = script.items.get(at.number() as usize).copied().flatten();
                refused.extend(item.map(|item| Refused::new(&items[item], &why.text())));
            }
        }
        self.markers = markers;
        Ok(refused)
    }

    /// Reads a key as of the time of a write. The inner error is WRONGTYPE, which refuses only this write.
    fn read(&mut self, item: &BinlogWrite, words: &[&[u8]]) -> Result<Result<Reply, String>, String> {
        let moment = moment_ms(item.written_s).to_string();
        let asked = [&[b"EVAL", READ.as_bytes(), b"1", words[1], moment.as_bytes()], words].concat();
        match self.router.ask(item.db, &asked) {
            Err(why) if Refusal::of(&why) == Refusal::WrongType => Ok(Err(why)),
            said => said.map(Ok),
        }
    }

    /// The consecutive steps for a command with keys in several slots. All earlier writes must be applied. The key that
    /// gives up an element changes last, so that a restarted import can read the element again.
    fn cross_slot_steps(
        &mut self,
        item: &BinlogWrite,
        split: &Split,
    ) -> Result<Result<Vec<Vec<Part>>, String>, String> {
        let part = |words: &[&[u8]]| vec![Part::of_key(words)];
        let (to, from) = match split {
            Split::Popped { from, to } | Split::Moved { from, to, .. } => (to, vec![from.clone()]),
            Split::Stored { to, from, .. } => (to, from.clone()),
            _ => return Ok(Ok(Vec::new())),
        };
        if !self.is_done(item, to) && from.iter().any(|from| self.is_done(item, from)) {
            return Ok(Err("a failover has lost it, and what it needs has changed since".into()));
        }
        let given = match split {
            Split::Popped { from, to } if self.is_done(item, to) => vec![part(&[b"RPOP", from])],
            Split::Popped { from, to } => match self.read(item, &[b"LINDEX", from, b"-1"])? {
                Ok(Reply::Text(value)) => vec![part(&[b"LPUSH", to, &value]), part(&[b"RPOP", from])],
                // Advance the marker anyway: if the write is resent, the list may have an element by then.
                Ok(_) => vec![part(&[b"EXISTS", to])],
                Err(why) => return Ok(Err(why)),
            },
            Split::Moved { from, to, member } if self.is_done(item, to) => {
                vec![part(&[b"SREM", from, member])]
            }
            Split::Moved { from, to, member } => match self.read(item, &[b"SISMEMBER", from, member])? {
                Ok(Reply::Int(1)) => vec![part(&[b"SADD", to, member]), part(&[b"SREM", from, member])],
                Ok(_) => vec![part(&[b"EXISTS", to])],
                Err(why) => return Ok(Err(why)),
            },
            Split::Stored { to, .. } if self.is_done(item, to) => Vec::new(),
            Split::Stored { to, keys, .. } => vec![self.stored(item, to, keys)?],
            _ => Vec::new(),
        };
        Ok(Ok(given))
    }

    /// Copies the keys that a command reads into the slot of its destination, and has it read the copies. `keys` has
    /// the indexes of its key arguments.
    fn stored(&mut self, item: &BinlogWrite, to: &[u8], keys: &[usize]) -> Result<Vec<Part>, String> {
        let (mut parser, limits) = (Parser::new(), command::limits());
        // `apply` has parsed this command before.
        let _size = parser.parse(&item.command, &limits);
        let args = parser.args(&item.command);
        let mut words: Vec<Vec<u8>> = args.iter(0).map(<[u8]>::to_vec).collect();
        let hash = self.hash(item.db);
        let slot = hash.slot_of(to);
        let marker = self.marker(item.db, slot);
        let (mut parts, mut copies) = (Vec::new(), Vec::new());
        for arg in keys.iter().filter(|arg| hash.slot_of(args.get(**arg)) != slot) {
            let copy = format!("{marker}:{arg}").into_bytes();
            if let Ok(Reply::Text(value)) = self.read(item, &[b"DUMP", args.get(*arg)])? {
                parts.push(Part::of_key(&[b"RESTORE", &copy, b"0", &value, b"REPLACE"]));
            }
            words[*arg].clone_from(&copy);
            copies.push(copy);
        }
        let keys: Vec<&[u8]> = keys.iter().map(|arg| &words[*arg][..]).collect();
        parts.push(Part::new(&keys, words.iter().map(Vec::as_slice)));
        parts.extend(copies.iter().map(|copy| Part::of_key(&[b"DEL", copy])));
        Ok(parts)
    }

    /// Stores the positions from which the Pika must resend.
    fn save_progress(&mut self) -> Result<(), String> {
        self.check_markers()?;
        let mut safe = None;
        while self.reached.front().is_some_and(|(since, _)| since.elapsed() > SAFE_AFTER) {
            safe = self.reached.pop_front();
        }
        if let Some((_, positions)) = safe {
            self.write_progress(&positions.to_string())?;
        }
        if let Some(positions) = self
            .positions
            .clone()
            .filter(|positions| self.reached.back().is_none_or(|(_, last)| last != positions))
        {
            self.reached.push_back((Instant::now(), positions));
        }
        Ok(())
    }
}

impl Receiver for ClusterReceiver<'_> {
    fn positions(&self) -> Option<&BinlogPositions> {
        self.positions.as_ref()
    }

    fn begin(&mut self, positions: BinlogPositions) -> Result<(), Ended> {
        let noted =
            self.remove_markers(&positions).and_then(|()| self.write_progress(&positions.to_string()));
        noted.map_err(ended)?;
        self.positions = Some(positions);
        Ok(())
    }

    fn apply(&mut self, items: &[BinlogWrite], refused: &mut Vec<Refused>) -> Result<(), Ended> {
        let mut batch = Batch::default();
        let (mut parser, limits) = (Parser::new(), command::limits());
        let wanted = items.iter().enumerate().filter(|(_, item)| !NO_OPS.contains(&&*item.name));
        for (at, item) in wanted {
            let found = match parser.parse(&item.command, &limits) {
                Ok(Some(_)) => {
                    split(&self.table, self.hash(item.db), &item.name, &parser.args(&item.command))
                }
                _ => Split::Unfit("it is malformed"),
            };
            parser.advance();
            match found {
                Split::Parts(parts) => {
                    parts.into_iter().for_each(|part| self.add(&mut batch, (at, item), part))
                }
                Split::Unfit(why) => refused.push(Refused::new(item, why)),
                Split::Emptied => {
                    refused.extend(self.run(batch, items).map_err(ended)?);
                    return Err(Ended::Failed(format!(
                        "its database {} was emptied, and it is unknown which keys of the cluster were its own. Remove them, \
                         HDEL {KEY} {}, and begin anew with another dump",
                        item.db, self.pika
                    )));
                }
                cross_slot => {
                    refused.extend(self.run(std::mem::take(&mut batch), items).map_err(ended)?);
                    match self.cross_slot_steps(item, &cross_slot).map_err(ended)? {
                        Ok(steps) => {
                            for step in steps {
                                let mut batch = Batch::default();
                                step.into_iter().for_each(|part| self.add(&mut batch, (at, item), part));
                                refused.extend(self.run(batch, items).map_err(ended)?);
                            }
                        }
                        Err(why) => refused.push(Refused::new(item, &why)),
                    }
                }
            }
        }
        refused.extend(self.run(batch, items).map_err(ended)?);
        let positions = self.positions.get_or_insert_default();
        positions.0.extend(items.iter().map(|item| (item.db, item.after)));
        Ok(())
    }

    fn stopped_at(&mut self) -> Result<Option<String>, String> {
        let said = self.router.ask(0, &[b"HGET", REFUSED.as_bytes(), self.pika.as_bytes()])?;
        Ok(Some(said.text()).filter(|text| !text.is_empty()))
    }

    fn set_stopped_at(&mut self, refusal: Option<&str>) -> Result<(), String> {
        let (key, pika) = (REFUSED.as_bytes(), self.pika.as_bytes());
        match refusal {
            Some(refusal) => self.router.ask(0, &[b"HSET", key, pika, refusal.as_bytes()]).map(drop),
            None => self.router.ask(0, &[b"HDEL", key, pika]).map(drop),
        }
    }

    fn expire_until(&mut self, ms: u64) -> Result<(), String> {
        self.save_progress()?;
        self.router.set_placement(self.view.placed()?);
        let (key, pika) = (UNTIL.as_bytes(), self.pika.clone());
        let said = format!("{ms} {} {}", now_ms(), std::process::id());
        match ms {
            u64::MAX => self.router.ask(0, &[b"HDEL", key, pika.as_bytes()])?,
            _ => self.router.ask(0, &[b"HSET", key, pika.as_bytes(), said.as_bytes()])?,
        };
        let others = self.router.ask(0, &[b"HVALS", key])?;
        let until = |said: &Reply| {
            let text = said.text();
            let mut words = text.split(' ').map_while(|word| word.parse::<u64>().ok());
            let (until, told) = (words.next()?, words.next()?);
            (told + SILENCE_MAX_MS > now_ms()).then_some(until)
        };
        let until = others.items().iter().filter_map(until).min().unwrap_or(u64::MAX);
        self.router.broadcast(&expiry::until(until))
    }

    fn forget(&mut self) -> Result<(), String> {
        self.check_markers()?;
        // The markers are not needed after this.
        self.write_progress(FINISHED)?;
        let positions = self.positions.clone().unwrap_or_default();
        self.remove_markers(&positions)
    }
}

/// For each slot, a hash tag that maps to it.
fn tags(hash: SlotHash) -> Vec<String> {
    let (mut tags, mut left) = (vec![String::new(); usize::from(hash.slots())], hash.slots());
    for number in 0_u32.. {
        if left == 0 {
            break;
        }
        let text = number.to_string();
        let tag = &mut tags[usize::from(hash.slot_of(text.as_bytes()).0)];
        if tag.is_empty() {
            *tag = text;
            left -= 1;
        }
    }
    tags
}
