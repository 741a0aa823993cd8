//! What users may do who are confined to some tables of a cluster.

use crate::console::said;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use std::collections::BTreeSet;

/// Table 1 is `orders`, with a password, and table 2 is `others`. The user `confined` has only the first.
fn cluster() -> Cluster {
    let cluster = Cluster::start(1, &Options::shards(2).with(&["--cluster-copies", "1"]));
    cluster.add_table_with_password("orders", "1");
    cluster.must("table add others --copies 1");
    let user = "ACL SETUSER confined on >secret ~* &* db=1 +@all -acl -config";
    eventually("there is the user", || cluster.nodes[0].client().ask(user) == Value::ok());
    cluster
}

fn log_in(node: &Server, user: &str) -> Client {
    let mut client = node.client();
    eventually("it logs in", || client.ask(&format!("AUTH {user} secret")) == Value::ok());
    client
}

#[test]
fn a_user_of_one_database_changes_nothing_in_the_cluster() {
    let cluster = cluster();
    let as_user = |words: &str| cluster.tool(&format!("{words} --user confined -a secret"));
    for words in ["table remove others --yes", "table add more --copies 1", "table set others --rename mine"]
    {
        let (said, succeeded) = as_user(words);
        assert!(!succeeded && said.contains("NOPERM"), "{words}: {said}");
    }
    let (tables, succeeded) = as_user("table list");
    assert!(succeeded && tables.contains("others") && !tables.contains("more"), "{tables}");
    assert!(as_user("status").1);
    let mut client = log_in(&cluster.nodes[0], "confined");
    assert_eq!(client.ask("SELECT 1"), Value::ok());
    for line in [
        "SYNC",
        "PSYNC ? -1",
        "REPLICAOF NO ONE",
        "FAILOVER",
        "FLUSHALL",
        "HAYPILE-CLUSTER {}",
        "HAYPILE-TRANSACTION x",
        "HAYPILE-DAMAGE rows",
    ] {
        assert!(client.ask(line).error_text().starts_with("NOPERM"), "{line}");
    }
}

#[test]
fn the_password_of_a_table_allows_all_data_types_but_no_way_out() {
    let cluster = cluster();
    let node = &cluster.nodes[0];
    let mut client = log_in(node, "orders");
    for line in ["JSON.SET document $ 1", "JSON.GET document", "BF.ADD filter item", "SET key value"] {
        assert_eq!(client.ask(line).error_text(), "", "{line}");
    }
    let elsewhere = Server::start(Options::shards(1));
    let said = client.must(&args!["MIGRATE", "127.0.0.1", elsewhere.port().to_string(), "key", "0", "1000"]);
    assert!(said.error_text().starts_with("NOPERM"), "{said:?}");
}

const FOR_A_TABLE: &str = "
    asking auth blmpop bzmpop client|caching client|getname client|getredir client|help client|id
    client|info client|no-touch client|reply client|setinfo client|setname client|tracking
    client|trackinginfo command|count command|docs command|getkeys command|getkeysandflags command|help
    command|info command|list dbsize discard echo eval eval_ro evalsha evalsha_ro exec fcall fcall_ro
    flushdb hello info json.debug|help keys lmpop msetex multi object|help ping pkpatternmatchdel
    pkrscanrange pkscanrange punsubscribe quit randomkey readonly readwrite reset scan scanx script|exists
    script|help script|load sintercard slotsrestore-async slotsrestore-async-auth time unsubscribe unwatch
    wait waitaof xgroup|help xinfo|help xread xreadgroup zdiff zinter zintercard zmpop zunion";

