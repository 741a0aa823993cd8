//! In a cluster, a command that names a script which this node lacks waits while the replication thread asks the
//! other nodes for it: the client may have sent EVAL to one of them. An unknown function waits too, in case this
//! node has just started and is still catching up.

use crate::conn::client::connection::Connection;
use crate::conn::scope::{after, ask_shared};
use crate::conn::state::reruns::Scripts;
use crate::conn::tasks::Tasks;
use haypile_base::limits::SHARED_SCRIPTS_MAX;
use haypile_base::resp::args::Args;
use haypile_commands::change::SharedRequest;
use haypile_commands::program::registry;
use haypile_commands::script::Sha;

/// What a command, or the commands of an EXEC, name and this node lacks.
#[derive(Default)]
struct Missing {
    scripts: Vec<Sha>,
    has_function: bool,
}

impl Missing {
    fn add(&mut self, command: &str, args: &Args<'_>) {
        let names = match command {
            "evalsha" | "evalsha_ro" => 1..2,
            "script" if args.is(1, "exists") => 2..args.len(),
            "fcall" | "fcall_ro" => {
                self.has_function |= registry::libraries().function(args.get(1)).is_none();
                return;
            }
            _ => return,
        };
        let names = names.take(SHARED_SCRIPTS_MAX as usize - self.scripts.len());
        let hashes = names.filter_map(|at| Sha::parse(args.get(at)));
        self.scripts.extend(hashes.filter(|sha| registry::script(sha).is_none()));
    }
}

/// Whether a command must wait for a search. The connection is retried when the search has ended, and the
/// command then runs whatever was found.
pub(crate) fn must_wait(
    scripts: &mut Scripts,
    tasks: &mut Tasks,
    connection: &Connection,
    command: &str,
    args: &Args<'_>,
) -> bool {
    let conn = connection.id;
    match scripts.searches.get(&conn).copied() {
        Some(false) => return true,
        Some(true) => return scripts.searches.remove(&conn).is_none(),
        None => {}
    }
    let mut missing = Missing::default();
    match &connection.session.transaction.queue {
        Some(queue) if command == "exec" => {
            queue.iter().for_each(|(run, args)| missing.add(run.spec().name, &args))
        }
        _ => missing.add(command, args),
    }
    if missing.scripts.is_empty() && !missing.has_function {
        return false;
    }
    scripts.searches.insert(conn, false);
    after(tasks, ask_shared(SharedRequest::FindScripts(missing.scripts)), move |core, _| {
        core.scripts.searches.entry(conn).and_modify(|has_ended| *has_ended = true);
        core.connections.retry(conn);
    });
    true
}
