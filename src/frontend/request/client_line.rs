//! Formats a connection for CLIENT LIST, and matches connections against the filters of LIST and KILL.
//!
//! Pure: the event loop, which owns the connections, calls both.

use super::session::Session;
use super::tracking::shown_redirect;
use haypile_base::metrics::commands::full_name;
use haypile_engine::scheduler::messages::{ClientCondition, ClientFilter};

/// What only the event loop knows of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extras {
    /// Received and not parsed yet.
    pub query_bytes: usize,
    /// Free capacity of the query buffer.
    pub query_free_bytes: usize,
    /// Replies not yet sent.
    pub output_bytes: usize,
    /// Number of buffers that hold them.
    pub output_pieces: usize,
    /// Reading from the socket is paused.
    pub paused: bool,
    /// A blocking command waits for a key.
    pub waits: bool,
    /// The connection closes once its replies are sent.
    pub closing: bool,
}

/// A line with the fields of Redis 7.2, in its order, with a line end. Fields for buffers that only Redis has
/// are 0: arguments stay in the query buffer, and replies have one growing buffer.
pub fn client_line(session: &Session, extras: &Extras, monotonic_ms: u64) -> String {
    format!(
        "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={} db={} sub={} psub={} ssub={} multi={} \
         qbuf={} qbuf-free={} argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl={} oll={} omem={} tot-mem={} \
         events={} cmd={} user={} redir={} resp={} lib-name={} lib-ver={}\n",
        session.id,
        session.addr,
        session.laddr,
        session.fd,
        String::from_utf8_lossy(&session.name),
        age_seconds(session, monotonic_ms),
        monotonic_ms.saturating_sub(session.last_command_ms) / 1000,
        flags(session, extras),
        session.table.0,
        session.subscriptions.channels,
        session.subscriptions.patterns,
        session.subscriptions.shard_channels,
        session.transaction.queue.as_ref().map_or(-1, |queue| queue.len() as i64),
        extras.query_bytes,
        extras.query_free_bytes,
        extras.output_bytes,
        extras.output_pieces,
        extras.output_bytes,
        extras.query_bytes + extras.query_free_bytes + extras.output_bytes,
        events(extras),
        if session.commands == 0 { "NULL".into() } else { full_name(session.last_command) },
        String::from_utf8_lossy(&session.user.name),
        shown_redirect(session.tracking.as_deref()),
        session.protocol.number(),
        String::from_utf8_lossy(&session.lib_name),
        String::from_utf8_lossy(&session.lib_ver),
    )
}

fn age_seconds(session: &Session, monotonic_ms: u64) -> u64 {
    monotonic_ms.saturating_sub(session.connected_ms) / 1000
}

/// The socket events that the event loop waits for.
fn events(extras: &Extras) -> &'static str {
    match (extras.paused, extras.output_bytes > 0) {
        (false, false) => "r",
        (false, true) => "rw",
        (true, true) => "w",
        (true, false) => "",
    }
}

/// Redis's flag letters, in its order; `N` if there are none.
fn flags(session: &Session, extras: &Extras) -> String {
    let tracking = session.tracking.as_deref();
    let letters = [
        (session.monitoring, 'O'),
        (session.is_primary, 'M'),
        (session.subscriptions.any(), 'P'),
        (session.transaction.queue.is_some(), 'x'),
        (extras.waits, 'b'),
        (tracking.is_some(), 't'),
        (tracking.is_some_and(|of| of.redirect.is_some_and(|to| to.broken)), 'R'),
        (tracking.is_some_and(|of| of.prefixes.is_some()), 'B'),
        (extras.closing, 'c'),
        (session.is_on_unix_socket(), 'U'),
        (session.readonly, 'r'),
        (session.no_evict, 'e'),
        (session.no_touch, 'T'),
    ];
    let set: String = letters.iter().filter(|(on, _)| *on).map(|(_, letter)| *letter).collect();
    if set.is_empty() { "N".into() } else { set }
}

/// The type of a client, as TYPE of CLIENT LIST and KILL names it.
fn kind(session: &Session) -> &'static [u8] {
    match session {
        Session { is_primary: true, .. } => b"master",
        session if session.subscriptions.any() => b"pubsub",
        _ => b"normal",
    }
}

/// Whether a connection meets every condition of the filter.
pub fn filter_matches(filter: &ClientFilter, session: &Session, monotonic_ms: u64) -> bool {
    is_selected(filter, session, &Extras::default(), monotonic_ms)
}

