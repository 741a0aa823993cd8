//! Latches the keys that a program finds as it runs, and runs it again.
//!
//! A program that may write keeps its latches meanwhile. So the data from which it has computed a key's name stays the same,
//! and each run gets further. It never waits for a further latch: if one is taken, it releases all and starts over, like
//! any transaction.

use super::{CoordinatorContext, MultiShardTransaction, Next, Participant, Phase, Plan};
use crate::request::route;
use bytes::Bytes;
use haypile_base::error::Again;
use haypile_base::limits;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::{ShardId, SlotHash, TableId};
use haypile_commands::program;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{OwnedCall, Step};
use haypile_engine::shard::latch::LatchTarget;
use haypile_storage::binlog::Lsn;
use haypile_storage::store::tx::KeyNames;

pub(super) struct Undeclared {
    call: OwnedCall,
    keys: KeyNames,
    /// The runs that have found more keys.
    runs: usize,
}

impl Undeclared {
    /// None if the command runs no script.
    pub fn of(call: &OwnedCall) -> Option<Box<Undeclared>> {
        let new = || Box::new(Undeclared { call: call.clone(), keys: KeyNames::new(), runs: 0 });
        program::may_run_again(&call.call().args, call.command).then(new)
    }
}

/// Whether a program that uses this slot hash may latch these keys now. Their slots then stay until it has ended, because a
/// pause waits for all older transactions.
pub(crate) fn may_latch(map: &SlotMap, hash: SlotHash, keys: &[(TableId, Bytes)]) -> bool {
    keys.iter()
        .all(|(table, name)| map.hash_of(*table, hash) == hash && map.may_write(*table, hash.slot_of(name)))
}

impl MultiShardTransaction {
    pub(crate) fn undeclared_keys(&self) -> KeyNames {
        self.undeclared.as_ref().map(|of| of.keys.clone()).unwrap_or_default()
    }

    /// Adds keys to those that a program's next try latches. The caller has checked `may_latch`.
    pub(crate) fn add_keys(&mut self, keys: Vec<(TableId, Bytes)>, context: &CoordinatorContext<'_>) {
        let undeclared = self.undeclared.as_mut().expect("only scripts find keys");
        let hash = context.scope_in(undeclared.call.table).hash;
        for key in keys.into_iter().filter(|key| undeclared.keys.insert(key.clone())) {
            let shard = route::shard_of(context.map, hash, &key.1);
            let at = self.participants.binary_search_by_key(&shard, |of| of.shard).unwrap_or_else(|at| {
                let names = LatchTarget::Keys(Vec::new());
                self.participants.insert(at, Participant { shard, names, held: false, after: Lsn::ZERO });
                at
            });
            let LatchTarget::Keys(names) = &mut self.participants[at].names else {
                unreachable!("it has begun with single keys")
            };
            names.push(key);
        }
        self.phase = Phase::Trying { outstanding: self.participants.len(), busy: None };
    }

    /// Runs a program again with these keys too. If that is not possible, it ends, to run over all tables.
    pub(super) fn latch_more(
        &mut self,
        keys: Vec<(TableId, Bytes)>,
        context: &CoordinatorContext<'_>,
        send: &mut dyn FnMut(ShardId, Step),
    ) -> Next {
        let may_go_on = |of: &&mut Box<Undeclared>| {
            let bytes: usize = of.keys.iter().chain(&keys).map(|(_, name)| name.len()).sum();
            of.runs < limits::SCRIPT_RUNS_MAX
                && of.keys.len() + keys.len() <= limits::SCRIPT_UNDECLARED_KEYS_MAX
                && bytes <= limits::SCRIPT_UNDECLARED_MAX_BYTES
                && may_latch(context.map, context.scope_in(of.call.table).hash, &keys)
        };
        let Some(undeclared) = self.undeclared.as_mut().filter(may_go_on) else {
            self.reply = Some(Reply::Again(Again::Undeclared));
            return self.end(send);
        };
        undeclared.runs += if self.long { limits::SCRIPT_LONG_RUN } else { 1 };
        self.plan = Plan::Command(undeclared.call.clone());
        self.add_keys(keys, context);
        self.start(send);
        Next::Wait
    }
}
