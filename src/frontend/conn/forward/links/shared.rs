//! Chooses among the shared links to a node. A link is only a number here.
//!
//! The replies on a link come in order. So tables whose replies wait for replicas have links of their own, where they
//! hold up no reply of another table. So do busy clients, because the other node slows a link down as a whole.

use haypile_base::limits;

/// Only commands of the same class share a link.
#[derive(Clone, Copy)]
pub(super) struct Class {
    pub is_async: bool,
    pub is_busy: bool,
}

impl Class {
    fn index(self) -> usize {
        2 * usize::from(self.is_async) + usize::from(self.is_busy)
    }
}

/// The shared links to one node, by class.
#[derive(Default)]
pub(super) struct SharedLinks([Pool; 4]);

#[derive(Default)]
struct Pool {
    links: Vec<u64>,
    /// The link on which this turn's commands leave.
    current: Option<u64>,
}

/// `owes` says how many replies a link is waiting for.
impl SharedLinks {
    pub(super) fn is_full(&self, class: Class, owes: impl Fn(u64) -> usize) -> bool {
        let Pool { links, current } = &self.0[class.index()];
        // If there is a current link, this was checked when the first command of the turn was forwarded.
        current.is_none()
            && links.len() >= limits::FORWARD_LINKS_MAX
            && links.iter().all(|link| owes(*link) >= limits::FORWARDED_PER_LINK_MAX)
    }

    /// The link for this turn's commands.
    pub(super) fn choose(
        &mut self,
        class: Class,
        open: impl FnOnce() -> u64,
        owes: impl Fn(u64) -> usize,
    ) -> u64 {
        let Pool { links, current } = &mut self.0[class.index()];
        *current.get_or_insert_with(|| match links.iter().map(|link| (owes(*link), *link)).min() {
            Some((owes, link)) if owes == 0 || links.len() >= limits::FORWARD_LINKS_MAX => link,
            _ => {
                let link = open();
                links.push(link);
                link
            }
        })
    }

    pub(super) fn end_turn(&mut self) {
        self.0.iter_mut().for_each(|pool| pool.current = None);
    }

    pub(super) fn remove(&mut self, number: u64) {
        for pool in &mut self.0 {
            pool.links.retain(|link| *link != number);
            pool.current.take_if(|link| *link == number);
        }
    }
}
