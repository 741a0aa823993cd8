//! The subcommands, the admin port, the package, the manual, and the rules for the source code.

mod admin;
mod bench;
mod capture;
mod check;
mod docs;
mod error_kinds;
mod host;
mod house;
mod left_out;
mod manual;
mod other_files;
mod package;
mod pages;
mod service;
mod setup;
