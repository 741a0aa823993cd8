//! The CLIENT TRACKING settings of a connection.

use bytes::Bytes;
use haypile_base::resp::args::Args;
use haypile_engine::scheduler::messages::{ClientId, Tracker};
use std::collections::BTreeSet;

/// Which of the keys that a client reads it caches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keeps {
    #[default]
    All,
    /// OPTIN: those of the command behind CLIENT CACHING YES.
    Chosen,
    /// OPTOUT: all but those of the command behind CLIENT CACHING NO.
    AllButChosen,
}

/// The client that receives another client's invalidations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// Its client id.
    pub id: u64,
    pub client: ClientId,
    /// It has disconnected, and an invalidation could not be delivered.
    pub broken: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracking {
    pub redirect: Option<Redirect>,
    /// BCAST: all keys whose names begin with one of these prefixes are invalidated.
    pub prefixes: Option<BTreeSet<Bytes>>,
    pub keeps: Keeps,
    pub noloop: bool,
    /// CLIENT CACHING applies to the next command.
    pub chosen: bool,
    /// The client's last invalidation was for all keys, and it has sent nothing since.
    pub has_nothing: bool,
    /// The owners have been told of keys that its transaction writes before it reads them.
    pub writes_first: bool,
    /// The transaction that is being queued contains CLIENT CACHING.
    pub chooses_in_queue: bool,
    /// The number of the reply behind that of the last command whose reads are tracked.
    pub tracked_before: u64,
}

impl Tracking {
    /// Whether the keys that a command reads are tracked. `chosen`: CLIENT CACHING applies to it.
    pub fn notes_reads(&self, chosen: bool) -> bool {
        self.prefixes.is_none()
            && match self.keeps {
                Keeps::All => true,
                Keeps::Chosen => chosen,
                Keeps::AllButChosen => !chosen,
            }
    }

    /// Whether the reads of the command that starts now are tracked; for a transaction, whether any may be.
    pub(crate) fn tracks_next(&self) -> bool {
        self.notes_reads(self.chosen) || self.chooses_in_queue && self.keeps == Keeps::Chosen
    }

    /// Whether another node has to track the reads of the command with this number. For a command that is sent
    /// again this may be true without need, but it is never false by mistake.
    pub(crate) fn tracks_command(&self, seq: u64) -> bool {
        seq < self.tracked_before || self.tracks_next()
    }

    /// Whether this is the CLIENT CACHING that chooses the commands behind it.
    pub fn is_choice(&self, args: &Args<'_>) -> bool {
        args.len() == 3
            && args.is(0, "CLIENT")
            && args.is(1, "CACHING")
            && match self.keeps {
                Keeps::All => false,
                Keeps::Chosen => args.is(2, "YES"),
                Keeps::AllButChosen => args.is(2, "NO"),
            }
    }

    /// What the owners of keys have to know of these settings.
    pub fn tracker(&self) -> Tracker {
        let prefixes = self.prefixes.as_ref().map(|prefixes| prefixes.iter().cloned().collect());
        Tracker { prefixes, noloop: self.noloop }
    }
}

/// The redirection as Redis shows it: -1 without tracking, 0 if the client itself gets the invalidations.
pub(crate) fn shown_redirect(tracking: Option<&Tracking>) -> i64 {
    tracking.map_or(-1, |tracking| tracking.redirect.map_or(0, |redirect| redirect.id as i64))
}
