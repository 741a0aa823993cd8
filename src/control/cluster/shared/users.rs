//! The users of the shared state. They are stored as an ACL file, which has only the hashes of passwords.
//!
//! `requirepass` is each node's own until CONFIG SET changes it. From then on, the first line has its hash. The
//! default user has a line only if it differs from what `requirepass` makes of it.

use haypile_base::config::Config;
use haypile_base::error::ClientError;
use haypile_base::user_names::DEFAULT;
use haypile_base::util::secret::Hashed;
use haypile_commands::acl::{User, Users, users};
use std::sync::Arc;

/// Followed by the hash, or by nothing if there is no password.
const PASSWORD_LINE: &[u8] = b"# requirepass ";

fn password_in(text: &[u8]) -> Option<&[u8]> {
    text.strip_prefix(PASSWORD_LINE)?.split(|byte| *byte == b'\n').next()
}

/// The text, with the `requirepass` of `other` if it has none itself.
pub fn with_password_of(text: &[u8], other: &[u8]) -> Vec<u8> {
    match password_in(other).filter(|_| !has_password(text)) {
        Some(hash) => [PASSWORD_LINE, hash, b"\n", text].concat(),
        None => text.to_vec(),
    }
}

/// Whether `requirepass` is part of these users.
pub fn has_password(text: &[u8]) -> bool {
    password_in(text).is_some()
}

pub fn text_of(users: &Users, with_password: bool) -> Vec<u8> {
    let mut text = Vec::new();
    if with_password {
        let hash = users.requirepass().map(|hash| hash.to_string()).unwrap_or_default();
        text.extend([PASSWORD_LINE, hash.as_bytes(), b"\n"].concat());
    }
    for user in users.beside_password() {
        text.extend([b"user ", &user.name[..], b" ", &user.describe(), b"\n"].concat());
    }
    text
}

/// Replaces all users. After an error, the caller must drop `users`.
fn load(users: &mut Users, text: &[u8]) -> Result<(), String> {
    if let Some(hash) = password_in(text) {
        let damaged = || "the hash of the cluster's requirepass is damaged".to_owned();
        let hash = (!hash.is_empty()).then(|| Hashed::parse(hash).ok_or_else(damaged)).transpose()?;
        users.set_requirepass(hash);
    }
    users.load(text, "the cluster's users").map_err(|ClientError(why)| why.into_owned())
}

/// The users that this node would have with this text.
pub fn of(text: &[u8]) -> Result<Users, String> {
    let mut users = Users::clone(&users::now());
    load(&mut users, text)?;
    Ok(users)
}

/// Checks that the text says the same as the users. The other nodes get only the text.
pub fn check_text(text: &[u8], users: &Users) -> Result<(), String> {
    match of(text).is_ok_and(|read| read.lines().eq(users.lines())) {
        true => Ok(()),
        false => Err("a cluster shares only users that an ACL file can describe".into()),
    }
}

/// The caller must notify the cores.
pub fn install(text: &[u8]) -> Result<(), String> {
    users::try_change(|users| load(users, text))
}

/// The lines of ACL LIST.
pub fn lines() -> Vec<String> {
    users::now().lines().map(|line| String::from_utf8_lossy(&line).into_owned()).collect()
}

/// The names of this node's users that the text changes or removes.
pub fn changed_by(text: &[u8]) -> Result<Vec<String>, String> {
    let (own, shared) = (users::now(), of(text)?);
    let differs =
        |user: &&Arc<User>| shared.named(&user.name).map(|it| it.describe()) != Some(user.describe());
    Ok(own.iter().filter(differs).map(|user| String::from_utf8_lossy(&user.name).into_owned()).collect())
}

/// The user as which a node with this configuration logs in at the others.
fn logged_in(users: &Users, config: &Config) -> Option<Arc<User>> {
    if !config.masterauth.is_set() {
        return (!users.must_log_in()).then(|| users.default_user().clone());
    }
    let name = if config.masteruser.is_empty() { DEFAULT } else { config.masteruser.as_bytes() };
    users.log_in(name, config.masterauth.as_bytes())
}

/// Checks that with these users, a node with this configuration can log in at the others and loses no rights.
pub fn check_login(text: &[u8], config: &Config) -> Result<(), String> {
    let user = logged_in(&of(text)?, config).ok_or(
        "it could no longer log in at the other nodes. First set masteruser and masterauth on every node",
    )?;
    let rights_now = logged_in(&users::now(), config).map(|now| now.describe_rights());
    if !user.is_free && rights_now != Some(user.describe_rights()) {
        let name = String::from_utf8_lossy(&user.name);
        return Err(format!(
            "it logs in at the other nodes as '{name}', who needs all rights. First give the nodes a user of their \
             own, with masteruser and masterauth"
        ));
    }
    Ok(())
}
