//! All function libraries of a server, and the subcommands of FUNCTION that read or change them.
//!
//! This is plain data, which the caller stores. An `Engine` finds out which functions a source registers.

use super::Host;
use super::engine::Engine;
use super::library::{Function, Library, Source, quoting};
use super::state::Kill;
use crate::types::dump::{self, Refused};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::resp::glob;
use haypile_base::resp::reply::Reply;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// What FUNCTION RESTORE does with the libraries that are there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    Flush,
    Append,
    Replace,
}

impl Policy {
    /// From the last argument of FUNCTION RESTORE.
    pub fn parse(word: Option<&[u8]>) -> Result<Policy, ClientError> {
        let Some(word) = word else { return Ok(Policy::Append) };
        let named = [("flush", Policy::Flush), ("append", Policy::Append), ("replace", Policy::Replace)];
        let found = named.into_iter().find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes()));
        let text = "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
        found.map(|(_, policy)| policy).ok_or(ClientError::fixed(text))
    }
}

/// All libraries of a server. Names of functions are unique among them, whatever their case.
#[derive(Clone, Debug, Default)]
pub struct Libraries {
    by_name: BTreeMap<String, Arc<Library>>,
    /// The library of each function, and which of its functions it is. Keys are in lower case.
    functions: HashMap<String, (Arc<Library>, usize)>,
}

impl Libraries {
    /// The function that FCALL names.
    pub fn function(&self, name: &[u8]) -> Option<(&Arc<Library>, &Function)> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        let (library, index) = self.functions.get(&name)?;
        Some((library, &library.functions[*index]))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Library>> {
        self.by_name.values()
    }

    /// FUNCTION LOAD: returns the name of the library.
    ///
    /// # Errors
    /// As Redis says them. Nothing has changed then.
    pub fn load(
        &mut self,
        code: Bytes,
        replace: bool,
        engine: &mut Engine,
        host: &mut dyn Host,
        kill: &Kill,
    ) -> Result<String, ClientError> {
        let source = Source::new(code)?;
        if !replace && self.by_name.contains_key(&source.name) {
            return Err(ClientError::new(format!("ERR Library '{}' already exists", source.name)));
        }
        let library = engine.load(source, host, kill)?;
        let name = library.source.name.clone();
        self.insert(Arc::new(library))?;
        Ok(name)
    }

    /// Adds a library, in the place of one with the same name.
    ///
    /// # Errors
    /// Another library has one of its functions. Nothing has changed then.
    pub fn insert(&mut self, library: Arc<Library>) -> Result<(), ClientError> {
        let name = &library.source.name;
        for function in &library.functions {
            let taken = self.functions.get(&function.name.to_ascii_lowercase());
            if taken.is_some_and(|(other, _)| other.source.name != *name) {
                return Err(ClientError::new(format!("ERR Function {} already exists", function.name)));
            }
        }
        self.remove(&name.clone());
        for (index, function) in library.functions.iter().enumerate() {
            self.functions.insert(function.name.to_ascii_lowercase(), (library.clone(), index));
        }
        self.by_name.insert(library.source.name.clone(), library);
        Ok(())
    }

    fn remove(&mut self, name: &str) -> bool {
        let Some(library) = self.by_name.remove(name) else { return false };
        self.functions.retain(|_, (other, _)| !Arc::ptr_eq(other, &library));
        true
    }

    /// FUNCTION DELETE.
    pub fn delete(&mut self, name: &[u8]) -> Result<(), ClientError> {
        let removed = std::str::from_utf8(name).is_ok_and(|name| self.remove(name));
        removed.then_some(()).ok_or(ClientError::fixed("ERR Library not found"))
    }

    /// FUNCTION FLUSH.
    pub fn flush(&mut self) {
        *self = Libraries::default();
    }

    /// FUNCTION DUMP.
    pub fn dump(&self) -> Vec<u8> {
        dump::encode_libraries(self.iter().map(|library| &library.source.code[..]))
    }

    /// FUNCTION RESTORE. A library may have at most `max_bytes`.
    ///
    /// # Errors
    /// As Redis says them. Nothing has changed then.
    pub fn restore(
        &mut self,
        payload: &[u8],
        policy: Policy,
        max_bytes: u64,
        engine: &mut Engine,
        host: &mut dyn Host,
        kill: &Kill,
    ) -> Result<(), ClientError> {
        let sources = dump::decode_libraries(payload, max_bytes).map_err(|refused| match refused {
            Refused::Footer => ClientError::fixed("ERR DUMP payload version or checksum are wrong"),
            Refused::Content => ClientError::fixed("ERR given type is not a function"),
            Refused::TooLong => ClientError::STRING_TOO_LONG,
        })?;
        let mut restored = Libraries::default();
        for code in sources {
            restored.load(code.into(), false, engine, host, kill)?;
        }
        let mut all = if policy == Policy::Flush { Libraries::default() } else { self.clone() };
        if policy == Policy::Append
            && let Some(name) = restored.by_name.keys().find(|name| all.by_name.contains_key(*name))
        {
            return Err(ClientError::new(format!("ERR Library {name} already exists")));
        }
        // Those that go must not be in the way of the new ones' functions.
        for name in restored.by_name.keys() {
            all.remove(name);
        }
        restored.by_name.into_values().try_for_each(|library| all.insert(library))?;
        *self = all;
        Ok(())
    }

    /// FUNCTION LIST, with its options.
    pub fn list<'a>(&self, options: impl IntoIterator<Item = &'a [u8]>) -> Result<Reply, ClientError> {
        let (mut pattern, mut with_code) = (None, false);
        let mut options = options.into_iter();
        while let Some(option) = options.next() {
            if !with_code && option.eq_ignore_ascii_case(b"withcode") {
                with_code = true;
            } else if pattern.is_none() && option.eq_ignore_ascii_case(b"libraryname") {
                let missing = ClientError::fixed("ERR library name argument was not given");
                pattern = Some(options.next().ok_or(missing)?);
            } else {
                return Err(quoting("Unknown argument ", option, ""));
            }
        }
        let wanted = |library: &&Arc<Library>| {
            pattern.is_none_or(|pattern| glob::matches(pattern, library.source.name.as_bytes(), true))
        };
        Ok(Reply::Array(self.iter().filter(wanted).map(|library| described(library, with_code)).collect()))
    }

    /// What FUNCTION STATS says of the libraries, as the entry `engines`.
    pub fn stats(&self) -> Reply {
        let count = |name, count| (Reply::text(name), Reply::Int(count as i64));
        let counts = vec![
            count("libraries_count", self.by_name.len()),
            count("functions_count", self.by_name.values().map(|library| library.functions.len()).sum()),
        ];
        Reply::Map(vec![(Reply::text("LUA"), Reply::Map(counts))])
    }
}

fn described(library: &Library, with_code: bool) -> Reply {
    let functions = library.functions.iter().map(|function| {
        Reply::Map(vec![
            (Reply::text("name"), Reply::bulk(function.name.clone())),
            (Reply::text("description"), function.description.clone().map_or(Reply::Nil, Reply::bulk)),
            (Reply::text("flags"), Reply::Set(function.flags.names().map(Reply::Simple).collect())),
        ])
    });
    let mut entries = vec![
        (Reply::text("library_name"), Reply::bulk(library.source.name.clone())),
        (Reply::text("engine"), Reply::text("LUA")),
        (Reply::text("functions"), Reply::Array(functions.collect())),
    ];
    if with_code {
        entries.push((Reply::text("library_code"), Reply::bulk(library.source.code.clone())));
    }
    Reply::Map(entries)
}
