//! Transactions and scripts made of other random commands, and subscriptions.

use super::rules::Rule;
use super::words::words;
use super::{Generator, Step, Words};
use rand::RngExt;

/// Scripts that run the command in their arguments. They answer what it answers, or more.
const SCRIPTS: &[&str] = &[
    "return redis.call(unpack(ARGV))",
    "return redis.pcall(unpack(ARGV))",
    "redis.setresp(3) return redis.pcall(unpack(ARGV))",
    "redis.call('publish', 'news', ARGV[1]) return redis.call(unpack(ARGV))",
    "local r = redis.pcall(unpack(ARGV)) return {r, redis.call('publish', 'news', 'after'), redis.call('exists', 'a')}",
    "redis.call('incr', 'counted') redis.call('select', 1) redis.call('incr', 'counted') return redis.pcall(unpack(ARGV))",
];

impl Generator {
    /// A command whose reply is determined to the byte, since it will be a part of another reply.
    fn exact(&mut self) -> Words {
        loop {
            let args = match self.rng.random_range(0..20) {
                0 => words([b"PUBLISH".as_slice(), b"news", b"from a block"]),
                // Not DBSIZE: Redis counts keys that have expired until it comes across them.
                1 => words([b"ECHO".as_slice(), b"echo"]),
                2 => self.whole_database(),
                _ => self.family(),
            };
            if Rule::of(&args) == Rule::Bytes {
                return args;
            }
        }
    }

    /// A script that runs a command. It may name the command's first argument as its key, or not.
    pub fn script(&mut self) -> Words {
        let inner = self.exact();
        let (name, script) = (self.word(&["EVAL", "EVAL", "EVAL", "EVAL_RO"]), self.word(SCRIPTS));
        let keys = if self.rng.random_bool(0.6) { inner.get(1).cloned() } else { None };
        let count = if keys.is_some() { b"1".to_vec() } else { b"0".to_vec() };
        [name, script, count].into_iter().chain(keys).chain(inner).collect()
    }

    /// MULTI with all that belongs to it. Others write meanwhile, also what it watches.
    pub fn transaction(&mut self, connections: usize) -> Words {
        let (own, other) = (self.connection, self.rng.random_range(0..connections));
        let mut steps = Vec::new();
        let mut add = |connection, args| steps.push(Step::new(connection, args));
        let watches = self.rng.random_bool(0.4);
        if watches {
            let key = self.any_key();
            add(own, words([b"WATCH".to_vec(), key.clone()]));
            if self.rng.random_bool(0.4) {
                // What leaves a value as it was counts as a change only in Redis.
                add(other, words([b"SET".to_vec(), key, self.rng.random::<u64>().to_string().into_bytes()]));
            }
            if self.rng.random_bool(0.1) {
                add(own, words([b"UNWATCH".to_vec()]));
            }
        }
        add(own, words([b"MULTI".to_vec()]));
        for _ in 0..self.rng.random_range(0..7) {
            let args = self.exact();
            add(own, args);
            if other != own && !watches && self.rng.random_bool(0.2) {
                let args = self.exact();
                add(other, args);
            }
        }
        if self.rng.random_bool(0.1) {
            add(own, words([b"SUBSCRIBE".as_slice(), b"quiet"]));
            add(own, words([b"UNSUBSCRIBE".as_slice(), b"quiet"]));
        }
        let end = self.word(&["EXEC", "EXEC", "EXEC", "EXEC", "EXEC", "EXEC", "DISCARD"]);
        add(own, vec![end]);
        let first = steps.remove(0);
        self.queued.extend(steps);
        first.args
    }

    /// A connection that is subscribed for a while.
    pub fn subscribed(&mut self, connections: usize) -> Words {
        let (own, other) = (self.connection, self.rng.random_range(0..connections));
        let inner = self.exact();
        self.queued.extend([
            Step::new(own, inner),
            Step::new(other, words([b"PUBSUB".as_slice(), b"NUMSUB", b"quiet", b"news"])),
            Step::new(own, words([b"UNSUBSCRIBE".as_slice(), b"quiet"])),
        ]);
        words([b"SUBSCRIBE".as_slice(), b"quiet"])
    }
}
