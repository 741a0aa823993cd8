//! The tips of COMMAND INFO: which replies may differ from call to call, and how a client of a cluster asks several
//! nodes and combines their answers.
//!
//! As in Redis 7.2, except that nothing advises to ask several nodes for what the port of any core answers for the
//! whole node, such as SLOWLOG GET.

/// A tip, and the commands that have it.
const TIPS: [(&str, &str); 10] = [
    (
        "nondeterministic_output",
        "client|info client|list cluster|getkeysinslot cluster|info cluster|links cluster|nodes cluster|shards \
         cluster|slots dump hotkeys|get hrandfield hscan info lastsave latency|doctor latency|graph latency|histogram \
         latency|history latency|latest memory|doctor memory|stats migrate object|encoding object|freq object|idletime \
         object|refcount pttl randomkey scan slowlog|get slowlog|len spop srandmember sscan time ttl xadd \
         xautoclaim xclaim xinfo|consumers xpending xtrim zrandmember zscan",
    ),
    (
        "nondeterministic_output_order",
        "command command|docs command|info command|list hgetall hkeys hvals keys sdiff sinter smembers sunion",
    ),
    ("request_policy:all_nodes", "config|set latency|reset slowlog|reset"),
    ("request_policy:all_shards", "dbsize flushall flushdb keys ping randomkey wait waitaof"),
    ("request_policy:multi_shard", "del exists mget mset touch unlink"),
    ("request_policy:special", "hotkeys|get hotkeys|reset hotkeys|start hotkeys|stop scan"),
    ("response_policy:agg_min", "wait waitaof"),
    ("response_policy:agg_sum", "dbsize del exists touch unlink"),
    ("response_policy:all_succeeded", "config|set flushall flushdb latency|reset mset ping slowlog|reset"),
    ("response_policy:special", "hotkeys|get randomkey scan"),
];

/// `name`: full name, with the subcommand.
pub fn of(name: &str) -> impl Iterator<Item = &'static str> {
    TIPS.iter().filter(move |(_, names)| names.split(' ').any(|known| known == name)).map(|(tip, _)| *tip)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn every_name_is_a_command() {
        let mut bench = Bench::new();
        for name in TIPS.iter().flat_map(|(_, names)| names.split(' ')) {
            assert_ne!(bench.run(&format!("COMMAND INFO {name}")), "[nil]", "{name}");
        }
    }
}
