//! Commands and categories that Redis 8, Valkey 9 or their modules have, and haypile may lack.
//!
//! ACL files may name them. Rules about them are kept and shown but have no effect, because such a command
//! cannot be run here. A name that is neither here nor in the command table is misspelt, and is an error.

/// Categories that modules add.
const CATEGORIES: &str = "cms cuckoo search tdigest timeseries topk";

/// What names begin with, and how they go on.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str)] = &[
    ("", "bgrewriteaof clusterscan lolwut restore-asking sflush trimslots"),
    ("client|", "capa import-source"),
    ("cluster|", "addslots addslotsrange bumpepoch cancelslotmigrations count-failure-reports delslots delslotsrange \
                  failover flushslot flushslots forget getslotmigrations meet migrateslots migration \
                  replicate reset saveconfig set-config-epoch setslot slot-stats syncslots"),
    ("memory|", "malloc-stats purge"),
    ("module|", "load loadex unload"),
    ("script|", "debug show"),
    // Arrays and vector sets.
    ("ar", "count del delrange get getrange grep info insert lastitems len mget mset next op ring scan seek set"),
    ("v", "add card dim emb getattr info ismember links randmember range rem setattr sim"),
    ("bf.", "load"),
    ("cf.", "add addnx compact count debug del exists info insert insertnx loadchunk mexists reserve scandump"),
    ("cms.", "incrby info initbydim initbyprob merge query"),
    ("ft.", "_aliasaddifnx _aliasdelifx _alterifnx _createifnx _debug _dropifx _dropindexifx _list add aggregate \
             aliasadd aliasdel aliaslist aliasupdate alter config create cursor del dictadd dictdel dictdump drop \
             dropindex explain explaincli get hybrid info mget profile search spellcheck sugadd sugdel sugget suglen \
             synadd syndump synupdate tagvals"),
    ("ft.config|", "get help set"),
    ("ft.cursor|", "del gc profile read"),
    ("_ft.", "config debug safeadd"),
    ("search.", "clusterinfo clusterrefresh clusterset"),
    ("json.debug|", "depth fields"),
    ("tdigest.", "add byrank byrevrank cdf create info max merge min quantile rank reset revrank trimmed_mean"),
    ("topk.", "add count incrby info list query reserve"),
    ("ts.", "add alter create createrule decrby del deleterule get incrby info madd mget mrange mrevrange nrange \
             nrevrange queryindex querylabels range read revrange"),
    ("timeseries.", "clusterset refreshcluster"),
];

/// `name`: in lower case, without the `@`.
pub fn is_category(name: &str) -> bool {
    CATEGORIES.split(' ').any(|known| known == name)
}

/// `name`: in lower case; that of a subcommand with its command, such as `module|load`.
pub fn is_command(name: &str) -> bool {
    start_of(name).is_some()
}

/// The feature of Redis that a command belongs to, if haypile has none of it. `name`: in lower case.
pub fn feature_of(name: &str) -> Option<&'static str> {
    Some(match start_of(name)? {
        "ar" => "arrays",
        "v" => "vector sets",
        "ft." | "_ft." | "search." => "search",
        "ts." | "timeseries." => "time series",
        "cf." => "cuckoo filters",
        "cms." => "count-min sketches",
        "topk." => "top-k",
        "tdigest." => "t-digests",
        _ => return None,
    })
}

fn start_of(name: &str) -> Option<&'static str> {
    let is_in = |(start, ends): &&(&str, &str)| {
        name.strip_prefix(start).is_some_and(|end| ends.split(' ').any(|known| known == end))
    };
    COMMANDS.iter().find(is_in).map(|(start, _)| *start)
}

pub fn has_subcommands(name: &str) -> bool {
    COMMANDS.iter().any(|(start, _)| start.strip_suffix('|') == Some(name))
}
