//! Links with a scripted node at their other end.

use super::*;
use crate::conn::client::pending::ReplyTicket;
use crate::conn::forward::work::EncodedCommands;

#[test]
fn one_fence_stands_before_all_that_is_sent_again() {
    let peer = Arc::new(Peer { host: "h".into(), port: 1 });
    let mut link = Link::new(peer.clone(), false, &Config::default());
    assert!(link.receive(b"+OK\r\n+OK\r\n+OK\r\n").broken.is_none());
    let put = |link: &mut Link| {
        let (encoded, peer) = (Bytes::from_static(b"x"), peer.clone());
        let work = ForwardedWork::Commands(EncodedCommands {
            table: TableId(0),
            encoded,
            count: 1,
            writes: false,
            peer,
            slot: None,
        });
        let (ticket, protocol, takes) = (ReplyTicket::new(1, 1), Protocol::Resp2, Takes::Little);
        link.put(Forwarded {
            ticket,
            protocol,
            work,
            takes,
            tries: 0,
            sent_ms: 0,
            until_ms: 0,
            times_out_ms: None,
            share: None,
        });
    };
    let fences = |link: &Link| link.sent.iter().filter(|sent| matches!(sent, Sent::Fence)).count();
    (0..3).for_each(|_| put(&mut link));
    link.receive(b"-MOVED 1 other:1\r\n");
    assert_eq!(fences(&link), 0, "that is another node's slot for good");
    link.receive(b"-MOVED 1 h:1\r\n");
    put(&mut link);
    link.receive(b"-MOVED 1 h:1\r\n");
    put(&mut link);
    assert_eq!(fences(&link), 1);
    link.receive(b"+OK\r\n-MOVED 1 h:1\r\n-MOVED 1 h:1\r\n");
    assert_eq!((fences(&link), link.sent.len()), (1, 1), "both were sent behind the first one");
}

#[test]
fn a_dedicated_link_is_given_up_only_when_its_node_has_been_silent() {
    let peer = Arc::new(Peer { host: "h".into(), port: 1 });
    let mut forwarding = Forwarding::default();
    forwarding.links.insert(1, Link::new(peer, true, &Config::default()));
    let mut ends = |at_ms, is_there| !forwarding.silent(at_ms, |_| false, |_| is_there).is_empty();
    let (hour_ms, wait_ms) = (3_600_000, limits::FORWARD_SILENCE.as_millis() as u64);
    assert!(!ends(0, true) && !ends(hour_ms, true), "it may wait for ever");
    assert!(!ends(hour_ms, false), "it has answered others a moment ago");
    assert!(!ends(hour_ms + wait_ms - 1, false));
    assert!(ends(hour_ms + wait_ms, false));
}

#[test]
fn a_node_that_answers_others_and_no_client_is_given_up_after_a_while() {
    let peer = Arc::new(Peer { host: "h".into(), port: 1 });
    let mut forwarding = Forwarding::default();
    forwarding.links.insert(1, Link::new(peer, false, &Config::default()));
    let mut ends = |at_ms| !forwarding.silent(at_ms, |_| false, |_| true).is_empty();
    let wait_ms = limits::FORWARD_PATIENCE.as_millis() as u64;
    assert!(!ends(5) && !ends(4 + wait_ms) && ends(5 + wait_ms));
}

#[test]
fn a_node_that_fails_its_health_probe_is_given_up() {
    let (peer, mut post) =
        (Arc::new(Peer { host: "h".into(), port: 1 }), Post::new(haypile_base::slot::CoreId(0), 1));
    let (mut forwarding, config) = (Forwarding::default(), Config::default());
    forwarding.links.insert(1, Link { owes: 1, ..Link::new(peer, true, &config) });
    post.links.add(Purpose::Commands);
    forwarding.probe_health(0, &config, &mut post);
    let wait_ms = |wait: Duration| wait.as_millis() as u64;
    let (patience_ms, silence_ms) = (wait_ms(limits::FORWARD_PATIENCE), wait_ms(limits::FORWARD_SILENCE));
    let mut ends = |at_ms| forwarding.silent(at_ms, |_| false, |_| true).iter().any(|(link, _)| *link == 1);
    assert!(!ends(patience_ms - 1) && !ends(patience_ms) && ends(patience_ms + silence_ms));
    forwarding.links.remove(&1);
    forwarding.probe_health(patience_ms, &config, &mut post);
    assert!(forwarding.nodes.values().all(|node| node.probed_ms.is_none()), "its client has gone");
}

#[test]
fn what_a_broken_link_leaves_unanswered_is_not_forgotten() {
    let peer = Arc::new(Peer { host: "h".into(), port: 1 });
    let mut link = Link::new(peer.clone(), false, &Config::default());
    assert!(link.receive(b"+OK\r\n+OK\r\n+OK\r\n").broken.is_none());
    let commands = EncodedCommands {
        table: TableId(0),
        encoded: Bytes::from_static(b"x"),
        count: 1,
        writes: false,
        peer,
        slot: None,
    };
    link.put(Forwarded {
        ticket: ReplyTicket::new(1, 1),
        protocol: Protocol::Resp2,
        work: ForwardedWork::Commands(commands),
        takes: Takes::Long,
        tries: 0,
        sent_ms: 0,
        until_ms: 0,
        times_out_ms: None,
        share: None,
    });
    let received = link.receive(b"HTTP/1.1 400\r\n");
    assert!(received.broken.is_some() && received.answered.is_empty());
    assert!(matches!(link.sent.front(), Some(Sent::Passed(_))));
}

#[test]
fn spare_links_are_kept_until_they_have_been_idle_for_a_while() {
    let peer = Arc::new(Peer { host: "h".into(), port: 1 });
    let (mut forwarding, mut connections) = (Forwarding::default(), Connections::default());
    for number in 0..50 {
        let mut link = Link::new(peer.clone(), true, &Config::default());
        link.sent = VecDeque::from([Sent::Setting]);
        forwarding.links.insert(number, link);
        forwarding.received(number, b"+OK\r\n", &mut connections);
    }
    let mut left_at = |at_ms| {
        forwarding.close_idle(at_ms, &mut connections);
        forwarding.links.len()
    };
    let idle_ms = limits::FORWARD_SPARE_IDLE_MS;
    assert_eq!([left_at(5), left_at(4 + idle_ms), left_at(5 + idle_ms)], [50, 50, 0]);
}