fn holds(condition: &ClientCondition, session: &Session, extras: &Extras, monotonic_ms: u64) -> bool {
    let is_named = |name: &[u8], wanted: &[u8]| !name.is_empty() && name == wanted;
    match condition {
        ClientCondition::Ids(ids) => ids.contains(&session.id),
        ClientCondition::Kind(wanted) => kind(session) == wanted,
        ClientCondition::Addr(addr) => session.addr == *addr,
        ClientCondition::LocalAddr(addr) => session.laddr == *addr,
        ClientCondition::User(name) => session.user.name == name,
        ClientCondition::Ip(ip) => {
            session.addr.rsplit_once(':').is_some_and(|(host, _)| host.trim_matches(['[', ']']) == *ip)
        }
        ClientCondition::Name(name) => is_named(&session.name, name),
        ClientCondition::LibName(name) => is_named(&session.lib_name, name),
        ClientCondition::LibVersion(version) => is_named(&session.lib_ver, version),
        ClientCondition::Table(table) => session.table.0 == *table,
        ClientCondition::IdleSeconds(idle) => {
            monotonic_ms.saturating_sub(session.last_command_ms) / 1000 >= *idle
        }
        ClientCondition::Flags(letters) => {
            let flags = flags(session, extras);
            letters.iter().all(|letter| flags.as_bytes().contains(letter))
        }
        // No client can announce one.
        ClientCondition::Capabilities(letters) => letters.is_empty(),
    }
}

/// As `filter_matches`, with the flags that only the event loop knows.
pub fn is_selected(filter: &ClientFilter, session: &Session, extras: &Extras, monotonic_ms: u64) -> bool {
    let holds = |condition| holds(condition, session, extras, monotonic_ms);
    let is =
        |wanted: &Option<bytes::Bytes>, value: &[u8]| wanted.as_ref().is_none_or(|wanted| wanted == value);
    (filter.ids.is_empty() || filter.ids.contains(&session.id))
        && is(&filter.addr, session.addr.as_bytes())
        && is(&filter.laddr, session.laddr.as_bytes())
        && is(&filter.kind, kind(session))
        && is(&filter.user, &session.user.name)
        && filter.max_age_seconds.is_none_or(|age| age_seconds(session, monotonic_ms) >= age)
        && filter.spare != Some(session.id)
        && filter.must.iter().all(holds)
        && !filter.must_not.iter().any(holds)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::session;
    use bytes::Bytes;

    const NOW_MS: u64 = 1_700_000_060_500;

    #[test]
    fn fields_stand_in_the_order_of_redis() {
        let line = client_line(&session(), &Extras::default(), NOW_MS);
        let names: Vec<_> =
            line.trim_end().split(' ').map(|field| field.split('=').next().unwrap_or("")).collect();
        let expected = "id addr laddr fd name age idle flags db sub psub ssub multi qbuf qbuf-free argv-mem \
                        multi-mem rbs rbp obl oll omem tot-mem events cmd user redir resp lib-name lib-ver";
        assert_eq!(names.join(" "), expected);
        assert!(
            line.contains(
                "id=7 addr=127.0.0.1:50000 laddr=127.0.0.1:9221 fd=12 name= age=60 idle=30 flags=N"
            )
        );
        assert!(line.ends_with("cmd=ping user=default redir=-1 resp=2 lib-name= lib-ver=\n"));
    }

    #[test]
    fn every_condition_counts() {
        let session = session();
        let matches = |change: &dyn Fn(&mut ClientFilter)| {
            let mut filter = ClientFilter::default();
            change(&mut filter);
            filter_matches(&filter, &session, NOW_MS)
        };
        assert!(matches(&|_| ()));
        assert!(matches(&|filter| filter.ids = vec![3, 7]));
        assert!(!matches(&|filter| filter.ids = vec![3]));
        assert!(matches(&|filter| filter.addr = Some(Bytes::from_static(b"127.0.0.1:50000"))));
        assert!(!matches(&|filter| filter.addr = Some(Bytes::from_static(b"127.0.0.1:50001"))));
        assert!(!matches(&|filter| filter.laddr = Some(Bytes::from_static(b"127.0.0.1:50000"))));
        assert!(!matches(&|filter| filter.kind = Some(Bytes::from_static(b"pubsub"))));
        assert!(matches(&|filter| filter.kind = Some(Bytes::from_static(b"normal"))));
        assert!(matches(&|filter| filter.user = Some(Bytes::from_static(b"default"))));
        assert!(matches(&|filter| filter.max_age_seconds = Some(60)));
        assert!(!matches(&|filter| filter.max_age_seconds = Some(61)));
        assert!(!matches(&|filter| filter.spare = Some(7)));
    }

    #[test]
    fn the_connection_of_a_primary_is_no_normal_client() {
        let session = Session::of_primary(9, "127.0.0.1:6379".into(), NOW_MS);
        assert!(client_line(&session, &Extras::default(), NOW_MS).contains(" flags=M "));
        let is = |kind: &'static [u8]| {
            let filter = ClientFilter { kind: Some(Bytes::from_static(kind)), ..ClientFilter::default() };
            filter_matches(&filter, &session, NOW_MS)
        };
        assert!(is(b"master") && !is(b"normal"));
    }
}
