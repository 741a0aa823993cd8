//! Decides which core owns which shard, and which shards the slots of a new cluster node are on.
//!
//! Must not know how slots move later.

use super::datadir::DataDir;
use haypile_base::error::Fault;
use haypile_base::slot::CoreId;
use haypile_engine::routing::files;
use haypile_engine::routing::placement::Placement;

/// The core of each shard: contiguous runs, as even as possible.
pub fn owners(shards: u16, cores: u16) -> Vec<CoreId> {
    (0..shards)
        .map(|shard| CoreId((u32::from(shard) * u32::from(cores) / u32::from(shards)) as u16))
        .collect()
}

/// A node of a cluster is the primary of ranges of slots, and each range should be spread over all of its cores.
pub fn stripe_if_new(data: &mut DataDir, cores: u16) -> Result<(), Fault> {
    let failed = |error| Fault::new("placing the slots", error);
    let shards = data.identity.shards;
    for shard in 0..shards {
        if data.shard(shard).join("db").try_exists().map_err(failed)? {
            return Ok(());
        }
    }
    let striped = Placement::striped(data.identity.slots, &owners(shards, cores));
    if striped != data.placement {
        files::write_placement(&files::placement_path(&data.path), &data.placement, &striped)
            .map_err(failed)?;
        data.placement = striped;
    }
    Ok(())
}
