//! What must hold between the parts of a core. Checked only under `HAYPILE_KNOBS`.

use crate::conn::core::Core;

/// A core that has nothing left to do must have forgotten no command: each waits for something that will come.
#[cold]
pub(super) fn before_sleep(core: &Core) {
    let monotonic_ms = core.owner.context.clock.monotonic_ms();
    core.connections.check_idle(|shard| core.owner.shard(shard).acknowledgeable(monotonic_ms));
    core.check_write_guards();
    core.coordination.check();
    core.waits.check(&core.connections, &core.holding);
    core.forwarding.check();
    core.retries.check(&core.connections);
    core.distributed.check(!core.tasks.is_idle());
}
