//! `HAYPILE-DAMAGE FETCH table slot ROWS|ELEMENTS from [to]`: both sides of the request for a range of a slot.
//!
//! The reply is an array: the slot's index and term, the two ends of the part that follows (nil: the end of the slot), and
//! then the key and the value of each entry.

use super::shard::on_store;
use crate::common::cores::Cores;
use crate::common::snapshot::snapshot;
use bytes::Bytes;
use dial::refusal::Refusal;
use haypile_base::invariant;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Peer;
use haypile_base::slot::{Slot, TableId};
use haypile_engine::scheduler::messages::SlotPosition;
use haypile_io::peer::PeerNode;
use haypile_io::peer::client::{Client, Value};
use haypile_io::tls::socket::Socket;
use haypile_storage::store::{Entry, EntryRange, RangeCopy};
use std::str::FromStr;
use std::time::Duration;
use tokio::time::timeout;

const REPLY_BYTES: usize = 4 << 20;
/// A node that takes longer is left for the next.
const CONNECT_WAIT: Duration = Duration::from_secs(2);
const REPLY_WAIT: Duration = Duration::from_secs(5);
const KINDS: [&str; 2] = ["ROWS", "ELEMENTS"];

fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn parse_request(args: &[Bytes]) -> Option<(TableId, Slot, EntryRange)> {
    let ([table, slot, kind, from], to @ ([] | [_])) = args.split_first_chunk()? else { return None };
    let element = KINDS.iter().position(|of| of.as_bytes().eq_ignore_ascii_case(kind))? == 1;
    let range = EntryRange { element, from: from.to_vec(), to: to.first().map(|to| to.to_vec()) };
    Some((TableId(number(table)?), Slot(number(slot)?), range))
}

pub async fn answer(cores: &Cores, args: &[Bytes]) -> Result<Reply, String> {
    const NO_COPY: &str = "this node has no copy of the slot";
    let ((table, slot, range), map) = (parse_request(args).ok_or("syntax error")?, cores.node.map());
    if u32::from(slot.0) >= map.slots() {
        return Err(NO_COPY.into());
    }
    let snapshot = snapshot(cores, map.shard_of(slot)).await?;
    let is_meant = |at: &SlotPosition| (at.table, at.slot) == (table, slot);
    let at = snapshot.positions.iter().copied().find(is_meant).filter(|at| at.index > 0).ok_or(NO_COPY)?;
    let RangeCopy { range, entries } = match snapshot.slots.iter().find(|(at, _)| is_meant(at)).copied() {
        Some((_, of)) => {
            on_store(move || {
                let _reading = snapshot.reading;
                snapshot.reader.with_snapshot(|view| RangeCopy::read(view, of, &range, REPLY_BYTES))
            })
            .await?
        }
        None if cores.node.map().role(table, slot).is_here() => RangeCopy { range, entries: Vec::new() },
        None => return Err(NO_COPY.into()),
    };
    invariant!(entries.is_sorted_by(|one, next| one.key < next.key), "a copy has each key once, in order");
    let is_inside = |key: &[u8]| *key >= *range.from && range.to.as_deref().is_none_or(|to| key < to);
    invariant!(entries.iter().all(|entry| is_inside(&entry.key)), "a copy has only keys of its range");
    let [index, term] = [at.index, at.term].map(|number| Reply::bulk(number.to_string()));
    let head = [index, term, Reply::bulk(range.from), range.to.map_or(Reply::Nil, Reply::bulk)];
    let entries = entries.into_iter().flat_map(|entry| [entry.key, entry.value]).map(Reply::bulk);
    Ok(Reply::Array(head.into_iter().chain(entries).collect()))
}

/// A connection to a node with copies.
pub struct Source(Client<Socket>);

impl Source {
    pub async fn connect(cores: &Cores, peer: &Peer) -> Result<Source, String> {
        let connected =
            timeout(CONNECT_WAIT, PeerNode::connect(&cores.config(), &peer.host, peer.port)).await;
        let there = connected.map_err(|_| "it does not answer")?.map_err(|error| error.to_string())?;
        Ok(Source(Client::new(there.into_parts().0, REPLY_BYTES)))
    }

    /// The inner error is the other node's refusal. After the outer one, the connection is of no use.
    pub async fn fetch(
        &mut self,
        (table, slot): (TableId, Slot),
        range: &EntryRange,
    ) -> Result<Result<(SlotPosition, RangeCopy), String>, String> {
        let (numbers, element) = ([table.0.to_string(), slot.0.to_string()], range.element);
        let head = ["HAYPILE-DAMAGE", "FETCH", &numbers[0], &numbers[1], KINDS[usize::from(element)]];
        let bounds = [&range.from[..]].into_iter().chain(range.to.as_deref());
        let words: Vec<&[u8]> = head.into_iter().map(str::as_bytes).chain(bounds).collect();
        let reply = timeout(REPLY_WAIT, self.0.ask(&words)).await.map_err(|_| "it does not answer")?;
        let items = match reply.map_err(|error| error.to_string())? {
            Value::Error(why) if Refusal::of(&why) == Refusal::Login => {
                return Err("it wants a password: set masterauth on this node".into());
            }
            Value::Error(why) => return Ok(Err(why)),
            Value::Array(items) => items,
            _ => Vec::new(),
        };
        let mut texts =
            items.into_iter().map(|item| if let Value::Text(text) = item { Some(text) } else { None });
        let mut parse = || {
            let at =
                SlotPosition { table, slot, index: number(&texts.next()??)?, term: number(&texts.next()??)? };
            let (range, mut entries) =
                (EntryRange { element, from: texts.next()??, to: texts.next()? }, Vec::new());
            while let Some(key) = texts.next() {
                entries.push(Entry { element, key: key?.into(), value: texts.next()??.into() });
            }
            Some((at, RangeCopy { range, entries }))
        };
        parse().map(Ok).ok_or_else(|| "its reply cannot be understood".into())
    }
}
