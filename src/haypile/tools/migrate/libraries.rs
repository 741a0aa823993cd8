//! The function libraries of one or several servers.

use super::source::redis::client::lacks_command;
use dial::client::Reply;
use haypile_commands::types::dump::{decode_libraries, encode_libraries};
use std::collections::BTreeMap;

/// The code of each library, by name.
#[derive(Default, PartialEq, Eq)]
pub struct Libraries(BTreeMap<String, Vec<u8>>);

impl Libraries {
    /// Reads the reply to FUNCTION DUMP. A server that lacks the command has none.
    pub fn read(reply: Result<Reply, String>) -> Result<Libraries, String> {
        let codes = match reply {
            Ok(Reply::Text(dump)) => decode_libraries(&dump, u64::MAX).ok(),
            Ok(_) => None,
            Err(why) if lacks_command(&why) => Some(Vec::new()),
            Err(why) => return Err(why),
        };
        let codes = codes.ok_or("the reply to FUNCTION DUMP cannot be read")?;
        Ok(Libraries(codes.into_iter().map(|code| (name_of(&code), code)).collect()))
    }

    /// Adds those of another server.
    pub fn add(&mut self, other: Libraries) -> Result<(), String> {
        for (name, code) in other.0 {
            if self.0.get(&name).is_some_and(|known| *known != code) {
                return Err(format!(
                    "the servers have different code for the library {name}: load the same at all"
                ));
            }
            self.0.insert(name, code);
        }
        Ok(())
    }

    /// The names of the libraries that `other` lacks, or has with other code.
    pub fn beyond(&self, other: &Libraries) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(name, code)| other.0.get(*name) != Some(code)).map(|(name, _)| name.as_str())
    }

    /// The names of the libraries that `other` has with other code.
    pub fn conflicts(&self, other: &Libraries) -> Vec<String> {
        self.beyond(other).filter(|name| other.0.contains_key(*name)).map(str::to_owned).collect()
    }

    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// The payload for FUNCTION RESTORE.
    pub fn dump(&self) -> Vec<u8> {
        encode_libraries(self.0.values().map(Vec::as_slice))
    }
}

/// The first line is like `#!lua name=shop`.
fn name_of(code: &[u8]) -> String {
    let code = String::from_utf8_lossy(code);
    let line = code.lines().next().unwrap_or_default();
    line.split_once('=').map_or(line, |(_, name)| name).trim().to_owned()
}
