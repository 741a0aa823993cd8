//! XNACK: gives pending entries back to their group, where any consumer can claim them at once.

use super::{ONE_KEY, group_of, id};
use crate::command::options::int;
use crate::command::{KeyCommand, Spec, flag, name_fits};
use crate::types::stream::{DELIVERIES_MAX, Pending};
use haypile_base::error::{ClientError, Stop};
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::util::quoted;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::Tx;

pub const COMMANDS: &[KeyCommand] = &[Spec::of(ONE_KEY, "xnack", -7, flag::WRITE | flag::FAST)
    .since("8.8.0")
    .complexity("O(N) where N is the number of ids")
    .summary("Gives pending entries back to their group without acknowledging them")
    .run(xnack)];

/// What becomes of the number of deliveries.
#[derive(Clone, Copy)]
enum Deliveries {
    OneLess,
    Same,
    Set(u64),
}

struct Options {
    deliveries: Deliveries,
    /// Also for entries that are not pending.
    force: bool,
    ids: Vec<StreamId>,
}

impl Options {
    fn parse(args: &Args<'_>) -> Result<Options, ClientError> {
        let modes = [
            ("silent", Deliveries::OneLess),
            ("fail", Deliveries::Same),
            ("fatal", Deliveries::Set(DELIVERIES_MAX)),
        ];
        let mode = modes.into_iter().find(|(name, _)| args.is(3, name));
        let (_, mut deliveries) =
            mode.ok_or(ClientError::fixed("ERR mode must be SILENT, FAIL, or FATAL"))?;
        let (mut force, mut ids, mut at) = (false, None, 4);
        while at < args.len() {
            let more = at + 1 < args.len();
            if args.is(at, "ids") && more {
                let bad_count = "ERR numids must be a positive integer";
                let list =
                    id::list(args, at, i32::MAX.into(), bad_count, "ERR number of IDs doesn't match numids")?;
                at = list.end;
                ids = Some(list);
            } else if args.is(at, "force") {
                force = true;
                at += 1;
            } else if args.is(at, "retrycount") && more {
                let negative = ClientError::fixed("ERR Invalid RETRYCOUNT value, must be >= 0");
                deliveries = Deliveries::Set(u64::try_from(int(args.get(at + 1))?).map_err(|_| negative)?);
                at += 2;
            } else {
                let given = quoted(args.get(at));
                return Err(ClientError::new(format!("ERR Unrecognized XNACK option '{given}'")));
            }
        }
        let ids = ids.ok_or(ClientError::fixed("ERR syntax error, expected IDS keyword"))?;
        let ids = ids.map(|at| id::id(args.get(at))).collect::<Result<_, _>>()?;
        Ok(Options { deliveries, force, ids })
    }
}

fn xnack(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let (stream, mut group) = group_of(tx, tx.key(args.get(1)), name_fits(args.get(2))?, "")?;
    let options = Options::parse(args)?;
    let mut released = 0;
    for id in options.ids {
        let before = group.pending_at(tx, id)?;
        if before.is_none() && !(options.force && stream.contains(tx, id)?) {
            continue;
        }
        let so_far = before.as_ref().map_or(0, |before| before.deliveries);
        let deliveries = match options.deliveries {
            Deliveries::OneLess => so_far.saturating_sub(1),
            Deliveries::Same => so_far,
            Deliveries::Set(deliveries) => deliveries,
        };
        group.assign(tx, id, before.as_ref(), &Pending { delivered_ms: 0, deliveries, consumer: None })?;
        released += 1;
    }
    group.save(tx);
    Ok(Reply::Int(released))
}
