//! What CLIENT TRACKING has chosen for a connection. Knows no reply.

use bytes::Bytes;
use haypile_base::resp::args::Args;
use haypile_engine::scheduler::messages::{ClientId, Tracker};
use std::collections::BTreeSet;

/// Which of the keys that a client reads it keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keeps {
    #[default]
    All,
    /// OPTIN: those of the command behind CLIENT CACHING YES.
    Chosen,
    /// OPTOUT: all but those of the command behind CLIENT CACHING NO.
    AllButChosen,
}

/// The client that is told in place of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redirect {
    /// Its number, as clients know it.
    pub id: u64,
    pub client: ClientId,
    /// It is gone, and something was to be told.
    pub broken: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tracking {
    pub redirect: Option<Redirect>,
    /// BCAST: changes of all keys are told whose names begin with one of these.
    pub prefixes: Option<BTreeSet<Bytes>>,
    pub keeps: Keeps,
    pub noloop: bool,
    /// The next command is the one that CLIENT CACHING was about.
    pub chosen: bool,
    /// It was told last that everything has changed, and has sent nothing since.
    pub has_nothing: bool,
    /// The owners have been told of keys that its transaction writes before it reads them.
    pub writes_first: bool,
}

impl Tracking {
    /// Whether what a command reads is noted. `chosen`: CLIENT CACHING was about it.
    pub fn notes_reads(&self, chosen: bool) -> bool {
        self.prefixes.is_none()
            && match self.keeps {
                Keeps::All => true,
                Keeps::Chosen => chosen,
                Keeps::AllButChosen => !chosen,
            }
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

    /// What the owners of keys have to know of it.
    pub fn tracker(&self) -> Tracker {
        let prefixes = self.prefixes.as_ref().map(|prefixes| prefixes.iter().cloned().collect());
        Tracker { prefixes, noloop: self.noloop }
    }
}
