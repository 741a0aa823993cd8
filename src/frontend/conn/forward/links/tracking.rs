//! CLIENT TRACKING on the own links of a client.
//!
//! All commands of a client that tracks keys take its own link to a node, and tracking is on for that link. So the
//! other node tracks the client as one of its own, and sends the invalidations on the link, in order with the replies.

use super::{FENCE, Forwarded, Forwarding, Link, SLOTS, Sent, Takes};
use crate::conn::post::Post;
use crate::request::tracking::Tracking;
use bytes::Bytes;
use haypile_base::config::Config;
use haypile_base::slot::assignment::Peer;
use std::collections::BTreeSet;
use std::sync::Arc;

/// What the other node has been told of a client's tracking, and what it has sent.
#[derive(Default)]
pub(super) struct LinkTracking {
    /// Without BCAST: whether reads are tracked now, and NOLOOP.
    mode: Option<(bool, bool)>,
    /// With BCAST: the prefixes, and NOLOOP.
    broadcast: Option<(BTreeSet<Bytes>, bool)>,
    unconfirmed: usize,
    /// The other node's error, if it has refused a setting. It then sends no invalidations.
    refusal: Option<String>,
    news: News,
}

/// What has come on a link since the last `take_news`.
#[derive(Default)]
pub(crate) struct News {
    /// The push messages, encoded.
    pub invalidations: Vec<Bytes>,
    /// The other node may have missed changes until now: it has just confirmed BCAST, or has answered a command
    /// without tracking it.
    pub has_gap: bool,
}

/// A link on which a client tracks keys.
pub(crate) struct TrackingLink<'l> {
    pub conn: u64,
    pub peer: &'l Arc<Peer>,
    pub is_connected: bool,
    pub is_broadcast: bool,
    pub is_confirmed: bool,
    pub refusal: Option<&'l str>,
}

impl Link {
    /// Tells the other node what it does not know yet of the client's settings. `tracks_reads`: the client caches
    /// what the next command reads.
    fn track(&mut self, wanted: &Tracking, tracks_reads: bool) {
        let told = self.tracking.get_or_insert_default();
        let mut settings: Vec<Vec<&[u8]>> = Vec::new();
        match &wanted.prefixes {
            None if told.mode == Some((tracks_reads, wanted.noloop)) => {}
            None => {
                told.mode = Some((tracks_reads, wanted.noloop));
                // Tracking is suspended by switching to OPTIN. CLIENT CACHING is not used, because it might apply to
                // another command than the intended one.
                settings.push(if tracks_reads { Vec::new() } else { vec![&b"OPTIN"[..]] });
            }
            Some(all) => {
                let is_first = told.broadcast.is_none();
                let (known, noloop) = told.broadcast.get_or_insert_default();
                // A client can only add prefixes, so the same number means the same ones.
                if is_first || known.len() != all.len() || *noloop != wanted.noloop {
                    let new = all.iter().filter(|prefix| !prefix.is_empty() && !known.contains(*prefix));
                    let new: Vec<&[u8]> = new.flat_map(|prefix| [&b"PREFIX"[..], &prefix[..]]).collect();
                    settings.extend((!new.is_empty()).then(|| [&[&b"BCAST"[..]][..], &new[..]].concat()));
                    // The empty prefix overlaps with all others, and is accepted only behind them.
                    settings.extend(all.contains(&b""[..]).then(|| vec![&b"BCAST"[..]]));
                    (*known, *noloop) = (all.clone(), wanted.noloop);
                }
            }
        }
        told.unconfirmed += settings.len();
        for options in settings {
            // A node of an earlier version refuses FORWARDED. It would send no invalidations in RESP2.
            let mut words: Vec<&[u8]> = vec![b"CLIENT", b"TRACKING", b"ON", b"FORWARDED"];
            words.extend(options.into_iter().chain(wanted.noloop.then_some(&b"NOLOOP"[..])));
            self.send_setting(Sent::Tracking, &words);
        }
    }

