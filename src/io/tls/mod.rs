//! Encrypted connections: the rules that all of them share, the state of one, and connections to other servers that may be
//! encrypted. Bytes go in and come out; knows no command.

pub mod failure_log;
pub mod rules;
pub mod socket;
pub mod stream;

pub use dial::cryptography;
