//! SLOTSMGRT-EXEC-WRAPPER on the core of the connection: while a slot moves to another node, Codis's proxy asks the old
//! one to run each command, if its key is still there.

use crate::admission;
use crate::conn::client::connection::{ConnIndex, Flow};
use crate::conn::core::Core;
use crate::conn::state::rights;
use crate::request::{self, Run};
use haypile_base::error::ClientError;
use haypile_base::resp::args::Args;
use haypile_base::resp::reply::Reply;
use haypile_base::slot::assignment::Role;
use haypile_commands::program;
use haypile_commands::program::block::{Block, NOT_HERE};
use haypile_engine::scheduler::messages::ClientId;

fn refused(code: i64, error: ClientError) -> Reply {
    Reply::Array(vec![Reply::Int(code), Reply::Error(error)])
}

pub fn run(core: &mut Core, index: ConnIndex, client: ClientId, args: &Args<'_>) -> Flow {
    match block_of(core, index, args) {
        Ok(block) => {
            let command = block.command();
            core.run_program(index, client, command, block.into_args())
        }
        Err(reply) => {
            core.connections[index].reply(reply);
            Flow::Next
        }
    }
}

/// The block that runs the command, or the answer if it cannot run here.
fn block_of(core: &mut Core, index: ConnIndex, args: &Args<'_>) -> Result<Block, Reply> {
    let inner = args.part(2, args.len() - 2);
    let name = String::from_utf8_lossy(inner.get(0)).into_owned();
    let unknown = || refused(-1, ClientError::new(format!("ERR invalid command specified ({name})")));
    let run = core.commands.find_call(&inner).ok_or_else(unknown)?;
    if admission::right_arity(&core.commands, run, &inner).is_err() {
        let why = format!("ERR wrong number of arguments for command ({name})");
        return Err(refused(-1, ClientError::new(why)));
    }
    let session = &core.connections[index].session;
    if let Err(why) = session.user.check_in(session.table, &inner) {
        let error = why.error(&inner);
        rights::note_refused(session, &inner, &error, &core.owner.context.clock);
        return Err(refused(-1, error));
    }
    run.spec().names_fit(&inner).map_err(|error| refused(2, error))?;
    let table = core.connections[index].session.table;
    if let Some(assigned) = core.node.map.assigned() {
        let slot = core.owner.context.hash_of(table).slot_of(args.get(1));
        match assigned.role(table, slot) {
            Role::Moved(_) | Role::Absent => return Err(refused(0, NOT_HERE)),
            Role::Leaving(_) => return Err(refused(1, program::block::MOVES)),
            Role::Primary | Role::Follows(_) => {}
        }
    }
    let (whole, unsure) = (core.node.map.assigned().is_some(), core.owner.context.published.doubts_copies());
    let mut block = Block::unless_moved(table, args.get(1), whole, unsure);
    match run {
        Run::Keys(command) => block.push(command, table, &inner),
        Run::Front(command) if program::runs_script(&command.spec) => {
            match core.run_queued(index, command, &inner) {
                Ok(request::Answer::Script(called)) => {
                    let (command, own) = core.program_of(index, &called, &inner, false);
                    block.push(command, table, &own.args());
                }
                Ok(_) => unreachable!("it answers with a script"),
                Err(error) => return Err(refused(2, error)),
            }
        }
        Run::Front(command) => {
            block.push(program::within(command.spec.name).ok_or_else(unknown)?, table, &inner);
        }
    }
    Ok(block)
}
