//! TLS: the certificates and settings that all connections share (`rules`), the state of one connection (`stream`), and
//! asynchronous connections to other servers (`socket`).

pub mod failure_log;
pub mod rules;
pub mod socket;
pub mod stream;

pub use dial::cryptography;
