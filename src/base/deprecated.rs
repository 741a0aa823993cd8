//! Items that haypile no longer uses, such as the earlier names of methods. They stay for programs that use the library.

use crate::slot::assignment::{Assignment, Peer};
use crate::slot::set::TableSlots;
use crate::util::hit_rate::HitRateEstimate;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Assignment {
    #[deprecated(note = "use `replicated`")]
    pub fn followed(&self) -> BTreeMap<Arc<Peer>, TableSlots> {
        self.replicated()
    }
}

impl HitRateEstimate {
    #[deprecated(note = "use `should_search`")]
    pub fn are_good(&mut self) -> bool {
        self.should_search()
    }

    #[deprecated(note = "use `is_hopeless`")]
    pub fn are_hopeless(&self) -> bool {
        self.is_hopeless()
    }
}
