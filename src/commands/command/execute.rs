//! The one way to run a handler, wherever the data of its keys comes from.

use super::{KeyCommand, flag};
use haypile_base::error::{ClientError, Stop};
use haypile_base::full_tables::FullTables;
use haypile_base::metrics::LookUps;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::transaction_records::is_record;
use haypile_storage::store::tx::{Effect, OwnChanges, Scope, Sink, Source, Tx, Unprepared, WholeTables};

const RESERVED: ClientError =
    ClientError::fixed("ERR this key name is reserved for distributed transactions");

/// What has become of a command.
pub struct Executed {
    /// The reply for the client, which may be an error. `Err`: the handler did not run to its end.
    pub reply: Result<Reply, Stop>,
    /// None if the command has failed.
    pub effects: Vec<Effect>,
    /// What it has done to whole tables, which comes first. Hardly any command does.
    pub tables: Option<Box<Vec<WholeTables>>>,
    /// Key look-ups for the hit and miss counters.
    pub look_ups: LookUps,
}

impl KeyCommand {
    /// Runs the handler on the data of `source`. Every command of a turn goes through here, and what it returns is too
    /// large to be copied each time.
    #[inline(always)]
    pub fn execute(&self, source: &mut dyn Source, scope: Scope, args: &Args<'_>) -> Executed {
        self.execute_into(None, &mut OwnChanges::default(), source, scope, args)
    }

    /// As `execute`, with a sink for the reply, which afterwards reports what it was offered, and with a
    /// borrowed buffer for the changes. No changes are left in that buffer.
    #[inline(always)]
    pub fn execute_into(
        &self,
        mut sink: Option<&mut Sink>,
        changes: &mut OwnChanges,
        source: &mut dyn Source,
        scope: Scope,
        args: &Args<'_>,
    ) -> Executed {
        let mut tx = Tx::new(scope, source, changes);
        if let Some(sink) = &mut sink {
            std::mem::swap(&mut tx.sink, *sink);
        }
        let mut reply = (self.run)(&mut tx, args);
        if let Some(error) = Unprepared::refusal(&tx) {
            reply = Err(error.clone().into());
        }
        if let Some(sink) = sink {
            std::mem::swap(&mut tx.sink, sink);
        }
        let look_ups = self.spec.counted(tx.look_ups);
        if let Ok(reply) = reply {
            let (reply, tables) = match tx.is_plain() {
                true => (reply, None),
                false => (reply.noting(tx.take_notes()), tx.take_table_changes()),
            };
            let (full, effects) = (tx.scope.full, changes.take());
            let is_reserved = effects.iter().any(|effect| is_record(&effect.name));
            if is_reserved || full.is_some_and(|full| self.adds_to(full, &effects)) {
                return Executed {
                    reply: Ok(if is_reserved { RESERVED } else { ClientError::OOM }.into()),
                    effects: Vec::new(),
                    tables: None,
                    look_ups,
                };
            }
            return Executed { reply: Ok(reply), effects, tables, look_ups };
        }
        changes.clear();
        let (reply, look_ups) = match reply {
            Err(Stop::Client(error)) => (Ok(Reply::Error(error)), LookUps::default()),
            Err(Stop::Again(why)) => (Ok(Reply::Again(why)), LookUps::default()),
            reply => (reply, look_ups),
        };
        Executed { reply, effects: Vec::new(), tables: None, look_ups }
    }

    /// Whether these effects of the command add data to a full table. Unlike in Redis, a command that might have added
    /// some and has not is let through.
    #[cold]
    fn adds_to(&self, full: &FullTables, effects: &[Effect]) -> bool {
        self.spec.has(flag::DENYOOM)
            && effects.iter().any(|effect| !effect.change.deletes() && full.has(effect.table))
    }
}
