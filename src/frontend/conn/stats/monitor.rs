//! MONITOR: every core sends a line for each command it receives to the connections that monitor.
//!
//! Without such a connection this costs one check of a flag. No core waits for a slow watcher: lines
//! are dropped, and the watcher is told how many.

use crate::admin::server::wall_clock;
use crate::conn::client::connection::Connections;
use crate::conn::client::pending::ReplyOptions;
use crate::conn::post::Post;
use crate::request::redact::monitor_line;
use crate::request::session::Session;
use bytes::Bytes;
use haypile_base::resp::args::Args;
use haypile_base::resp::encode::Protocol;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::flag;
use haypile_engine::scheduler::messages::{ClientId, Message, Monitoring};

/// The connections, on any core, to which this core's commands are shown.
#[derive(Default)]
pub struct Monitor {
    watchers: Vec<Watcher>,
    is_recording: bool,
    /// There are watchers, or hot keys are recorded.
    is_watched: bool,
}

struct Watcher {
    connection: ClientId,
    missed: u64,
}

impl Monitor {
    pub fn is_watched(&self) -> bool {
        self.is_watched
    }

    pub(crate) fn set_recording(&mut self, is_recording: bool) {
        self.is_recording = is_recording;
        self.is_watched = is_recording || !self.watchers.is_empty();
    }

    pub fn add(&mut self, connection: ClientId) {
        if self.watchers.iter().all(|watcher| watcher.connection != connection) {
            self.watchers.push(Watcher { connection, missed: 0 });
            self.is_watched = true;
        }
    }

    fn remove(&mut self, connection: ClientId) {
        self.watchers.retain(|watcher| watcher.connection != connection);
        self.set_recording(self.is_recording);
    }

    /// Tells every core that a connection no longer watches.
    pub fn stop(&mut self, watcher: ClientId, post: &mut Post) {
        self.remove(watcher);
        // This core is told as well: its own `CoreRequest::Watch` may still be in the queue.
        post.send_all(|| Message::Monitoring(Monitoring::Unwatch(watcher)));
    }

    /// Sends a command to the watchers. As in Redis, administrative commands are not shown.
    pub fn show(&mut self, session: &Session, name: &str, flags: u32, args: &Args<'_>, post: &mut Post) {
        // Scripts are shown despite `SKIP_MONITOR`. Redis gives them that flag only because they show themselves,
        // before their commands.
        let is_skipped = flags & (flag::SKIP_MONITOR | flag::RUNS_SCRIPT) == flag::SKIP_MONITOR;
        if is_skipped || flags & flag::ADMIN != 0 || self.watchers.is_empty() {
            return;
        }
        let micros = wall_clock().as_micros();
        let line = monitor_line(micros, session.table.0, &session.addr, name, args);
        let line = Bytes::from(line);
        for watcher in &mut self.watchers {
            let ClientId { core: to, conn } = watcher.connection;
            if post.is_congested(to) {
                watcher.missed += 1;
                continue;
            }
            let missed = std::mem::take(&mut watcher.missed);
            if missed > 0 {
                let line = Bytes::from(format!("+... {missed} commands are not shown\r\n"));
                post.send(to, Message::Monitoring(Monitoring::Line { conn, line }));
            }
            post.send(to, Message::Monitoring(Monitoring::Line { conn, line: line.clone() }));
        }
    }

    pub fn handle(&mut self, message: Monitoring, connections: &mut Connections) {
        match message {
            Monitoring::Line { conn, line } => add_line(connections, conn, line),
            Monitoring::Unwatch(connection) => self.remove(connection),
        }
    }
}

/// Adds a line to the replies of a watching connection of this core.
fn add_line(connections: &mut Connections, conn: u64, line: Bytes) {
    // The connection may have closed or sent RESET since the line was sent.
    let index = connections.by_id(conn).filter(|index| connections[*index].session.monitoring);
    let Some(index) = index else { return };
    let options = ReplyOptions { protocol: Protocol::Resp2, silent: false };
    connections[index].pending.reply(options, Reply::Ready(line), None);
    connections.queue_output(index);
}
