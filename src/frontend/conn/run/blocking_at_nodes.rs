//! A blocked command whose keys are on several nodes has a session on each node. The sessions only wake the command, as
//! shards do on one node (`conn/run/blocking.rs`). It then runs as a distributed transaction, so no item is lost or given
//! twice.

use crate::conn::client::pending::ReplyTicket;
use crate::conn::distributed::scope;
use crate::conn::scope::{now_ms, sleep, until, with_core};
use crate::conn::tasks::{Mailbox, unless};
use crate::conn::transactions::links::Remote;
use crate::conn::transactions::messages::{Key, Request};
use haypile_base::limits::distributed::SILENCE_MS;
use haypile_base::slot::ShardId;
use haypile_engine::scheduler::messages::waiting::Waiting;
use haypile_engine::shard::waiters::Awaited;
use std::future::poll_fn;
use std::task::Poll;

/// The pause before a command registers again with nodes of which one has failed.
const RETRY_MS: u64 = 100;

/// Registers a command with the primaries of its keys, and confirms that once with `Waiting::Known`. In wake-ups, a
/// node's index stands for a shard. When the command finds nothing after a node's wake-up, the caller sends that index
/// to `found_nothing`. Closing that mailbox ends the registration.
pub(super) async fn wait(
    ticket: ReplyTicket,
    keys: Vec<Key>,
    Awaited { kind, group, .. }: Awaited,
    found_nothing: Mailbox<ShardId>,
) {
    let (id, conn, mut remotes) = (scope::new_id(), ticket.conn(), Vec::new());
    for (peer, keys) in scope::by_node(&scope::map(), keys) {
        let remote = scope::open(&peer, id);
        remote.send(Request::Block { keys, kind, group: group.clone() });
        remotes.push(remote);
    }
    let all_registered = async {
        for remote in &remotes {
            remote.receive().await.ok()?;
            remote.send(Request::Sleep);
        }
        Some(())
    };
    let is_registered = unless(found_nothing.ready(), until(now_ms() + SILENCE_MS, all_registered)).await;
    with_core(|core| {
        if core.waits.is_of(ticket) {
            core.handle_waiting(Waiting::Known { conn });
        }
    });
    if is_registered.flatten().flatten().is_some() {
        pass_wakes(conn, &remotes, &found_nothing).await;
    }
    drop(remotes);
    sleep(RETRY_MS).await;
    if !found_nothing.is_closed() {
        with_core(|core| core.register_again_soon(conn));
    }
}

/// Returns when the registration has ended, or a node has failed.
async fn pass_wakes(conn: u64, remotes: &[Remote], found_nothing: &Mailbox<ShardId>) {
    poll_fn(|context| {
        loop {
            match found_nothing.poll_receive(context) {
                _ if found_nothing.is_closed() => return Poll::Ready(()),
                Poll::Ready(Some(node)) => remotes[usize::from(node.0)].send(Request::Sleep),
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        for (node, remote) in (0..).map(ShardId).zip(remotes) {
            while let Poll::Ready(response) = remote.responses.poll_receive(context) {
                if !matches!(response, Some(Ok(_))) || found_nothing.is_closed() {
                    return Poll::Ready(());
                }
                with_core(|core| core.wake_from_node(conn, node));
            }
        }
        Poll::Pending
    })
    .await;
}
