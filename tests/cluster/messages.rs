//! Keyspace events and PUBSUB are about the whole cluster. The faults: events that stay on their node, come twice or
//! out of order, and subscribers that are not counted, or still counted when they are gone.

use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{eventually, take_writes};
use std::collections::BTreeMap;

const KEYS: usize = 30;

/// A client that has sent this SUBSCRIBE, or one of its variants, with one name.
fn subscriber(node: &Server, command: &str) -> Client {
    let mut client = node.client();
    assert_eq!(client.ask(command).items()[2], Value::Int(1), "{command}");
    client
}

/// The channel and the text of the next message.
fn next_message(client: &mut Client) -> (String, String) {
    let message = client.read().expect("a message comes");
    let [.., channel, text] = message.items() else { panic!("{message:?}") };
    (channel.said(), text.said())
}

/// The next events on the channels of keys, by key and in order.
fn events_by_key(client: &mut Client, count: usize) -> BTreeMap<String, Vec<String>> {
    let mut events = BTreeMap::<String, Vec<String>>::new();
    for _ in 0..count {
        let (channel, event) = next_message(client);
        events.entry(channel.replace("__keyspace@0__:", "")).or_default().push(event);
    }
    events
}

fn for_each_key(prefix: &str, events: &[&str]) -> BTreeMap<String, Vec<String>> {
    let events: Vec<String> = events.iter().map(ToString::to_string).collect();
    (0..KEYS).map(|key| (format!("{prefix}{key}"), events.clone())).collect()
}

/// Writes keys of all nodes through this one, and checks that each listener gets their events and nothing else.
fn each_event_comes_once(through: &Server, listeners: &mut [Client], prefix: &str) {
    let mut client = through.client();
    let script = "redis.call('append', KEYS[1], 0) redis.call('publish', 'other', 0)";
    for key in (0..KEYS).map(|key| format!("{prefix}{key}")) {
        let writes =
            [args!["SET", key, "1"], args!["INCR", key], args!["EVAL", script, "1", key], args!["DEL", key]];
        client.must_all(&writes).iter().for_each(|reply| assert_eq!(reply.error_text(), ""));
    }
    for listener in listeners {
        assert_eq!(
            events_by_key(listener, 4 * KEYS),
            for_each_key(prefix, &["set", "incrby", "append", "del"])
        );
    }
}

#[test]
fn a_subscriber_at_any_node_gets_each_keyspace_event_once() {
    let mut cluster = Cluster::start(3, &Options::shards(2).with(&["--notify-keyspace-events", "KEA"]));
    take_writes(&cluster.nodes);
    let all = |command| cluster.nodes.iter().map(|node| subscriber(node, command)).collect::<Vec<_>>();
    let (mut listeners, mut expiries) =
        (all("PSUBSCRIBE __keyspace@0__:k*"), all("SUBSCRIBE __keyevent@0__:expired"));
    each_event_comes_once(&cluster.nodes[0], &mut listeners, "ka");

    let mut client = cluster.nodes[1].client();
    (0..KEYS).for_each(|key| assert_eq!(client.ask(&format!("SET short{key} 1 PX 20")), Value::ok()));
    for listener in &mut expiries {
        let mut keys: Vec<String> = (0..KEYS).map(|_| next_message(listener).1).collect();
        keys.sort();
        assert_eq!(keys, for_each_key("short", &[]).into_keys().collect::<Vec<_>>());
    }
    // A client's message on such a channel is no event, and must not take both ways.
    for text in ["first", "second"] {
        assert_eq!(client.ask(&format!("PUBLISH __keyevent@0__:expired {text}")), Value::Int(3));
        expiries.iter_mut().for_each(|listener| assert_eq!(next_message(listener).1, text));
    }

    // The replicas that take over send the events from then on, and none of those before.
    cluster.nodes[2].kill9();
    take_writes(&cluster.nodes[..2]);
    each_event_comes_once(&cluster.nodes[1], &mut listeners[..2], "kb");

    // So does a node that has come back.
    cluster.nodes[2].restart();
    cluster.await_served();
    let mut back = cluster.nodes[2].client();
    // The listeners' names are reported together, so this one shows that the node knows the pattern too.
    for listener in &mut listeners[..2] {
        assert_eq!(listener.ask("SUBSCRIBE marker").items()[2], Value::Int(2));
    }
    eventually("it knows the subscribers", || back.ask("PUBSUB NUMSUB marker").items()[1] == Value::Int(2));
    cluster.must(&format!("move 0-499 --to {} --yes", cluster.nodes[2].address()));
    eventually("it is a primary again", || {
        (0..KEYS).for_each(|key| drop(client.ask(&format!("INCR other{key}"))));
        back.info("slots_primary") >= 500
    });
    each_event_comes_once(&cluster.nodes[0], &mut listeners[..2], "kc");
}

