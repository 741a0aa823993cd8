//! The other copies of a damaged shard in sharding mode without a cluster, where each slot may have different ones.

use super::datadir::DataDir;
use haypile_base::config::Config;
use haypile_base::slot::assignment::Assignment;
use haypile_base::slot::set::{self, SlotSet, TableSlots};
use haypile_base::util::files::if_there;
use haypile_control::primary::replica_list::{self, Asker};
use haypile_control::replica::incomplete;
use std::error::Error;
use std::fs;

/// Those of these slots, in all tables, that this node has and no other can send. Fails if a node that may have some of
/// them does not answer. A slot that is being handed over is always among them, since its primary is unknown.
pub(super) fn lacking(
    config: &Config,
    data: &DataDir,
    roles: &Assignment,
    slots: &SlotSet,
) -> Result<TableSlots, String> {
    let (mut lacking, mut failures) = (among(&roles.here(), slots), Vec::new());
    let own = among(&roles.own(), slots);
    let primaries =
        roles.replicated().into_iter().map(|(peer, of)| ((*peer).clone(), among(&of, slots), true));
    let replicas =
        replica_list::read(&data.path).followers.into_iter().map(|peer| (peer, own.clone(), false));
    for (peer, wanted, is_primary) in primaries.chain(replicas) {
        if !set::meet(&wanted, &lacking) {
            continue;
        }
        let asker = Asker::before_start(config, (data.identity.id.as_str(), &data.placement), Some(wanted))?;
        let answer =
            if is_primary { asker.offered_by_primary(&peer) } else { asker.copied_by_replica(&peer) };
        match answer {
            Ok(there) => lacking = set::without(&lacking, &there),
            Err(why) => failures.push(format!("{peer}: {why}")),
        }
    }
    if lacking.is_empty() || failures.is_empty() { Ok(lacking) } else { Err(failures.join("; ")) }
}

/// Must precede setting these slots aside. A transaction may span all slots that come from one primary, so none of those
/// can be read until it has sent the rest. Other primaries are left out: they may need their records back from here.
pub(super) fn note_incomplete(
    data: &DataDir,
    roles: &Assignment,
    slots: &SlotSet,
) -> Result<(), Box<dyn Error>> {
    let known = if_there(fs::read_to_string(data.path.join("incomplete")))?.unwrap_or_default();
    let known = set::parse_all(known.trim()).map_err(|_| "the file `incomplete` is no list of slots")?;
    let torn = roles.replicated().into_values().filter(|of| !among(of, slots).is_empty());
    let all = torn.fold(known, |all, of| set::union(&all, &of));
    if !all.is_empty() {
        incomplete::note(&data.path, Some(&all))?;
    }
    Ok(())
}

fn among(tables: &TableSlots, slots: &SlotSet) -> TableSlots {
    set::of(set::each(tables).filter(|(_, slot)| slots.contains(slot)))
}
