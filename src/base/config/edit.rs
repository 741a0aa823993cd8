//! CONFIG GET, SET and REWRITE. The error texts are those of Redis 7.0.15.

use super::inert::{ACCEPTED, FIXED, InertParam};
use super::param::{Change, PARAMS, Param};
use super::value::Kind;
use super::{Config, Format, apply_file, file, foreign, role, shared, toml_file};
use crate::error::ClientError;
use crate::resp::glob;
use crate::util::atomic_file;
use crate::util::quoted;
use std::fs;
use std::io;
use std::path::Path;

/// Names that match the pattern, in any case, and their values.
pub fn get(config: &Config, pattern: &[u8]) -> Vec<(&'static str, String)> {
    let of_param =
        |param: &'static Param| param.wire_names().iter().map(move |name| (*name, param.show(config)));
    let fixed = FIXED.iter().map(|(name, value)| (*name, (*value).to_owned()));
    let values = &config.taken;
    let taken = |taken: &'static InertParam| {
        taken.names.iter().map(move |name| (*name, taken.show(values).to_owned()))
    };
    // As in Redis, users are shown by ACL LIST alone.
    let shown = PARAMS.iter().filter(|param| param.kind != Kind::Lines);
    let all = shown.flat_map(of_param).chain(fixed).chain(ACCEPTED.iter().flat_map(taken));
    all.filter(|(name, _)| glob::matches(pattern, name.as_bytes(), true)).collect()
}

/// Whether the parameter with this name, in any case, is a password.
pub fn is_secret(name: &str) -> bool {
    Param::by_wire_name(name).is_some_and(|(param, _)| param.is_secret())
}

/// Sets all pairs of name and value, or none. Returns the keys of the parameters that they name or change.
pub fn set(config: &mut Config, pairs: &[(&[u8], &[u8])]) -> Result<Vec<&'static str>, ClientError> {
    let mut chosen: Vec<(&'static Param, &'static str, &[u8])> =
        Vec::with_capacity(pairs.len().min(PARAMS.len()));
    let (mut next, mut taken) = (config.clone(), Vec::new());
    for (name, value) in pairs {
        let written = String::from_utf8_lossy(name);
        if let Some(inert) = InertParam::by_name(&written) {
            if taken.contains(&inert.names) {
                return Err(failed(&written, "duplicate parameter"));
            }
            taken.push(inert.names);
            inert
                .assign(&mut next.taken, &String::from_utf8_lossy(value))
                .map_err(|why| failed(&written, &why))?;
            continue;
        }
        let Some((param, known)) = Param::by_wire_name(&written) else {
            match FIXED.iter().find(|(fixed, _)| fixed.eq_ignore_ascii_case(&written)) {
                Some((_, now)) if value.eq_ignore_ascii_case(now.as_bytes()) => continue,
                Some(_) => return Err(failed(&written, "can't set immutable config")),
                None => return Err(unknown(&written)),
            }
        };
        match param.change {
            Change::Live => {}
            Change::AtStart | Change::ByCommand => {
                return Err(failed(&written, "can't set immutable config"));
            }
            Change::Protected => return Err(failed(&written, "can't set protected config")),
        }
        if chosen.iter().any(|(other, ..)| other.key == param.key) {
            return Err(failed(&written, "duplicate parameter"));
        }
        chosen.push((param, known, value));
    }
    // It decides whether the others may be set.
    chosen.sort_by_key(|(param, ..)| param.key != "cluster_config");
    for (param, known, value) in &chosen {
        let before = param.show(&next);
        let text = str::from_utf8(value).map_err(|_| failed(known, "argument must be UTF-8 text"))?;
        param.assign(&mut next, text).map_err(|why| failed(known, &why))?;
        if param.key == "cluster_config" {
            // `haypile cluster status` reports what the node refuses.
            shared::take(&mut next, &config.cluster_values);
        } else if !next.overridden.contains_key(param.key) {
            next.computed.retain(|key| *key != param.key);
        } else if param.show(&next) != before {
            return Err(failed(known, "it is set for the whole cluster: use `haypile cluster config`"));
        }
    }
    if let Some(name) = super::locations::changed(config, &next) {
        return Err(failed(name, "can't set protected config: use `haypile cluster config`"));
    }
    shared::check_live(&next).map_err(|(name, why)| failed(name, &why))?;
    let is_switched = |key: &&str| config.overridden.contains_key(key) != next.overridden.contains_key(key);
    let switched = PARAMS.iter().map(|param| param.key).filter(is_switched);
    let keys = chosen.iter().map(|(param, ..)| param.key).chain(switched).collect();
    *config = next;
    Ok(keys)
}

fn unknown(name: &str) -> ClientError {
    ClientError::new(format!(
        "ERR Unknown option or number of arguments for CONFIG SET - '{}'",
        quoted(name.as_bytes())
    ))
}

/// Why CONFIG SET has changed nothing, in Redis's words.
pub fn failed(name: &str, why: &str) -> ClientError {
    ClientError::new(format!(
        "ERR CONFIG SET failed (possibly related to argument '{}') - {why}",
        quoted(name.as_bytes())
    ))
}

/// The file's text, updated with what CONFIG SET and REPLICAOF have changed. Comments, order and everything
/// else stay. Only parameters that these commands can change are ever written, since flags given at startup
/// will be given again at the next.
pub fn rewrite(config: &Config, original: &[u8], format: Format) -> Result<Vec<u8>, ClientError> {
    let failed = |why: String| ClientError::new(format!("ERR Rewriting config file: {why}"));
    let broken = |file::LineError { line, why }| failed(format!("line {line}: {why}"));
    let (mut before, original) = (Config::default(), &file::with_line_feeds(original));
    apply_file(original, format, &mut before).map_err(broken)?;
    let text = match format {
        Format::Toml => {
            file::utf8(original).and_then(|text| toml_file::rewrite(text, &before, config)).map_err(broken)
        }
        Format::Redis | Format::Pika => foreign::rewrite(original, format, &before, config).map_err(failed),
    }?;
    // With a file that cannot be read, the next start would fail.
    apply_file(&text, format, &mut Config::default()).map_err(broken)?;
    Ok(text)
}

/// CONFIG REWRITE: replaces the file as a whole, or leaves it alone. Waits for the disk.
pub fn rewrite_file(config: &Config, path: Option<&Path>) -> Result<(), ClientError> {
    let path = path.ok_or(ClientError::fixed("ERR The server is running without a config file"))?;
    let failed = |error: io::Error| ClientError::new(format!("ERR Rewriting config file: {error}"));
    let original = fs::read(path).map_err(failed)?;
    let text = rewrite(config, &original, Format::of(path, &original))?;
    // A link's target is replaced, not the link.
    let path = fs::canonicalize(path).map_err(failed)?;
    atomic_file::replace(&path, &text).map_err(failed)?;
    role::note_rewritten(config).map_err(|why| failed(io::Error::other(why)))
}
