//! The PKCLUSTER commands. Replies and errors have the exact texts of Pika 3.4, because its management tools
//! parse them by position. Source: `src/pika_cluster.cc` of Pika 3.4.0.

use super::orders::{Orders, Refused};
use super::roles::Roles;
use crate::primary::attached::AttachedReplica;
use crate::primary::lag::ReplicaLag;
use haypile_base::error::ClientError;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::TableId;
use haypile_base::slot::assignment::{Peer, Role};
use haypile_base::slot::set::{self, NoSlots};
use haypile_base::term::TERM_CHANCE_BITS;
use haypile_engine::scheduler::messages::SlotsRequest;
use haypile_replication::protocol::position::{Position, Positions, SlotName};
use haypile_replication::protocol::status::{Link, PrimaryLinkStatus};
use std::fmt::Write;
use std::sync::Arc;

pub async fn run(orders: &Orders, ask: SlotsRequest) -> Reply {
    let changes_roles = matches!(
        ask,
        SlotsRequest::AddTable { .. }
            | SlotsRequest::DeleteTable { .. }
            | SlotsRequest::Add { .. }
            | SlotsRequest::Delete { .. }
            | SlotsRequest::Follow { .. }
            | SlotsRequest::Take { .. }
            | SlotsRequest::Await { .. }
            | SlotsRequest::Drop { .. }
    );
    if orders.moves.cluster.get().is_some() && changes_roles {
        return Reply::Error(BY_MAP);
    }
    let done = match &ask {
        SlotsRequest::Show { table, slots } => {
            return show(orders, *table, slots.as_deref()).await.map_or_else(Reply::Error, Reply::bulk);
        }
        SlotsRequest::CancelMigration if orders.moves.progress.cancel() => Ok(()),
        SlotsRequest::CancelMigration => return Reply::Error(NO_MOVE),
        SlotsRequest::Migration => {
            let unsettled = orders.roles.as_deref().map(Roles::unsettled_shown).unwrap_or_default();
            return Reply::bulk(orders.moves.progress.shown() + &unsettled);
        }
        SlotsRequest::Digest { table, slots } => match orders.readable(*table, slots) {
            Ok(slots) => return digest_reply(orders.moves.digests.begin(slots).await.done().await),
            Err(refused) => Err(refused),
        },
        SlotsRequest::Snapshot { table, slots } => match orders.readable(*table, slots) {
            Ok(slots) => return Reply::Int(orders.moves.digests.begin_and_keep(slots).await as i64),
            Err(refused) => Err(refused),
        },
        SlotsRequest::DigestOf { number, client } => match orders.moves.digests.take(*number) {
            Some(digesting) => return digest_reply(digesting.done_for(*client, &orders.cores).await),
            None => return Reply::Error(NO_SNAPSHOT),
        },
        SlotsRequest::AddTable { table, slots } => orders.add_table(*table, *slots).await,
        SlotsRequest::DeleteTable { table } => orders.delete_table(*table).await,
        SlotsRequest::Migrate { table, slots, peer } => orders.to_node(*table, slots, peer.clone()).await,
        SlotsRequest::Rehome { slots, shard } => orders.to_shard(slots, *shard).await,
        SlotsRequest::Take { table, slots, peer } => {
            orders.add(*table, slots, Role::Follows(Arc::new(peer.clone()))).await
        }
        SlotsRequest::Await { table, slots } => match orders.wait_for(*table, slots).await {
            Ok(()) => return Reply::Int(1),
            Err(Refused::Busy) => return Reply::Int(0),
            Err(refused) => Err(refused),
        },
        SlotsRequest::Drop { table, slots, peer } => orders.leave(*table, slots, peer).await,
        SlotsRequest::Add { table, slots } => orders.add(*table, slots, Role::Primary).await,
        SlotsRequest::Delete { table, slots } => orders.delete(*table, slots).await,
        SlotsRequest::Follow { table, slots, peer, force } => {
            orders.replicate(*table, slots, peer.clone(), *force).await
        }
    };
    done.map_or_else(|refused| Reply::Error(error(orders, &ask, refused)), |()| Reply::Ok)
}

