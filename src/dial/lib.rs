//! Client connections to a server, optionally encrypted, for all of haypile's tools. Nodes use its TLS rules and its
//! decoder too.
//!
//! It knows Redis's protocol, but no command other than those that log in. From the bottom up: `decode` decodes
//! replies, `trust` loads certificates, `session` is TLS without a socket, `stream` is a blocking connection, `client`
//! sends commands over one, `access` has the command-line options that name a server, and `connection` connects to
//! one again and again. `refusal` tells the kinds of error replies apart.

pub mod access;
pub mod client;
pub mod connection;
pub mod decode;
pub mod refusal;
pub mod session;
pub mod stream;
pub mod trust;

use rustls::crypto::CryptoProvider;

/// The cryptography with which rustls speaks HTTPS to object stores. All else is encrypted by OpenSSL.
#[expect(deprecated, reason = "the other one needs minutes to build")]
pub fn cryptography() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
