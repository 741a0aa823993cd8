//! CLIENT LIST and CLIENT KILL on one core, and the memory that its connections use.

use super::connection::{ConnIndex, Connection, Connections};
use super::counts::is_between_nodes;
use crate::request::client_line as client;
use haypile_base::metrics::CoreStats;
use haypile_base::slot::CoreId;
use haypile_engine::scheduler::messages::{ClientFilter, ClientId};
use std::cmp::Reverse;

/// CLIENT LIST: a line for each connection of this core that the filter selects.
pub fn lines(
    connections: &Connections,
    filter: &ClientFilter,
    monotonic_ms: u64,
    is_blocked: impl Fn(u64) -> bool,
) -> String {
    let selected = selected(connections, filter, monotonic_ms, &is_blocked).into_iter();
    selected.map(|index| line(&connections[index], monotonic_ms, is_blocked(connections[index].id))).collect()
}

/// The connections of this core that the filter selects.
pub fn selected(
    connections: &Connections,
    filter: &ClientFilter,
    monotonic_ms: u64,
    is_blocked: impl Fn(u64) -> bool,
) -> Vec<ConnIndex> {
    connections
        .select(|of| client::is_selected(filter, &of.session, &extras(of, is_blocked(of.id)), monotonic_ms))
}

/// The lines of the `count` clients of this core that were active last.
pub fn active_lines(
    connections: &Connections,
    count: usize,
    monotonic_ms: u64,
    is_blocked: impl Fn(u64) -> bool,
) -> String {
    let connections = connections.iter().map(|(_, connection)| connection);
    let mut clients: Vec<_> = connections.filter(|of| !is_between_nodes(&of.session)).collect();
    clients.sort_unstable_by_key(|of| Reverse(of.session.last_command_ms));
    clients.into_iter().take(count).map(|of| line(of, monotonic_ms, is_blocked(of.id))).collect()
}

fn line(connection: &Connection, monotonic_ms: u64, waits: bool) -> String {
    client::client_line(&connection.session, &extras(connection, waits), monotonic_ms)
}

fn extras(connection: &Connection, waits: bool) -> client::Extras {
    client::Extras {
        query_bytes: connection.input.len(),
        query_free_bytes: connection.input.capacity() - connection.input.len(),
        output_bytes: connection.pending.out.len(),
        output_pieces: connection.pending.out.pieces(),
        paused: connection.paused,
        waits,
        closing: connection.closing,
    }
}

/// CLIENT KILL, sent by client `by`: closes the selected connections; returns how many.
pub fn kill(connections: &mut Connections, mut selected: Vec<ConnIndex>, by: u64) -> u64 {
    // The node's own connections stay, because it must learn the outcome of its transactions.
    selected.retain(|index| !connections[*index].closing && !connections[*index].session.is_own);
    for &index in &selected {
        // A client that kills its own connection still gets the reply.
        if connections[index].session.id == by {
            connections[index].closing = true;
        } else {
            connections.close_now(index);
        }
    }
    selected.len() as u64
}

/// Finds the connection with this client id, which from now on receives another client's invalidations
/// (REDIRECT).
pub fn find_redirect_target(connections: &mut Connections, id: u64, core: CoreId) -> Option<ClientId> {
    let is_it = |of: &Connection| of.session.id == id && of.session.link.is_none() && !of.closing;
    let (index, _) = connections.iter().find(|(_, connection)| is_it(connection))?;
    let connection = &mut connections[index];
    connection.session.is_told = true;
    Some(ClientId { core, conn: connection.id })
}

/// Adds the buffers of all connections to a core's figures.
pub fn add_buffers(connections: &Connections, stats: &mut CoreStats) {
    for (_, connection) in connections.iter() {
        // Reserved capacity takes no memory before it is written.
        let input = connection.input.capacity().min(connection.input.len() + (1 << 20)) as u64;
        let output = connection.pending.out.len() as u64;
        stats.query_buffer_bytes += input;
        stats.output_buffer_bytes += output;
        stats.query_buffer_max_bytes = stats.query_buffer_max_bytes.max(input);
        stats.output_buffer_max_bytes = stats.output_buffer_max_bytes.max(output);
    }
}
