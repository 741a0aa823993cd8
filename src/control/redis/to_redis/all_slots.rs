//! A Redis takes what it is sent for the whole database, so a node that lacks slots must not serve it.

use crate::primary::context::PrimaryContext;
use haypile_base::slot::assignment::Assignment;
use haypile_base::slot::set;

/// Fails unless the node can pass on every slot of every table now.
pub fn check_offered(context: &PrimaryContext) -> Result<(), String> {
    let Some((assigned, offered)) = context.cores.node.assigned().zip(context.offer.slots(None)) else {
        return Ok(());
    };
    check(&assigned, assigned.iter().filter(|(table, slot, _)| set::holds(&offered, *table, *slot)).count())
}

/// Fails unless the node still has every slot of every table. A slot that is changing its primary counts.
pub fn check_here(assigned: &Assignment) -> Result<(), String> {
    check(assigned, assigned.iter().filter(|(.., role)| role.is_here()).count())
}

fn check(assigned: &Assignment, here: usize) -> Result<(), String> {
    match assigned.iter().count() {
        all if here == all => Ok(()),
        all => Err(format!(
            "this node has only {here} of {all} slots, so a copy of it would lack keys: use a node that has all, or \
             `haypile export --partial` on each node"
        )),
    }
}
