//! While active expiry is turned off (DEBUG SET-ACTIVE-EXPIRE 0), a command deletes the expired keys that it names, as
//! in Redis. Test suites rely on that. Otherwise readers only skip expired keys, and `maintenance/expiry.rs` deletes
//! them.

use crate::scheduler::consistency;
use crate::scheduler::context::Context;
use crate::shard::call::Call;
use crate::shard::changed_keys::CurrentWriter;
use crate::shard::state::{Ran, Shard, WriteKind};
use haypile_base::limits;
use haypile_commands::command::hash_expire::DROP_EXPIRED;
use haypile_commands::command::{Group, flag};
use haypile_storage::store::effects::Origin;
use haypile_storage::store::tx::{Change, Effect};

/// Called before a command runs. Keys that are not in memory, or may not be written now, stay.
#[cold]
pub fn delete_expired(call: &Call<'_>, shard: &mut Shard, context: &mut Context) {
    shard.end_batch();
    if !context.may_delete_keys() || !shard.may_write(WriteKind::DELETION) {
        return;
    }
    // Expiry is not the client's own change, so NOLOOP of CLIENT TRACKING does not apply.
    let _writer = CurrentWriter::none();
    let (now_ms, spec) = (context.clock.now_ms(), &call.command.spec);
    let names_fields = spec.group == Group::Hash && spec.has(flag::FAST) && call.args.len() > 2;
    let reads_fields = names_fields || spec.name == "hrandfield";
    for (table, name) in call.key_names() {
        let slot = context.hash_of(table).slot_of(&name);
        if !context.map.may_write(table, slot) || shard.latches.blocks(table, &name, true) {
            continue;
        }
        let generation = shard.data.slots.get(table, slot).incarnation;
        let Some(Some(row)) = shard.data.peek_row(generation, &name) else { continue };
        if row.expired(now_ms) {
            let effect = Effect {
                table,
                slot,
                name: name.clone().into(),
                change: Change::Delete,
                existed: Some(true),
            };
            let lsn = shard.join(&[effect], Origin::EXPIRY, now_ms);
            let lsn = consistency::of_expired(table, lsn, shard, context);
            context.note_expired(shard.id, table, &name, lsn);
        } else if reads_fields && row.field_expire_ms.is_some_and(|end_ms| end_ms <= now_ms) {
            let call = Call { command: &DROP_EXPIRED, ..*call };
            let scope = context.scope_of(&call, limits::STEPS_PER_TURN_MAX);
            if let Ok(Ran { reply, lsn }) = shard.run(&call, scope, &mut context.stats, None) {
                shard.end_batch();
                let reply = context.note_events(shard.id, reply, lsn);
                context.count_expired_fields(&reply);
            }
        }
    }
}
