//! All users of this node. A change creates a new table of users, so a thread that holds a table can read it
//! without a lock.

use super::user::{User, WrongRule, has_blanks, join_selectors};
use bytes::Bytes;
use haypile_base::error::ClientError;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::slot::TableId;
use haypile_base::user_names::{DEFAULT, LIMITED};
use haypile_base::util::quoted;
use haypile_base::util::secret::Hashed;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::iter::repeat;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

/// The rights of a client that has the password of a cluster's table: everything that concerns only that
/// table. Pub/sub does not, except for channels with the table's name.
const IN_A_TABLE: &str = "~* +@keyspace +@string +@bitmap +@hyperloglog +@hash +@list +@set +@sortedset +@geo +@stream \
                          +@json +@bloom +@pubsub +@transaction +@scripting +@connection +info +time -@admin -pubsub \
                          -function -script|flush -script|kill -select -move -copy -swapdb -flushall -migrate";

/// A table of a cluster that can be opened by its name.
pub struct NamedTable {
    pub name: String,
    pub number: TableId,
    pub password: Hashed,
}

#[derive(Clone)]
pub struct Users {
    /// In the order in which they are listed.
    by_name: BTreeMap<Bytes, Arc<User>>,
    /// Those that are tables of the cluster. They are in no list and no file of this node.
    tables: BTreeMap<Bytes, Arc<User>>,
    /// `requirepass`: what the default user has where nothing else is said of it.
    password: Option<Hashed>,
    /// `acl-pubsub-default` is `allchannels`.
    open_channels: bool,
}

impl Default for Users {
    fn default() -> Users {
        Users::new(None, false)
    }
}

impl Users {
    fn new(password: Option<Hashed>, open_channels: bool) -> Users {
        let (by_name, tables) = Default::default();
        let mut users = Users { by_name, tables, password, open_channels };
        users.put(users.usual_default());
        users
    }

    /// The default user where there are no rules for it.
    fn usual_default(&self) -> User {
        User::free(DEFAULT).with_password(self.password)
    }

    fn put(&mut self, user: User) {
        self.by_name.insert(user.name.clone(), Arc::new(user));
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<User>> {
        self.by_name.values()
    }

    pub fn named(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.by_name.get(name).or_else(|| self.tables.get(name))
    }

    /// The tables of the cluster. Users of this node with the same names come first.
    pub fn set_tables(&mut self, tables: impl IntoIterator<Item = NamedTable>) {
        let before = std::mem::take(&mut self.tables);
        for NamedTable { name, number, password } in tables {
            let is_same = |user: &&Arc<User>| {
                user.table == Some(number) && user.passwords.iter().all(|known| known.is(&password))
            };
            let user = before.get(name.as_bytes()).filter(is_same).cloned().unwrap_or_else(|| {
                let rules = format!("{IN_A_TABLE} &{name}:*");
                let user = User::with_rights(name.as_bytes(), rules.as_bytes());
                let mut user = user.expect("there are such commands").with_password(Some(password));
                (user.is_on, user.table) = (true, Some(number));
                Arc::new(user)
            });
            self.tables.insert(user.name.clone(), user);
        }
    }

    pub fn default_user(&self) -> &Arc<User> {
        &self.by_name[DEFAULT]
    }

    /// Whether clients have to log in.
    #[inline]
    pub fn must_log_in(&self) -> bool {
        let user = self.default_user();
        !(user.is_on && user.no_password)
    }

    /// The user with this name, if it is on and the password is right.
    pub fn log_in(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        let user = self.named(name).filter(|user| user.is_on)?;
        (user.no_password || user.has_password(password)).then(|| user.clone())
    }

    /// `requirepass`; empty for none. The default user's other rights stay.
    pub fn set_default_password(&mut self, password: &[u8]) {
        self.set_requirepass((!password.is_empty()).then(|| Hashed::of(password)));
    }

    /// The hash of `requirepass`.
    pub fn requirepass(&self) -> Option<Hashed> {
        self.password
    }

    /// As `set_default_password`, for a password of which only the hash is known.
    pub fn set_requirepass(&mut self, hash: Option<Hashed>) {
        self.password = hash;
        let user = User::clone(self.default_user());
        self.put(user.with_password(self.password));
    }

    pub fn set_open_channels(&mut self, open: bool) {
        self.open_channels = open;
    }

    /// ACL SETUSER: applies all rules to a user, which may be new, or none.
    pub fn set<'a>(&mut self, name: &[u8], rules: impl Iterator<Item = &'a [u8]>) -> Result<(), ClientError> {
        let error = |text: String| ClientError::new(format!("ERR {}", text.replace(['\r', '\n'], " ")));
        if has_blanks(name) {
            return Err(ClientError::fixed("ERR Usernames can't contain spaces or null characters"));
        }
        let known = self.by_name.get(name);
        if known.is_none() && self.by_name.len() >= limits::USERS_MAX {
            return Err(error(format!("there are {} users, and no more are possible", limits::USERS_MAX)));
        }
        let mut user = known.map_or_else(|| User::new(name, self.open_channels), |user| User::clone(user));
        let rules = join_selectors(rules).map_err(|word| {
            let word = String::from_utf8_lossy(word);
            error(format!("Unmatched parenthesis in acl selector starting at '{word}'."))
        })?;
        for rule in rules {
            user.apply(&rule, self.open_channels).map_err(|why| {
                let rule = quoted(&rule);
                error(format!("Error in ACL SETUSER modifier '{rule}': {why}"))
            })?;
        }
        self.put(user);
        Ok(())
    }