    pub(super) fn tracking_confirmed(&mut self, reply: &[u8]) {
        let Some(tracking) = &mut self.tracking else { return };
        tracking.unconfirmed -= 1;
        tracking.news.has_gap |= tracking.broadcast.is_some();
        if let Some(error) = reply.strip_prefix(b"-") {
            tracking.refusal = Some(String::from_utf8_lossy(error.trim_ascii_end()).into_owned());
        }
    }

    /// The other node has answered a command of the client.
    pub(super) fn tracking_answered(&mut self) {
        if let Some(tracking) = &mut self.tracking {
            tracking.news.has_gap |= tracking.refusal.is_some();
        }
    }

    pub(super) fn invalidation_received(&mut self, message: Bytes) {
        if let Some(tracking) = &mut self.tracking {
            tracking.news.invalidations.push(message);
        }
    }

    fn as_tracking_link(&self) -> Option<TrackingLink<'_>> {
        let tracking = self.tracking.as_ref()?;
        Some(TrackingLink {
            conn: self.owner?,
            peer: &self.peer,
            is_connected: self.conn.is_some(),
            is_broadcast: tracking.broadcast.is_some(),
            is_confirmed: tracking.unconfirmed == 0,
            refusal: tracking.refusal.as_deref(),
        })
    }
}

impl Forwarding {
    /// As `pass_on_own`, for a client that tracks keys. `tracks_reads`: it caches what this command reads.
    pub(crate) fn pass_tracked(
        &mut self,
        forwarded: Forwarded,
        peer: &Arc<Peer>,
        (tracking, tracks_reads): (&Tracking, bool),
        (config, post): (&Config, &mut Post),
    ) -> u64 {
        let number = self.own_link(forwarded.ticket.conn(), peer, config, post);
        let link = self.open(number);
        // Short commands follow each other as on a shared link, and need its fences. Any other command is alone.
        let is_ordered = forwarded.takes == Takes::Little;
        if std::mem::replace(&mut link.is_ordered, is_ordered) != is_ordered {
            link.send_setting(Sent::Setting, if is_ordered { FENCE } else { SLOTS });
        }
        link.track(tracking, tracks_reads);
        link.put(forwarded);
        number
    }

    /// Makes a node send the invalidations of a BCAST client, unless it does already.
    pub(crate) fn track_at(
        &mut self,
        conn: u64,
        peer: &Arc<Peer>,
        tracking: &Tracking,
        (config, post): (&Config, &mut Post),
    ) {
        let number = self.own_link(conn, peer, config, post);
        self.open(number).track(tracking, false);
    }

    /// Closes the links of a client that no longer tracks keys, once they owe nothing. `kept`: the link of its WATCH.
    pub(crate) fn stop_tracking(&mut self, conn: u64, kept: Option<u64>) {
        let tracked = self.own_links(conn).filter(|number| self.links[number].tracking.is_some());
        for number in tracked.collect::<Vec<_>>() {
            if kept != Some(number) {
                self.own.remove(&(conn, number));
            }
            let link = self.open(number);
            (link.owner, link.is_spent) = ((kept == Some(number)).then_some(conn), true);
            link.tracking = None;
            // Confirmations that are under way must not count if the client begins to track again.
            let stale = link.sent.iter_mut().filter(|sent| matches!(sent, Sent::Tracking));
            stale.for_each(|sent| *sent = Sent::Setting);
            link.send_setting(Sent::Setting, &[b"CLIENT", b"TRACKING", b"OFF"]);
        }
    }

    /// What has come on a link for the client that tracks keys on it, and that client.
    pub(crate) fn take_news(&mut self, number: u64) -> Option<(u64, News)> {
        let link = self.links.get_mut(&number)?;
        Some((link.owner?, std::mem::take(&mut link.tracking.as_mut()?.news)))
    }

    pub(crate) fn tracking_link(&self, number: u64) -> Option<TrackingLink<'_>> {
        self.links.get(&number)?.as_tracking_link()
    }

    pub(crate) fn tracking_links_of(&self, conn: u64) -> impl Iterator<Item = TrackingLink<'_>> {
        self.own_links(conn).filter_map(|number| self.tracking_link(number))
    }

    pub(crate) fn tracking_links(&self) -> impl Iterator<Item = TrackingLink<'_>> {
        self.own.iter().filter_map(|(_, number)| self.tracking_link(*number))
    }
}
