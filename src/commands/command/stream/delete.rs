//! XDELEX and XACKDEL: delete entries with regard to the groups that refer to them.

use super::{ONE_KEY, id, references};
use crate::command::{KeyCommand, Spec, flag, name_fits};
use crate::types::stream::{Groups, References, Stream};
use haypile_base::error::{ClientError, Stop};
use haypile_base::keyevent::Classes;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_storage::store::row::StreamId;
use haypile_storage::store::tx::Tx;
use std::collections::BTreeSet;
use std::ops::Range;

const DELETES: Spec = Spec {
    since: "8.2.0",
    complexity: "O(N) where N is the number of ids, and with DELREF or ACKED O(N*G) for G groups",
    ..ONE_KEY
};

pub const COMMANDS: &[KeyCommand] = &[
    Spec::of(DELETES, "xdelex", -5, flag::WRITE | flag::FAST)
        .summary("Removes entries of a stream, with regard to its groups")
        .run(xdelex),
    Spec::of(DELETES, "xackdel", -6, flag::WRITE | flag::FAST)
        .summary("Acknowledges entries and removes them from the stream")
        .run(xackdel),
];

/// What is answered for an id.
const NOT_FOUND: Reply = Reply::Int(-1);
const DELETED: Reply = Reply::Int(1);
const STILL_NEEDED: Reply = Reply::Int(2);

struct Options {
    references: References,
    /// Where the ids stand among the arguments.
    ids: Range<usize>,
}

impl Options {
    fn parse(args: &Args<'_>, mut at: usize) -> Result<Options, ClientError> {
        let (mut chosen, mut ids) = (None, None);
        while at < args.len() {
            if let (None, Some(references)) = (chosen, references(args, at)) {
                chosen = Some(references);
                at += 1;
            } else if args.is(at, "ids") && at + 1 < args.len() {
                let bad_count = "ERR Number of IDs must be a positive integer";
                let too_few = "ERR The `numids` parameter must match the number of arguments";
                let list = id::list(args, at, i64::MAX, bad_count, too_few)?;
                at = list.end;
                ids = Some(list);
            } else {
                return Err(ClientError::SYNTAX);
            }
        }
        let ids = ids.ok_or(ClientError::fixed("ERR IDS option is required"))?;
        Ok(Options { references: chosen.unwrap_or_default(), ids })
    }

    fn ids(&self, args: &Args<'_>) -> Result<Vec<StreamId>, ClientError> {
        self.ids.clone().map(|at| id::id(args.get(at))).collect()
    }

    fn none_found(&self) -> Reply {
        Reply::Array(vec![NOT_FOUND; self.ids.len()])
    }
}

fn xdelex(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let stream = Stream::load(tx, tx.key(args.get(1)))?;
    let options = Options::parse(args, 2)?;
    let Some(stream) = stream else { return Ok(options.none_found()) };
    let ids = options.ids(args)?;
    let mut groups =
        Groups(if options.references == References::Keep { Vec::new() } else { stream.groups(tx)? });
    let (mut replies, mut gone) = (Vec::with_capacity(ids.len()), BTreeSet::new());
    for id in ids {
        replies.push(match groups.allow_deletion(tx, id, options.references)? {
            false => STILL_NEEDED,
            true if stream.contains(tx, id)? && gone.insert(id) => DELETED,
            true => NOT_FOUND,
        });
    }
    delete(tx, args, stream, groups, &Vec::from_iter(gone))?;
    Ok(Reply::Array(replies))
}

fn xackdel(tx: &mut Tx<'_>, args: &Args<'_>) -> Result<Reply, Stop> {
    let stream = Stream::load(tx, tx.key(args.get(1)))?;
    let options = Options::parse(args, 3)?;
    let Some(stream) = stream else { return Ok(options.none_found()) };
    let name = name_fits(args.get(2))?;
    let mut groups = Groups(match options.references {
        References::Keep => stream.group(tx, name)?.into_iter().collect(),
        _ => stream.groups(tx)?,
    });
    let Some(own) = groups.0.iter().position(|group| group.name == name) else {
        return Ok(options.none_found());
    };
    let (mut replies, mut gone) = (Vec::with_capacity(options.ids.len()), Vec::new());
    for id in options.ids(args)? {
        replies.push(if !groups.0[own].acknowledge(tx, id)? {
            NOT_FOUND
        } else if groups.allow_deletion(tx, id, options.references)? {
            gone.push(id);
            DELETED
        } else {
            STILL_NEEDED
        });
    }
    delete(tx, args, stream, groups, &gone)?;
    Ok(Reply::Array(replies))
}

fn delete(
    tx: &mut Tx<'_>,
    args: &Args<'_>,
    mut stream: Stream<'_>,
    groups: Groups<'_>,
    ids: &[StreamId],
) -> Result<(), Stop> {
    groups.save(tx);
    if stream.delete(tx, ids)? > 0 {
        tx.notify(Classes::STREAM, "xdel", tx.key(args.get(1)));
    }
    stream.save(tx);
    Ok(())
}