    /// Adds Pika's user who may do everything but what `userblacklist` says, unless there is one with this name. It may not
    /// change users either. `password`: `userpass`; empty: there is no such user.
    pub fn add_limited(&mut self, password: &[u8], blacklist: &str) -> Result<(), ClientError> {
        if password.is_empty() || self.named(LIMITED).is_some() {
            return Ok(());
        }
        let password = [b">", password].concat();
        let rules: [&[u8]; 7] = [b"on", &password, b"~*", b"&*", b"+@all", b"-acl", b"+acl|whoami"];
        self.set(LIMITED, rules.into_iter())?;
        for name in blacklist.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let rule = format!("-{name}");
            if self.set(LIMITED, std::iter::once(rule.as_bytes())).is_err() {
                tracing::warn!("userblacklist: there is no command {name}");
            }
        }
        Ok(())
    }

    /// ACL DELUSER: returns how many of them there were.
    pub fn delete(&mut self, args: &Args<'_>) -> Result<usize, ClientError> {
        self.delete_named(&args.iter(2).map(Bytes::copy_from_slice).collect::<Vec<_>>())
    }

    pub(crate) fn delete_named(&mut self, names: &[Bytes]) -> Result<usize, ClientError> {
        if names.iter().any(|name| name == DEFAULT) {
            return Err(ClientError::fixed("ERR The 'default' user cannot be removed"));
        }
        Ok(names.iter().filter(|name| self.by_name.remove(*name).is_some()).count())
    }

    /// A line for each user, as files have it.
    pub fn lines(&self) -> impl Iterator<Item = Vec<u8>> {
        self.iter().map(|user| [b"user ", &user.name[..], b" ", &user.describe()].concat())
    }

    /// The users that `requirepass` alone does not describe.
    pub fn beside_password(&self) -> impl Iterator<Item = &Arc<User>> {
        let usual = self.usual_default().describe();
        self.iter().filter(move |user| user.name != DEFAULT || user.describe() != usual)
    }

    /// Replaces all users by those of a file. `name`: that of the file.
    ///
    /// # Errors
    /// All that is wrong with it, with the texts of Redis. Then nothing has changed.
    pub fn load(&mut self, text: &[u8], name: &str) -> Result<(), ClientError> {
        let mut next = Users::new(self.password, self.open_channels);
        let (mut errors, mut seen) = (String::new(), BTreeSet::new());
        let lines = text.split(|byte| *byte == b'\n').zip(1..);
        // CR ends a line too. Otherwise a first comment would hide all users, and `default` would need no password.
        for (line, number) in
            lines.flat_map(|(line, number)| line.split(|byte| *byte == b'\r').zip(repeat(number)))
        {
            let line = line.trim_ascii();
            if !line.is_empty()
                && !line.starts_with(b"#")
                && let Err(why) = next.add_line(line, &mut seen, &format!("{name}:{number}"))
            {
                errors.push_str(&why);
            }
        }
        if !errors.is_empty() {
            return Err(ClientError::new(format!(
                "ERR {}WARNING: ACL errors detected, no change to the previously active ACL rules was performed",
                errors.replace(['\r', '\n'], " ")
            )));
        }
        // As in Redis, clients stay connected if there still is a user with their name.
        for (name, user) in &mut next.by_name {
            if let Some(before) = self.by_name.get(name) {
                *user = Arc::new(User::clone(user).instead_of(before));
            }
        }
        next.tables.clone_from(&self.tables);
        *self = next;
        Ok(())
    }

    /// Adds the user of a line. `place`: where the line stands, for errors.
    fn add_line(&mut self, line: &[u8], seen: &mut BTreeSet<Bytes>, place: &str) -> Result<(), String> {
        let mut words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
        let (Some(b"user"), Some(name)) = (words.next(), words.next()) else {
            return Err(format!("{place} should start with user keyword followed by the username. "));
        };
        let shown = String::from_utf8_lossy(name);
        if has_blanks(name) {
            return Err(format!("'{place}: username '{shown}' contains invalid characters. "));
        }
        let mut user = User::new(name, self.open_channels);
        if seen.contains(&user.name) {
            let line = place.rsplit(':').next().unwrap_or_default();
            return Err(format!("WARNING: Duplicate user '{shown}' found on line {line}. "));
        }
        if seen.len() >= limits::USERS_MAX {
            return Err(format!("{place}: more than {} users. ", limits::USERS_MAX));
        }
        let rules = join_selectors(words)
            .map_err(|_| format!("{place}: Unmatched parenthesis in selector definition."))?;
        let mut errors = String::new();
        for rule in rules {
            match user.apply(rule.trim_ascii(), self.open_channels) {
                Ok(()) => {}
                // Only such a rule cannot contain a password.
                Err(why @ WrongRule::Unknown) => {
                    let rule = String::from_utf8_lossy(&rule);
                    errors.push_str(&format!("{place}: Error in applying operation '{rule}': {why}. "));
                }
                Err(why) if errors.is_empty() => errors = format!("{place}: {why}. "),
                Err(_) => {}
            }
        }
        seen.insert(user.name.clone());
        self.put(user);
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }
}