const BY_MAP: ClientError = ClientError::fixed(
    "ERR the cluster says which node has which slots: use `haypile cluster move` or PKCLUSTER MIGRATESLOT",
);
const NO_MOVE: ClientError = ClientError::fixed("ERR no slots are being moved from here");
const NO_SNAPSHOT: ClientError = ClientError::fixed("ERR no such snapshot");

fn internal(why: String) -> ClientError {
    ClientError::new(format!("ERR Internal error: {why}"))
}

fn digest_reply(digest: Result<String, String>) -> Reply {
    digest.map_or_else(|why| Reply::Error(internal(why)), Reply::bulk)
}

/// The error for an order that is not carried out.
fn error(orders: &Orders, ask: &SlotsRequest, refused: Refused) -> ClientError {
    let node = &orders.cores.node;
    let text = match (refused, ask) {
        (Refused::Busy, _) => "Slot in syncing or a change operation is under way, retry later".into(),
        // The text is Pika's.
        (Refused::Itself, _) => "You fucked up".into(),
        (Refused::NoTable, SlotsRequest::Delete { .. }) => "Internal error: default table not found!".into(),
        (Refused::NoTable, SlotsRequest::Follow { slots, .. }) if slots.eq_ignore_ascii_case(b"all") => {
            "invalid Table for ''".into()
        }
        (Refused::NoTable, _) => "Internal error: table not found!".into(),
        (Refused::TableExists, _) => "Internal error: table already exist!".into(),
        (Refused::TableSize, _) => {
            let may_be = node.hash.slots_of_a_table();
            let (least, most) = (may_be.start(), may_be.end());
            format!("Internal error: a table of this node has {least} to {most} slots")
        }
        (Refused::TableNumber, _) => {
            format!("Internal error: table ids are below {} (databases)", node.tables)
        }
        (Refused::Unreadable(NoSlots::Syntax), _) => "Corruption: syntax error".into(),
        (Refused::Unreadable(NoSlots::OutOfRange), _) => "Corruption: partition index out of range".into(),
        (Refused::NoSlots, _) => "Slots set empty".into(),
        (Refused::Here(slot), _) => format!("Corruption: partition {} already exist", slot.0),
        (Refused::Missing(slot), SlotsRequest::Delete { .. }) => {
            format!("Corruption: partition {} not found", slot.0)
        }
        (Refused::Missing(slot), _) => format!("Slot {} not found!", slot.0),
        (Refused::NoPrimary(slot), _) => format!("Slot {} has no primary here", slot.0),
        (Refused::IsReplica((table, slot)), _) => {
            format!("Corruption: sync slave partition (db{}:{}) follows a master", table.0, slot.0)
        }
        (Refused::HasReplicas((table, slot)), _) => {
            format!("Corruption: sync master partition (db{}:{}) has slaves", table.0, slot.0)
        }
        (Refused::HasOtherPrimary(slot, peer), _) => {
            format!("Slot {} is not replicated from {peer}", slot.0)
        }
        (Refused::Leaving(slot, peer), _) => format!(
            "Slot {} was being moved to {peer}, which may have become its primary: this node asks it until it \
             answers. If it never will, say `force` behind the slots",
            slot.0
        ),
        (Refused::Unsettled(peer), _) => {
            format!("{peer} has not confirmed yet that it has taken over slots from here: see INFO MIGRATION")
        }
        (Refused::NodeIsReplica, _) => {
            "this node is a replica: its slots cannot move between its shards".into()
        }
        (Refused::PrimaryElsewhere(table, slot), _) => format!(
            "Slot {} of table {} has its primary elsewhere: it cannot move between shards here",
            slot.0, table.0
        ),
        (Refused::NoShard, _) => {
            let count = node.map().placement().shard_count();
            format!("this node has {count} shards, counted from 0")
        }
        (Refused::SlowDisk, _) => "the disk takes too long to store the slots, retry later".into(),
        (Refused::NotMoved(why), _) => format!("slots not moved: {why}"),
        (Refused::Failed(why), _) => return internal(why),
    };
    ClientError::new(format!("ERR {text}"))
}

