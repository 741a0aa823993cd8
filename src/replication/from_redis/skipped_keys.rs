//! Remembers when skipped keys expire, because SET with KEEPTTL gives that time to a string, which is not skipped.
//!
//! If the time is not known, the command is replaced by one that fails where the key is missing.

use super::unsupported::{Substitute, Unsupported, parsed};
use haypile_base::clock::now_ms;
use haypile_base::limits::REDIS_SKIPPED_KEYS_MAX;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};

/// Arguments: for each key its value, and the `Expiry::word` that counts if the key is missing.
const KEEP_TTL: &str = "
for at, key in ipairs(KEYS) do
    if ARGV[2 * at] == 'unknown' and redis.call('EXISTS', key) == 0 then
        return redis.error_reply('ERR KEEPTTL may need the TTL of a key that was left out, which is not known')
    end
end
for at, key in ipairs(KEYS) do
    if ARGV[2 * at] == 'never' or redis.call('EXISTS', key) == 1 then
        redis.call('SET', key, ARGV[2 * at - 1], 'KEEPTTL')
    else
        redis.call('SET', key, ARGV[2 * at - 1], 'PXAT', ARGV[2 * at])
    end
end";

/// After these commands the key may be gone, with its last element.
const MAY_EMPTY: [&str; 3] = ["ardel", "ardelrange", "vrem"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry {
    Never,
    AtMs(i64),
    Unknown,
}

/// The skipped keys that the source still has.
#[derive(Default)]
pub struct SkippedKeys {
    hasher: RandomState,
    /// By database, and by the hash of the name.
    keys: BTreeMap<u32, HashMap<u64, Expiry>>,
    /// There were too many, so any key may be a skipped one.
    has_overflowed: bool,
    has_changed: bool,
}

impl SkippedKeys {
    pub fn is_empty(&self) -> bool {
        !self.has_overflowed && self.keys.values().all(HashMap::is_empty)
    }

    /// Whether anything has changed since the last call. The commands that did that must not be noted twice.
    pub fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Notes what an RDB file has.
    pub fn note_stored(&mut self, what: &Unsupported, expire_ms: Option<u64>) {
        if let Unsupported::Key { db, key, .. } = what {
            self.put(*db, key, Some(expire_ms.map_or(Expiry::Never, |ms| Expiry::AtMs(ms as i64))));
        }
    }

    /// Notes a command that writes something unsupported. Its key, if it has one, is taken to be its first argument.
    pub fn note_unsupported(&mut self, command: &[u8], db: u32) {
        parsed(command, |args| {
            let key = args.iter(1).next()?;
            let expiry = match self.get(db, key) {
                _ if args.is(0, "restore") => match parse_i64(args.iter(2).next()?)? {
                    0 => Expiry::Never,
                    ms if (4..args.len()).any(|at| args.is(at, "absttl")) => Expiry::AtMs(ms),
                    ms => Expiry::AtMs(ms.saturating_add(now_ms() as i64)),
                },
                Some(Expiry::AtMs(_)) if MAY_EMPTY.iter().any(|name| args.is(0, name)) => Expiry::Unknown,
                known => known.unwrap_or(Expiry::Never),
            };
            self.put(db, key, Some(expiry));
            Some(())
        });
    }

    /// Notes any other command. Returns what must run in its place, if it would lose an expiry time.
    pub fn note(&mut self, command: &[u8], db: u32) -> Option<Substitute> {
        if self.is_empty() {
            return None;
        }
        parsed(command, |args| {
            let substitute = self.keeping_ttl(args, db);
            self.follow(args, db);
            substitute
        })
    }

    fn keeping_ttl(&self, args: &Args<'_>, db: u32) -> Option<Substitute> {
        let count = match args.len() {
            4.. if args.is(0, "set") => None,
            5.. if args.is(0, "msetex") => Some(usize::try_from(parse_i64(args.get(1))?).ok()?),
            _ => return None,
        };
        let (first, count) = count.map_or((1, 1), |count| (2, count));
        let options = count.checked_mul(2)?.checked_add(first)?;
        (options..args.len()).find(|at| args.is(*at, "keepttl"))?;
        let (mut keys, mut values, mut is_needed) = (Vec::new(), Vec::new(), false);
        for at in (first..options).step_by(2) {
            let unlisted = if self.has_overflowed { Expiry::Unknown } else { Expiry::Never };
            let expiry = self.get(db, args.get(at)).unwrap_or(unlisted);
            is_needed |= expiry != Expiry::Never;
            keys.push(args.get(at).to_vec());
            values.extend([args.get(at + 1).to_vec(), expiry.word().into_bytes()]);
        }
        let head = [KEEP_TTL.as_bytes().to_vec(), count.to_string().into_bytes()];
        is_needed.then(|| Substitute::new("eval", head.iter().chain(&keys).chain(&values).map(Vec::as_slice)))
    }

    /// None if the command is malformed, which its server reports.
    fn follow(&mut self, args: &Args<'_>, db: u32) -> Option<()> {
        let name = args.get(0).to_ascii_lowercase();
        let number = |at: usize| parse_i64(args.iter(at.min(args.len())).next()?);
        let db_at = |at| u32::try_from(number(at)?).ok();
        self.has_changed |= name == b"swapdb" || name.starts_with(b"flush");
        match (&name[..], args.len()) {
            (b"flushall", _) => (self.keys, self.has_overflowed) = (BTreeMap::new(), false),
            (b"flushdb", _) => drop(self.keys.remove(&db)),
            (b"swapdb", 3) => {
                let (a, b) = (db_at(1)?, db_at(2)?);
                let swapped = [(b, self.keys.remove(&a)), (a, self.keys.remove(&b))];
                self.keys.extend(swapped.into_iter().filter_map(|(db, keys)| Some((db, keys?))));
            }
            (b"del" | b"unlink", _) => args.iter(1).for_each(|key| self.put(db, key, None)),
            (b"rename" | b"renamenx", 3) => self.move_key((db, args.get(1)), (db, args.get(2))),
            (b"move", 3) => self.move_key((db, args.get(1)), (db_at(2)?, args.get(1))),
            (b"copy", 3..) => {
                let to =
                    (3..args.len()).find(|at| args.is(*at, "db")).map_or(Some(db), |at| db_at(at + 1))?;
                self.put(to, args.get(2), self.get(db, args.get(1)));
            }
            (b"publish" | b"spublish", _) | (_, 0 | 1) => {}
            (name, _) => {
                self.get(db, args.get(1))?;
                let at = |unit: i64, from| {
                    Some(Expiry::AtMs(number(2)?.saturating_mul(unit).saturating_add(from)))
                };
                let expiry = match name {
                    b"persist" => Some(Expiry::Never),
                    b"pexpireat" => at(1, 0),
                    b"expireat" => at(1000, 0),
                    b"pexpire" => at(1, now_ms() as i64),
                    b"expire" => at(1000, now_ms() as i64),
                    // The key has a type that haypile supports now.
                    _ => None,
                };
                self.put(db, args.get(1), expiry);
            }
        }
        Some(())
    }

    fn move_key(&mut self, from: (u32, &[u8]), to: (u32, &[u8])) {
        let expiry = self.get(from.0, from.1);
        self.put(from.0, from.1, None);
        self.put(to.0, to.1, expiry);
    }

    fn get(&self, db: u32, key: &[u8]) -> Option<Expiry> {
        self.keys.get(&db)?.get(&self.hasher.hash_one(key)).copied()
    }

    /// None: the key is not a skipped one.
    fn put(&mut self, db: u32, key: &[u8], expiry: Option<Expiry>) {
        let is_full = self.keys.values().map(HashMap::len).sum::<usize>() >= REDIS_SKIPPED_KEYS_MAX;
        let hash = self.hasher.hash_one(key);
        self.has_changed |= !self.has_overflowed && self.get(db, key) != expiry;
        match expiry {
            None => drop(self.keys.get_mut(&db).map(|keys| keys.remove(&hash))),
            Some(_) if self.has_overflowed => {}
            Some(_) if is_full => (self.keys, self.has_overflowed) = (BTreeMap::new(), true),
            Some(expiry) => drop(self.keys.entry(db).or_default().insert(hash, expiry)),
        }
    }
}

impl Expiry {
    /// As `KEEP_TTL` takes it.
    fn word(self) -> String {
        match self {
            Expiry::Never => "never".into(),
            Expiry::AtMs(ms) => ms.max(1).to_string(),
            Expiry::Unknown => "unknown".into(),
        }
    }
}