static USERS: LazyLock<Mutex<Arc<Users>>> = LazyLock::new(Mutex::default);
/// Counts the changes of `USERS`.
static GENERATION: AtomicU64 = AtomicU64::new(0);
static MUST_LOG_IN: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// What this thread has taken last, and its generation.
    static TAKEN: RefCell<(u64, Arc<Users>)> = RefCell::default();
}

/// The users as they are now.
pub fn now() -> Arc<Users> {
    TAKEN.with_borrow_mut(|(generation, users)| {
        let newest = GENERATION.load(Ordering::Acquire);
        if *generation != newest {
            // The table is consistent at any moment, so poisoning is ignored.
            let all = USERS.lock().unwrap_or_else(PoisonError::into_inner);
            (*generation, *users) = (newest, all.clone());
        }
        users.clone()
    })
}

/// Whether clients have to log in before they can do anything.
pub fn must_log_in() -> bool {
    MUST_LOG_IN.load(Ordering::Relaxed)
}

/// Changes the users. The caller must notify the cores, so that they update their connections.
pub fn change(work: impl FnOnce(&mut Users)) {
    let done: Result<(), Infallible> = try_change(|users| {
        work(users);
        Ok(())
    });
    let Ok(()) = done;
}

/// As `change`; if the work fails, nothing has changed.
pub fn try_change<T, E>(work: impl FnOnce(&mut Users) -> Result<T, E>) -> Result<T, E> {
    let mut users = USERS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut next = Users::clone(&users);
    let done = work(&mut next)?;
    MUST_LOG_IN.store(next.must_log_in(), Ordering::Relaxed);
    *users = Arc::new(next);
    GENERATION.fetch_add(1, Ordering::Release);
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_may_end_with_a_carriage_return() {
        let mut users = Users::default();
        users.load(b"# ours\ruser default on >secret ~* +@all\ruser ann on nopass\r", "users.acl").unwrap();
        assert!(users.must_log_in() && users.named(b"ann").is_some());
    }
}
