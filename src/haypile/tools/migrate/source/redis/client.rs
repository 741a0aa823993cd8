//! A client's connection to a Redis source. It reads INFO, and the values of keys together with the offset of the
//! replication stream at which they were read.

use crate::tools::migrate::source::link::Ended;
use dial::access::Server;
use dial::client::{Failure, Reply};
use dial::connection::{Connection, Failed};
use dial::refusal::Refusal;
pub use dial::refusal::lacks_command;
use haypile_base::resp::encode;
use std::collections::BTreeMap;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
/// How many keys are requested at once. Fewer are while their values are large.
const KEYS_MAX: usize = 256;
const KEYS_BYTES: usize = 1 << 20;
const RESTARTED: &str = "it has been restarted or replaced, and may have lost keys that the cluster still has. If it has \
                         lost none, the same command empties the cluster and begins again";

/// The value and expiry time of a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The reply to DUMP. None if the key does not exist.
    pub payload: Option<Vec<u8>>,
    pub expire_ms: Option<u64>,
}

/// Fields of INFO.
pub struct Info(BTreeMap<String, String>);

impl Info {
    pub fn parse(text: &str) -> Info {
        let fields = text.lines().filter_map(|line| line.trim_end().split_once(':'));
        Info(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    pub fn field(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Whether it is a node of a Redis Cluster or a Valkey cluster.
    pub fn is_redis_cluster(&self) -> bool {
        [self.field("redis_mode"), self.field("server_mode")].contains(&"cluster")
            && self.field("haypile_version").is_empty()
    }

    /// The major and minor number in a field with a version. Zeros if there is none.
    pub fn version(&self, name: &str) -> (u32, u32) {
        let mut numbers = self.field(name).split('.').map(|number| number.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    /// The databases that have keys, and how many.
    pub fn databases(&self) -> BTreeMap<u32, u64> {
        let database = |(name, value): (&String, &String)| {
            let keys = value.strip_prefix("keys=")?.split(',').next()?;
            Some((name.strip_prefix("db")?.parse().ok()?, keys.parse().ok()?))
        };
        self.0.iter().filter_map(database).collect()
    }

    fn offset(&self) -> Result<u64, String> {
        self.field("master_repl_offset").parse().map_err(|_| "its INFO names no master_repl_offset".into())
    }
}

/// Whether an error says that a server lacks a command, or that this user may not use it.
pub fn forbids_command(why: &str) -> bool {
    Refusal::Forbidden.is_in(why) || lacks_command(why)
}

pub struct RedisSource {
    pub server: Server,
    connection: Connection,
    /// The run id of the server that answered first.
    run_id: Option<String>,
    /// Whether the server knows PEXPIRETIME, which came with Redis 7.0.
    tells_expiry: bool,
    /// How many keys are requested at once at present.
    keys: usize,
}

impl RedisSource {
    pub fn new(server: Server) -> RedisSource {
        RedisSource {
            connection: Connection::to(&server, PATIENCE),
            server,
            run_id: None,
            tells_expiry: false,
            keys: 16,
        }
    }

    /// A second client for the same server.
    pub fn duplicate(&self) -> RedisSource {
        let connection = Connection::to(&self.server, PATIENCE);
        RedisSource { server: self.server.clone(), connection, run_id: self.run_id.clone(), ..*self }
    }

    pub fn info(&mut self) -> Result<Info, Ended> {
        let info = Info::parse(&self.ask(&[b"INFO"])?.text());
        self.tells_expiry = info.version("redis_version") >= (7, 0);
        Ok(info)
    }

    pub fn ask(&mut self, words: &[&[u8]]) -> Result<Reply, Ended> {
        let mut command = Vec::new();
        put(words, &mut command);
        self.ask_all(&command, 1)?.pop().unwrap_or(Reply::Nil).into_result().map_err(Ended::Lost)
    }

    fn ask_all(&mut self, commands: &[u8], replies: usize) -> Result<Vec<Reply>, Ended> {
        // The server may have closed an idle connection. All commands sent here are safe to repeat.
        if let Ok(said) = self.connection.if_open().and_then(|open| open.ask_all(0, commands, replies)) {
            return Ok(said);
        }
        self.check_run_id().inspect_err(|_| self.connection.close())?;
        self.connection.ask_all(0, commands, replies).map_err(lost)
    }

    /// `Ended::Failed` if another process answers than at the start. Nothing may be taken from it: the keys that it lacks
    /// would be removed from the cluster, which may have their last copy.
    fn check_run_id(&mut self) -> Result<(), Ended> {
        let info = Info::parse(&self.connection.run(0, &["INFO", "server"]).map_err(lost)?.text());
        let now = info.field("run_id");
        (self.run_id.get_or_insert_with(|| now.to_owned()) == now)
            .ok_or_else(|| Ended::Failed(RESTARTED.into()))
    }

    /// Runs commands in one transaction. Returns their replies, and the offset of the replication stream at that
    /// moment.
    fn atomically(&mut self, db: u32, commands: &[u8], count: usize) -> Result<(Vec<Reply>, u64), Ended> {
        let mut all = Vec::with_capacity(commands.len() + 100);
        put(&[b"SELECT", db.to_string().as_bytes()], &mut all);
        put(&[b"MULTI"], &mut all);
        all.extend_from_slice(commands);
        put(&[b"INFO", b"replication"], &mut all);
        put(&[b"EXEC"], &mut all);
        let mut said = self.ask_all(&all, count + 4)?;
        let executed = said.last().map(Reply::items).unwrap_or_default();
        if let Some(why) = said.iter().chain(executed).find_map(Reply::error) {
            return Err(Ended::Lost(why.to_owned()));
        }
        match said.pop() {
            Some(Reply::Array(mut replies)) if replies.len() == count + 1 => {
                let info = replies.pop().map_or_default(|info| info.text());
                Ok((replies, Info::parse(&info).offset().map_err(Ended::Lost)?))
            }
            _ => Err(Ended::Lost("it has given up a transaction".into())),
        }
    }

    /// The current offset of the replication stream.
    pub fn offset(&mut self) -> Result<u64, Ended> {
        Info::parse(&self.ask(&[b"INFO", b"replication"])?.text()).offset().map_err(Ended::Lost)
    }

    /// How many keys to ask for at once.
    pub fn keys_at_once(&self) -> usize {
        self.keys
    }

    /// The values of these keys of one database, and the offset at which they were read.
    pub fn values(&mut self, db: u32, keys: &[&[u8]]) -> Result<(Vec<KeyValue>, u64), Ended> {
        let mut commands = Vec::new();
        let count = request_values(keys, self.tells_expiry, &mut commands);
        let (replies, offset) = self.atomically(db, &commands, count)?;
        let value = read_values(replies);
        let bytes: usize = value.iter().filter_map(|value| value.payload.as_ref()).map(Vec::len).sum();
        self.keys = if bytes > KEYS_BYTES { (self.keys / 4).max(1) } else { (self.keys * 2).min(KEYS_MAX) };
        Ok((value, offset))
    }

    /// Which of these keys exist, and the offset at which they were checked.
    pub fn has(&mut self, db: u32, keys: &[&[u8]]) -> Result<(Vec<bool>, u64), Ended> {
        let mut commands = Vec::new();
        keys.iter().for_each(|key| put(&[b"EXISTS", key], &mut commands));
        let (replies, offset) = self.atomically(db, &commands, keys.len())?;
        Ok((replies.iter().map(|reply| reply.number() > 0).collect(), offset))
    }

    /// One page of SCAN: the next cursor, and some keys.
    pub fn scan(&mut self, db: u32, cursor: &[u8]) -> Result<(Vec<u8>, Vec<Vec<u8>>), Ended> {
        let mut commands = Vec::new();
        put(&[b"SCAN", cursor, b"COUNT", b"500"], &mut commands);
        let (replies, _) = self.atomically(db, &commands, 1)?;
        parse_scan(&replies[0]).map_err(Ended::Lost)
    }

    /// Pauses the writes of the server's clients, but not their reads. Needs Redis 6.2.
    pub fn ask_to_pause(&mut self, time: Duration) -> Result<(), Ended> {
        self.ask(&[b"CLIENT", b"PAUSE", time.as_millis().to_string().as_bytes(), b"WRITE"]).map(drop)
    }
}

/// Without the address, which the callers add.
fn lost(failed: Failed) -> Ended {
    Ended::Lost(Failure::from(failed).to_string())
}

fn put(words: &[&[u8]], out: &mut Vec<u8>) {
    encode::command(words.iter().copied(), out);
}

/// Appends two commands for each key, and TIME if the expiry times are relative. Returns the number of commands.
pub fn request_values(keys: &[&[u8]], tells_expiry: bool, out: &mut Vec<u8>) -> usize {
    let expiry: &[u8] = if tells_expiry { b"PEXPIRETIME" } else { b"PTTL" };
    for key in keys {
        put(&[b"DUMP", key], out);
        put(&[expiry, key], out);
    }
    if !tells_expiry {
        put(&[b"TIME"], out);
    }
    2 * keys.len() + usize::from(!tells_expiry)
}

/// Takes the replies to `request_values`.
pub fn read_values(replies: Vec<Reply>) -> Vec<KeyValue> {
    let time = |at: usize| replies.as_chunks::<2>().1.first()?.items().get(at)?.text().parse::<u64>().ok();
    let from_ms = time(0).zip(time(1)).map_or(0, |(seconds, micros)| seconds * 1000 + micros / 1000);
    let (mut value, mut replies) = (Vec::with_capacity(replies.len() / 2), replies.into_iter());
    while let (Some(dump), Some(expiry)) = (replies.next(), replies.next()) {
        let expire_ms = match expiry {
            Reply::Int(ms @ 0..) => Some((from_ms + ms.cast_unsigned()).max(1)),
            _ => None,
        };
        value.push(match dump {
            // Outside a transaction, the key may expire between the two commands.
            Reply::Text(payload) if expiry != Reply::Int(-2) => {
                KeyValue { payload: Some(payload), expire_ms }
            }
            _ => KeyValue::default(),
        });
    }
    value
}

/// The next cursor and the keys in a reply to SCAN.
pub fn parse_scan(reply: &Reply) -> Result<(Vec<u8>, Vec<Vec<u8>>), String> {
    let [Reply::Text(cursor), Reply::Array(keys)] = reply.items() else {
        return Err("it answers SCAN with something else".into());
    };
    let key = |key: &Reply| if let Reply::Text(key) = key { Some(key.clone()) } else { None };
    Ok((cursor.clone(), keys.iter().filter_map(key).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_tells_databases_and_the_offset() {
        let text = "# Server\r\nredis_version:7.0.15\r\nmaster_repl_offset:77\r\ndb0:keys=5,expires=1,avg_ttl=0\r\n\
                    db12:keys=1,expires=0,avg_ttl=0\r\n";
        let info = Info::parse(text);
        assert_eq!(info.databases(), [(0, 5), (12, 1)].into());
        assert_eq!((info.offset(), info.field("redis_version"), info.field("role")), (Ok(77), "7.0.15", ""));
        assert!(Info::parse("").offset().is_err());
    }

    #[test]
    fn keys_are_read_with_their_expiry() {
        let text = |text: &str| Reply::Text(text.into());
        let mut replies =
            vec![text("a"), Reply::Int(-1), text("b"), Reply::Int(5), Reply::Nil, Reply::Int(-2)];
        let value = |payload: &str, expire_ms| KeyValue { payload: Some(payload.into()), expire_ms };
        let expected = |expire_ms| [value("a", None), value("b", Some(expire_ms)), KeyValue::default()];
        assert_eq!(read_values(replies.clone()), expected(5));
        replies.push(Reply::Array(vec![text("2"), text("100999")]));
        assert_eq!(read_values(replies), expected(2_105));
    }
}
