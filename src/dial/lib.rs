//! Connections to a server, perhaps encrypted: for all programs of haypile that are clients. Its nodes take from here whom
//! they trust.
//!
//! Knows Redis's protocol, and no command but those that log in.

pub mod access;
pub mod client;
pub mod decode;
pub mod session;
pub mod stream;
pub mod trust;

use rustls::crypto::CryptoProvider;

/// The cryptography with which rustls speaks HTTPS to object stores. All else is encrypted by OpenSSL.
#[expect(deprecated, reason = "the other one needs minutes to build")]
pub fn cryptography() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
