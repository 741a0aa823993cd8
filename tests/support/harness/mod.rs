//! What every test of the running program needs: a server process to start and kill, and a client.
//!
//! Knows the command line, the ports and RESP; nothing of the server's internals.

mod client;
mod ports;
mod pretended;
mod render;
mod server;

pub use client::{Client, Value};
pub use ports::{Ports, free_address, reserve};
pub use pretended::pretended;
pub use render::{render, split_line};
pub use server::{
    Options, Program, SelfChecks, Server, assert_no_panic, haypile_binary, installed, place, prepared,
    raise_open_files, signal, wait_or_kill,
};

/// Numbers at the ends of the ranges that the server computes with.
pub const EXTREMES: [&str; 8] = [
    "0",
    "-1",
    "4294967296",
    "9007199254740993",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "1e308",
];

/// An argument list from anything that converts to bytes: `args!["SET", key, b"\xff"]`.
#[macro_export]
macro_rules! args {
    ($($arg:expr),* $(,)?) => {{
        let list: Vec<Vec<u8>> = vec![$(AsRef::<[u8]>::as_ref(&$arg).to_vec()),*];
        list
    }};
}