/// `info slot`: one block of lines for each slot on this node.
async fn show(orders: &Orders, table: TableId, slots: Option<&[u8]>) -> Result<String, ClientError> {
    let invalid = ClientError::fixed("ERR Invalid Argument");
    let roles = orders.roles.as_deref().expect("asked in sharding mode only");
    let assigned = roles.assigned();
    let count = assigned.slots(table).ok_or(invalid.clone())?;
    let slots = match slots {
        None => set::all(count),
        Some(slots) => set::parse(slots, count).map_err(|_| invalid)?,
    };
    let positions: Positions = orders.cores.positions().await.into_iter().collect();
    let shards = orders.cores.shards_of(&slots);
    let is_asked_for = |replica: &AttachedReplica| slots.iter().any(|slot| replica.has(table, *slot));
    let replicas = orders.replicas.nodes().into_iter().filter(is_asked_for);
    let all_replicas: Vec<ReplicaLag> =
        replicas.map(|replica| ReplicaLag::of(&orders.cores, replica, &shards)).collect();
    let links = roles.links();
    let mut text = String::new();
    for slot in slots {
        let role = assigned.role(table, slot);
        if !role.is_here() {
            continue;
        }
        let mut lines = log_lines(orders, (table, slot), positions.get((table, slot)));
        let replicas: Vec<&ReplicaLag> =
            all_replicas.iter().filter(|behind| behind.replica.has(table, slot)).collect();
        if role.is_primary() || !replicas.is_empty() {
            lines.extend(primary_lines((table, slot), &replicas));
        }
        if let Role::Follows(peer) | Role::Leaving(peer) = role {
            if !replicas.is_empty() {
                lines.push("  -----------".into());
            }
            let link = links.iter().find(|(of, _)| of == peer).map(|(_, facts)| facts);
            lines.extend(replica_lines((table, slot), role, peer, link));
        }
        for line in lines {
            write!(text, "{line}\r\n").expect("writing to a String cannot fail");
        }
        text.push_str("\r\n");
    }
    Ok(text)
}

fn log_lines(orders: &Orders, (table, slot): SlotName, at: Position) -> Vec<String> {
    // Only the counter part of the term, which orders histories. Its random part would not fit the field.
    let (filenum, index) = (at.term >> TERM_CHANCE_BITS, at.index);
    let mut lines =
        vec![format!("(db{}:{}) binlog_offset={filenum} {index},safety_purge=none", table.0, slot.0)];
    if orders.cores.consensus_level() > 0 {
        lines.push(format!(
            "  consensus_last_log=filenum: {filenum} offset: {index} term: {filenum} index: {index}"
        ));
    }
    lines
}

/// What a slot's primary shows about its replicas.
fn primary_lines(slot: SlotName, replicas: &[&ReplicaLag]) -> Vec<String> {
    let mut lines = vec!["  Role: Master".into(), format!("  connected_slaves: {}", replicas.len())];
    for (number, ReplicaLag { replica, bytes }) in replicas.iter().enumerate() {
        let status = if replica.facts.online { "SlaveBinlogSync" } else { "SlaveDbSync" };
        let lag = bytes.get(&slot).copied().unwrap_or(0);
        let lag = if replica.facts.online { lag } else { lag.max(1) };
        lines.push(format!("  slave[{number}]: {}:{}", replica.facts.ip, replica.facts.port));
        lines.push(format!("  replication_status: {status}"));
        lines.push(format!("  lag: {lag}"));
    }
    lines
}

/// What a replica shows about its link to the slot's primary.
fn replica_lines(
    (table, slot): SlotName,
    role: &Role,
    peer: &Peer,
    link: Option<&PrimaryLinkStatus>,
) -> [String; 3] {
    let missing = link.is_some_and(|facts| set::holds(&facts.missing, table, slot));
    let status = match link.map(|facts| facts.link) {
        _ if missing => "kError",
        Some(Link::Blocked) => "kError",
        _ if matches!(role, Role::Leaving(_)) => "kNoConnect",
        Some(Link::Connected) => "kConnected",
        Some(Link::Sync) => "kWaitDBSync",
        Some(Link::Handshake) => "kWaitReply",
        _ => "kTryConnect",
    };
    ["  Role: Slave".into(), format!("  master: {peer}"), format!("  slave status: {status}")]
}
