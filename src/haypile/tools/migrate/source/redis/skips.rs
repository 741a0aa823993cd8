//! What happens to the keys and commands of a running Redis that haypile does not support. With `--skip-unsupported`,
//! they are left out and listed once. Otherwise they are errors.

use super::client::KeyValue;
use super::split::{Effect, Splitter};
use crate::tools::migrate::source::SKIP_OPTION;
use crate::tools::migrate::target::by_key::DbKey;
use haypile_commands::types::dump::foreign;
use haypile_replication::from_redis::unsupported::{Listed, Unsupported};

pub struct Skips {
    /// None if nothing may be left out.
    listed: Option<Listed>,
    /// What each line of the list begins with.
    prefix: String,
}

impl Skips {
    pub fn new(is_on: bool, prefix: String) -> Skips {
        Skips { listed: is_on.then(Listed::default), prefix }
    }

    pub fn is_on(&self) -> bool {
        self.listed.is_some()
    }

    pub fn skip(&mut self, what: &Unsupported) -> Result<(), String> {
        if self.listed.as_mut().ok_or_else(|| what.refusal(SKIP_OPTION))?.is_new(what) {
            println!("{}left out: {what}", self.prefix);
        }
        Ok(())
    }

    /// Makes a value of an unsupported type count as missing.
    pub fn filter(&mut self, db: u32, key: &[u8], value: &mut KeyValue) -> Result<(), String> {
        if let Some(kind) = value.payload.as_deref().and_then(foreign::type_of) {
            self.skip(&Unsupported::Key { db, key: key.to_vec(), kind })?;
            *value = KeyValue::default();
        }
        Ok(())
    }

    /// As `Splitter::read`, for a command that may be unsupported.
    pub fn split(
        &mut self,
        splitter: &mut Splitter,
        name: &str,
        command: &[u8],
        db: u32,
    ) -> Result<Vec<Effect>, String> {
        let Some(what) = Unsupported::of(name, command, db) else { return Ok(splitter.read(command, db)) };
        self.skip(&what)?;
        Ok(match what {
            // It may have replaced a value of another type.
            Unsupported::Key { db, key, .. } if name.eq_ignore_ascii_case("restore") => {
                vec![Effect::Changed(DbKey { db, key })]
            }
            Unsupported::Command(name) => vec![Effect::Unclear(name)],
            _ => Vec::new(),
        })
    }
}