/// What `+@all` adds. Some of these check their arguments, or that their sender is a node.
const FOR_ALL_COMMANDS: &str = "
    bgsave clearreplicationid client|kill client|list client|no-evict client|pause client|unblock
    client|unpause cluster|countkeysinslot cluster|getkeysinslot cluster|help cluster|info cluster|keyslot
    cluster|links cluster|myid cluster|myshardid cluster|nodes cluster|replicas cluster|shards
    cluster|slaves cluster|slots commandlog|get commandlog|help commandlog|len commandlog|reset debug|help
    debug|jmap debug|set-active-expire debug|sleep function|delete function|dump function|flush
    function|help function|kill function|list function|load function|restore function|stats haypile-at
    haypile-cluster haypile-damage haypile-forwarded haypile-registry haypile-script haypile-subscribers
    haypile-top haypile-transaction haypile-wait hotkeys|get hotkeys|help hotkeys|reset hotkeys|start
    hotkeys|stop lastsave latency|doctor latency|graph latency|help latency|histogram latency|history
    latency|latest latency|reset memory|doctor memory|help memory|stats migrate module|help module|list
    monitor pfselftest psubscribe publish pubsub|channels pubsub|help pubsub|numpat pubsub|numsub
    pubsub|shardchannels pubsub|shardnumsub replconf role save script|flush script|kill select shutdown
    slotscheck slotscleanup slotscleanupoff slotsdel slotshashkey slotsinfo slotsmgrt-async-cancel
    slotsmgrt-async-fence slotsmgrt-async-status slotsmgrtone slotsmgrtone-async slotsmgrtone-async-dump
    slotsmgrtslot slotsmgrtslot-async slotsmgrttagone slotsmgrttagone-async slotsmgrttagone-async-dump
    slotsmgrttagslot slotsmgrttagslot-async slotsreload slotsreloadoff slotsrestore-async-ack
    slotsrestore-async-select slotsscan slowlog|get slowlog|help slowlog|len slowlog|reset slowlog|stages
    subscribe swapdb";

/// The names of all commands and subcommands without keys that a user may run in table 1.
fn allowed_without_keys(node: &Server, user: &str) -> BTreeSet<String> {
    let table = node.client().ask("COMMAND");
    let rows = table.items().iter().flat_map(|row| match row.items()[9].items() {
        [] => std::slice::from_ref(row),
        subcommands => subcommands,
    });
    let is_allowed = |row: &&Value| {
        let mut call: Vec<Vec<u8>> = row.items()[0].said().split('|').map(Vec::from).collect();
        call.resize(call.len().max(row.items()[1].int().unwrap().unsigned_abs() as usize), b"1".to_vec());
        // It is only queued.
        let mut client = log_in(node, user);
        let replies = client.must_all(&[args!["SELECT", "1"], args!["MULTI"], call]);
        !replies[2].error_text().starts_with("NOPERM")
    };
    let has_no_keys = |row: &&Value| row.items()[8].items().is_empty() && row.items()[3] == Value::Int(0);
    rows.filter(has_no_keys).filter(is_allowed).map(|row| row.items()[0].said()).collect()
}

/// Commands without keys can reach anything. So a new one fails here until somebody has decided who may run it.
#[test]
fn every_command_without_keys_is_decided_for_confined_users() {
    let cluster = cluster();
    let names = |list: &str| list.split_whitespace().map(String::from).collect::<BTreeSet<_>>();
    let [of_table, of_database] =
        ["orders", "confined"].map(|user| allowed_without_keys(&cluster.nodes[0], user));
    assert_eq!(of_table, names(FOR_A_TABLE));
    assert_eq!(&of_database - &of_table, names(FOR_ALL_COMMANDS));
}

/// From the fewest rights to all. `operator` may use all databases, but not change users or parameters.
const USERS: [&str; 4] = ["orders", "confined", "operator", "admin"];

fn cluster_with_all_users() -> Cluster {
    let cluster = cluster();
    for rules in ["operator on >secret ~* &* +@all -acl -config", "admin on >secret ~* &* +@all"] {
        assert_eq!(cluster.nodes[0].client().ask(&format!("ACL SETUSER {rules}")), Value::ok());
    }
    cluster
}