/// What PUBSUB says at this node of the subscribers that the test below makes.
fn counted(node: &Server) -> String {
    let mut client = node.client();
    let questions =
        ["NUMSUB news none", "CHANNELS", "CHANNELS o*1", "NUMPAT", "SHARDNUMSUB s", "SHARDCHANNELS"];
    let answers = questions.map(|question| match client.ask(&format!("PUBSUB {question}")) {
        Value::Array(items) => items.iter().map(shown).collect::<Vec<_>>().join(" "),
        other => shown(&other),
    });
    answers.join("; ")
}

fn shown(value: &Value) -> String {
    value.int().map_or_else(|| value.said(), |number| number.to_string())
}

#[test]
fn pubsub_counts_the_subscribers_of_all_nodes_that_answer() {
    let mut cluster = Cluster::start(3, &Options::shards(2));
    let mut subscribers: Vec<Vec<Client>> = Vec::new();
    for (at, node) in cluster.nodes.iter().enumerate() {
        let (own, pattern) = (format!("SUBSCRIBE own{at}"), format!("PSUBSCRIBE p{at}*"));
        let commands = ["SUBSCRIBE news", "SUBSCRIBE news", &own, "PSUBSCRIBE n*", &pattern, "SSUBSCRIBE s"];
        subscribers.push(commands.map(|command| subscriber(node, command)).into());
    }
    // Nothing is waited for: a subscription counts everywhere as soon as it is confirmed.
    for node in &cluster.nodes {
        assert_eq!(counted(node), "news 6 none 0; news own0 own1 own2; own1; 4; s 3; s");
        let mut client = node.client();
        let replies = client.must_all(&[
            args!["MULTI"],
            args!["PUBLISH", "p1", "x"],
            args!["PUBSUB", "NUMPAT"],
            args!["EXEC"],
            args!["EVAL", "return redis.call('publish', 'own2', 'x')", "0"],
        ]);
        assert_eq!(replies[3..], [Value::Array(vec![Value::Int(1), Value::Int(4)]), Value::Int(1)]);
    }
    assert_eq!(subscribers[1][0].ask("UNSUBSCRIBE").items()[2], Value::Int(0));
    assert_eq!(counted(&cluster.nodes[0]), "news 5 none 0; news own0 own1 own2; own1; 4; s 3; s");
    subscribers[1].clear();
    let without_second = "news 4 none 0; news own0 own2; ; 3; s 2; s";
    eventually("closed connections do not count", || counted(&cluster.nodes[0]) == without_second);

    let only_first = "news 2 none 0; news own0; ; 2; s 1; s";
    cluster.nodes[2].signal("STOP");
    drop(subscriber(&cluster.nodes[0], "SUBSCRIBE meanwhile"));
    eventually("a node that hangs is left out", || counted(&cluster.nodes[1]) == only_first);
    cluster.nodes[2].signal("CONT");
    eventually("it counts again", || counted(&cluster.nodes[1]) == without_second);
    cluster.nodes[2].kill9();
    eventually("a node that is down is left out", || counted(&cluster.nodes[1]) == only_first);

    let mut client = cluster.nodes[0].client();
    for (wrong, error) in
        [("nowhere", "syntax"), ("h:1 CHANNEL c", "syntax"), ("h:1 CHANNEL c -1", "integer")]
    {
        assert!(client.ask(&format!("HAYPILE-SUBSCRIBERS {wrong}")).error_text().contains(error), "{wrong}");
    }
}
