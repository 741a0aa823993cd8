//! Commands and categories that Redis 8, Valkey 9 or their modules have, and haypile may lack.
//!
//! ACL files may name them. Rules about them are kept and shown but have no effect, because such a command
//! cannot be run here. A name that is neither here nor in the command table is misspelt, and is an error.

/// Categories that modules add.
const CATEGORIES: &str = "bloom cms cuckoo json search tdigest timeseries topk";

/// What names begin with, and how they go on.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str)] = &[
    ("", "bgrewriteaof clusterscan commandlog hotkeys increx lolwut migrate module restore-asking sflush trimslots \
          xackdel xcfgset xdelex xidmprecord xnack"),
    ("client|", "capa import-source"),
    ("cluster|", "addslots addslotsrange bumpepoch cancelslotmigrations count-failure-reports delslots delslotsrange \
                  failover flushslot flushslots forget getslotmigrations meet migrateslots migration \
                  replicate reset saveconfig set-config-epoch setslot slot-stats syncslots"),
    ("commandlog|", "get help len reset"),
    ("hotkeys|", "get help reset start stop"),
    ("memory|", "malloc-stats purge"),
    ("module|", "help list load loadex unload"),
    ("script|", "debug show"),
    // Arrays and vector sets.
    ("ar", "count del delrange get getrange grep info insert lastitems len mget mset next op ring scan seek set"),
    ("v", "add card dim emb getattr info ismember links randmember range rem setattr sim"),
    ("bf.", "add card debug exists info insert load loadchunk madd mexists reserve scandump"),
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
    ("json.", "arrappend arrindex arrinsert arrlen arrpop arrtrim clear debug del forget get merge mget mset numincrby \
               nummultby numpowby objkeys objlen resp set strappend strlen toggle type"),
    ("json.debug|", "depth fields help memory"),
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
    let is_in = |(start, ends): &(&str, &str)| {
        name.strip_prefix(start).is_some_and(|end| ends.split(' ').any(|known| known == end))
    };
    COMMANDS.iter().any(is_in)
}

pub fn has_subcommands(name: &str) -> bool {
    COMMANDS.iter().any(|(start, _)| start.strip_suffix('|') == Some(name))
}