/// Each call of the registry, and the first of `USERS` who may make it. VOTE stands for a vote of Raft.
const CALLS: [(&str, &str); 19] = [
    (r#""Who""#, "confined"),
    (r#""Read""#, "confined"),
    (r#"{"Get":["map/0"]}"#, "confined"),
    (r#"{"Get":["~users"]}"#, "admin"),
    (r#"{"KeepAlive":""}"#, "confined"),
    (r#"{"KeepAlive":"lease"}"#, "operator"),
    (r#"{"Change":{"Swap":{"unchanged":[],"entries":[["map/0",""]]}}}"#, "operator"),
    (r#"{"Change":{"Swap":{"unchanged":[],"entries":[["~users",""]]}}}"#, "admin"),
    (r#"{"Change":{"Remove":"map/0"}}"#, "operator"),
    (r#"{"Change":{"Remove":"shared"}}"#, "admin"),
    (r#"{"Change":{"Lease":["lease",1]}}"#, "operator"),
    (r#"{"Change":{"End":"lease"}}"#, "operator"),
    (r#"{"Join":{"id":1,"address":"","servers":[]}}"#, "admin"),
    (r#"{"ChangeVoters":{"from":[],"to":{}}}"#, "admin"),
    (r#"{"Invite":{"servers":[],"nodes":[]}}"#, "admin"),
    (r#"{"Append":[1,{"vote":VOTE,"entries":[]}]}"#, "admin"),
    (r#"{"Vote":[1,{"vote":VOTE}]}"#, "admin"),
    (r#"{"Install":[1,VOTE,META,{"content":CONTENT,"leases":{}}]}"#, "admin"),
    (r#"{"Get":["shared"]}"#, "admin"),
];

#[test]
fn every_call_of_the_registry_is_decided_for_each_kind_of_user() {
    let cluster = cluster_with_all_users();
    // A call that is let through does nothing, because it names another cluster.
    let call = |user: &str, ask: &str| {
        let ask = ask
            .replace("VOTE", r#"{"leader_id":{"term":1,"node_id":1,"voted_for":1},"committed":false}"#)
            .replace(
                "META",
                r#"{"last_membership":{"membership":{"configs":[],"nodes":{}}},"snapshot_id":""}"#,
            )
            .replace("CONTENT", r#"{"revision":0,"entries":{}}"#);
        let request = format!(r#"{{"cluster":"another","ask":{ask}}}"#);
        log_in(&cluster.nodes[0], user).must(&args!["HAYPILE-REGISTRY", request]).error_text()
    };
    for (ask, first) in CALLS {
        let (refused, allowed) = USERS.split_at(USERS.iter().position(|user| *user == first).unwrap());
        refused.iter().for_each(|user| assert!(call(user, ask).starts_with("NOPERM"), "{user}: {ask}"));
        for user in allowed {
            let said = call(user, ask);
            assert!(said.contains("not another"), "{user}: {ask}: {said}");
        }
    }
    // The error for an unknown call names all that there are.
    for unknown in [r#""None""#, r#"{"Change":"None"}"#] {
        let said = call("admin", unknown);
        let names: Vec<_> = said.split('`').skip(3).step_by(2).collect();
        let is_listed = |name: &&str| CALLS.iter().any(|(ask, _)| ask.contains(&format!(r#""{name}""#)));
        assert!(names.len() >= 4 && names.iter().all(is_listed), "{said}");
    }
}

/// These show no keys, clients or users, and change nothing.
const OPEN_ROUTES: [&str; 6] = ["/api/events", "/api/history", "/api/now", "/healthz", "/metrics", "/readyz"];
const GUARDED_ROUTES: [(&str, &str); 3] =
    [("GET", "/api/clients"), ("POST", "/api/orders"), ("GET", "/api/top")];

#[test]
fn every_route_is_decided_for_each_kind_of_user() {
    let cluster = cluster_with_all_users();
    let node = &cluster.nodes[0];
    // Otherwise whoever is on the machine may do everything anyway.
    assert_eq!(node.client().ask("ACL SETUSER default >secret"), Value::ok());
    let status = |method: &str, route: &str, user: Option<&str>| {
        let login =
            user.map(|user| format!("Authorization: Basic {}\r\n", BASE64.encode(format!("{user}:secret"))));
        let headers =
            format!("X-Haypile: 1\r\nContent-Type: application/json\r\n{}", login.unwrap_or_default());
        said(node, &format!("{method} {route}"), &headers, "")[9..12].to_owned()
    };
    for (method, route) in GUARDED_ROUTES {
        for user in [None].into_iter().chain(USERS.map(Some)) {
            let status = status(method, route, user);
            assert_eq!(
                ["401", "403"].contains(&&*status),
                user != Some("admin"),
                "{route}, {user:?}: {status}"
            );
        }
    }
    for route in OPEN_ROUTES {
        assert_eq!(
            [status("GET", route, None), status("POST", route, Some("admin"))],
            ["200", "405"],
            "{route}"
        );
    }
    let source = include_str!("../../src/haypile/adminport/mod.rs");
    let routes: BTreeSet<_> =
        source.split('"').filter(|text| text.starts_with('/') && !text.contains(' ')).collect();
    assert_eq!(routes, OPEN_ROUTES.into_iter().chain(GUARDED_ROUTES.map(|(_, route)| route)).collect());
}
