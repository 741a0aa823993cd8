//! MODULE. None can be loaded, but clients look here for the two whose commands are built in.

use super::words::fields;
use super::{Sub, help, row, run_subcommand, spec};
use crate::request::FrontCommand;
use haypile_base::resp::reply::Reply;
use haypile_commands::command::Group::Server;
use haypile_commands::command::flag::{ADMIN, LOADING, NOSCRIPT, STALE};
use haypile_commands::command::{Group, Spec};

pub const COMMANDS: &[FrontCommand] =
    &[row(Server, "module", -2, 0, |ctx, args| run_subcommand(SUBS, ctx, args))
        .with_subcommands(SUBCOMMANDS)
        .docs("4.0.0", "Depends on subcommand.", "Commands about modules")];

const SUBCOMMANDS: &[Spec] = &[
    spec(Server, "list", 2, ADMIN | NOSCRIPT, "4.0.0", "O(1)", "Lists the modules that are built in"),
    spec(Server, "help", 2, LOADING | STALE, "5.0.0", "O(1)", "Prints this help"),
];

pub(super) const SUBS: &[Sub] = &[("list", |_, _| Ok(list().into())), ("help", help)];

/// Redis's names, and the group of each one's commands.
pub(super) const MODULES: [(&str, Group); 2] = [("ReJSON", Group::Json), ("bf", Group::Bloom)];
/// As in Redis 8.0.
pub(super) const VERSION: i64 = 80_000;

pub(super) fn list() -> Reply {
    let module = |(name, _)| {
        fields([
            ("name", Reply::text(name)),
            ("ver", Reply::Int(VERSION)),
            ("path", Reply::text("")),
            ("args", Reply::Array(Vec::new())),
        ])
    };
    Reply::Array(MODULES.map(module).into())
}
