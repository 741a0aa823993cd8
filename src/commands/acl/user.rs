//! A user, and the rules of ACL SETUSER that change one.

use super::absent;
use super::commands::{self, Access, Command};
use super::databases::Databases;
use super::selector::{Checked, Denied, KeyPattern, Refused, Selector};
use bytes::Bytes;
use haypile_base::limits;
use haypile_base::resp::args::Args;
use haypile_base::resp::number::parse_i64;
use haypile_base::slot::TableId;
use haypile_base::util::secret::Hashed;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

/// What is wrong with a rule; the texts are those of Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WrongRule {
    #[error("Unknown command or category name in ACL")]
    Unknown,
    #[error("Syntax error")]
    Syntax,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. \
         Try 'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. \
         Try 'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters"
    )]
    Hash,
    #[error("Allowing first-arg of a subcommand is not supported")]
    FirstWordOfSubcommand,
    #[error("The provided database ID is out of range")]
    Database,
    #[error("the user has more than {} rules", limits::USER_RULES_MAX)]
    TooMany,
}

#[derive(Clone)]
pub struct User {
    /// A user that is deleted and created again gets another id.
    id: u64,
    pub name: Bytes,
    pub is_on: bool,
    /// Any password is right.
    pub no_password: bool,
    /// `skip-sanitize-payload`. It is only kept and shown: here every payload is checked.
    skips_sanitizing: bool,
    pub passwords: Vec<Hashed>,
    /// The first has the rules that stand in no parentheses.
    pub selectors: Vec<Selector>,
    /// It may do everything, so nothing has to be checked.
    pub is_free: bool,
    /// The table that a connection is put in when it logs in as this user.
    pub table: Option<TableId>,
}

/// The user for commands that come from no client: those of this node itself and of its primary.
static ITSELF: LazyLock<Arc<User>> =
    LazyLock::new(|| Arc::new(User { id: 0, name: Bytes::from_static(b"(superuser)"), ..User::free(b"") }));

impl User {
    /// A user without any rights. `open_channels`: `acl-pubsub-default` is `allchannels`.
    pub fn new(name: &[u8], open_channels: bool) -> User {
        static LAST: AtomicU64 = AtomicU64::new(0);
        User {
            id: LAST.fetch_add(1, Ordering::Relaxed) + 1,
            name: Bytes::copy_from_slice(name),
            is_on: false,
            no_password: false,
            skips_sanitizing: false,
            passwords: Vec::new(),
            selectors: vec![Selector::new(open_channels)],
            is_free: false,
            table: None,
        }
    }

    /// A user that may do everything and needs no password.
    pub fn free(name: &[u8]) -> User {
        let mut selector = Selector::new(true);
        selector.all_keys = true;
        selector.set_all(true);
        let new = User::new(name, true);
        User { is_on: true, no_password: true, selectors: vec![selector], is_free: true, ..new }
    }

    pub fn itself() -> Arc<User> {
        ITSELF.clone()
    }

    /// A user without rights, for a caller that is not identified yet.
    pub fn nobody() -> Arc<User> {
        static NOBODY: LazyLock<Arc<User>> = LazyLock::new(|| Arc::new(User::new(b"", false)));
        NOBODY.clone()
    }

    /// Whether this is the same user, perhaps with other rules.
    pub fn is(&self, other: &User) -> bool {
        self.id == other.id
    }

    pub fn is_itself(&self) -> bool {
        self.id == 0
    }

    pub fn has_password(&self, given: &[u8]) -> bool {
        // All are compared, whichever is right.
        let given = Hashed::of(given);
        self.passwords.iter().fold(false, |right, password| right | password.is(&given))
    }

    /// Whether the user may make this call in any database, and what it lacks if not.
    pub fn check(&self, args: &Args<'_>) -> Result<(), Refused> {
        if self.is_free { Ok(()) } else { self.check_call(None, args) }
    }

    /// As `check`, for a call in this database.
    pub fn check_in(&self, table: TableId, args: &Args<'_>) -> Result<(), Refused> {
        if self.is_free { Ok(()) } else { self.check_call(Some(table), args) }
    }

    /// As `check_in`; None: in any database.
    pub fn check_call(&self, table: Option<TableId>, args: &Args<'_>) -> Result<(), Refused> {
        let refused = |command, denied| Refused { user: self.name.clone(), command, denied };
        // The caller knows the command, and so does this table; but nothing unknown may pass.
        let command = commands::called(args).ok_or_else(|| refused("", Denied::Command))?;
        self.check_command_in(table, command, args).map_err(|denied| refused(&command.name, denied))
    }

    /// As `check`, for a command that is known.
    pub fn check_command(&self, command: &'static Command, args: &Args<'_>) -> Result<(), Denied> {
        self.check_command_in(None, command, args)
    }

    /// As `check_command`; None: in any database.
    pub fn check_command_in(
        &self,
        table: Option<TableId>,
        command: &'static Command,
        args: &Args<'_>,
    ) -> Result<(), Denied> {
        let mut call = Checked::new(command, args);
        call.table = table;
        let mut worst = Denied::Command;
        for selector in &self.selectors {
            match selector.check(&call) {
                Ok(()) => return Ok(()),
                Err(denied) => worst = worst.max(denied),
            }
        }
        Err(worst)
    }

    /// The same user with this password instead of others; None: without any.
    pub fn with_password(self, password: Option<Hashed>) -> User {
        User { no_password: password.is_none(), passwords: password.into_iter().collect(), ..self }
    }

    /// Makes this the same user as `old`, with other rules.
    pub fn instead_of(self, old: &User) -> User {
        User { id: old.id, ..self }
    }

    /// Whether its rules about keys and databases let it read this key, or with None every key of the table.
    pub fn may_read(&self, table: TableId, key: Option<&[u8]>) -> bool {
        self.selectors.iter().any(|selector| selector.may_read(table, key))
    }

    /// Internal: whether no rule about databases confines it.
    #[doc(hidden)]
    pub fn may_use_all_databases(&self) -> bool {
        self.selectors.iter().all(|selector| selector.databases.is_none())
    }

    pub fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.selectors.iter().any(|selector| selector.allows_channel(name, is_pattern))
    }

    /// Whether every channel that `before` allowed is still allowed, as far as the patterns tell.
    pub fn keeps_channels_of(&self, before: &User) -> bool {
        let keeps = |old: &Selector| {
            !old.all_channels && old.channels.iter().all(|channel| self.allows_channel(channel, true))
        };
        self.selectors.iter().any(|selector| selector.all_channels) || before.selectors.iter().all(keeps)
    }

    /// The words that ACL GETUSER answers as flags.
    pub fn flags(&self) -> Vec<&'static str> {
        let sanitize = if self.skips_sanitizing { "skip-sanitize-payload" } else { "sanitize-payload" };
        let on = if self.is_on { "on" } else { "off" };
        [Some(on), self.no_password.then_some("nopass"), Some(sanitize)].into_iter().flatten().collect()
    }

    /// Rules that make the same user. Of passwords there are only the hashes.
    pub fn describe(&self) -> Vec<u8> {
        let mut words: Vec<Vec<u8>> = self.flags().into_iter().map(|flag| flag.as_bytes().to_vec()).collect();
        words.extend(self.passwords.iter().map(|password| format!("#{password}").into_bytes()));
        words.push(self.describe_rights());
        words.join(&b' ')
    }

    /// Rules for the same commands, keys and channels.
    pub fn describe_rights(&self) -> Vec<u8> {
        let (root, others) = self.selectors.split_first().expect("there is always one");
        let others = others.iter().map(|selector| [b"(", &selector.describe()[..], b")"].concat());
        std::iter::once(root.describe()).chain(others).collect::<Vec<_>>().join(&b' ')
    }

    /// A user with these rules that is not in this node's table of users.
    pub fn with_rights(name: &[u8], rules: &[u8]) -> Result<User, WrongRule> {
        let mut user = User::new(name, false);
        let words = rules.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
        for rule in join_selectors(words).map_err(|_| WrongRule::Syntax)? {
            user.apply(&rule, false)?;
        }
        Ok(user)
    }

    /// Applies one rule. `open_channels`: as for `new`.
    pub fn apply(&mut self, rule: &[u8], open_channels: bool) -> Result<(), WrongRule> {
        self.apply_own(rule, open_channels)?;
        let rules =
            |selector: &Selector| 1 + selector.rules() + selector.keys.len() + selector.channels.len();
        if self.passwords.len() + self.selectors.iter().map(rules).sum::<usize>() > limits::USER_RULES_MAX {
            return Err(WrongRule::TooMany);
        }
        self.is_free = self.selectors.iter().any(Selector::allows_everything);
        Ok(())
    }

    fn apply_own(&mut self, rule: &[u8], open_channels: bool) -> Result<(), WrongRule> {
        match &rule.to_ascii_lowercase()[..] {
            b"" => {}
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"skip-sanitize-payload" => self.skips_sanitizing = true,
            b"sanitize-payload" => self.skips_sanitizing = false,
            b"nopass" => (self.no_password, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.no_password, self.passwords) = (false, Vec::new()),
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => *self = User::new(&self.name, open_channels).instead_of(self),
            [b'>' | b'#' | b'<' | b'!', ..] => return self.change_password(rule[0], &rule[1..]),
            [b'(', .., b')'] => {
                let inner = &rule[1..rule.len() - 1];
                let mut selector = Selector::new(open_channels);
                let mut rules = inner.split(u8::is_ascii_whitespace).filter(|rule| !rule.is_empty());
                rules.try_for_each(|rule| apply_to(&mut selector, rule))?;
                self.selectors.push(selector);
            }
            _ => return apply_to(&mut self.selectors[0], rule),
        }
        Ok(())
    }

    fn change_password(&mut self, how: u8, given: &[u8]) -> Result<(), WrongRule> {
        let password = match how {
            b'>' | b'<' => Hashed::of(given),
            _ => Hashed::parse(given).ok_or(WrongRule::Hash)?,
        };
        let known = self.passwords.iter().position(|known| known.is(&password));
        match (how, known) {
            (b'>' | b'#', None) => self.passwords.push(password),
            (b'>' | b'#', Some(_)) => {}
            (_, Some(at)) => drop(self.passwords.remove(at)),
            (_, None) => return Err(WrongRule::NoSuchPassword),
        }
        if matches!(how, b'>' | b'#') {
            self.no_password = false;
        }
        Ok(())
    }
}

/// Applies a rule about commands, keys, channels or databases.
fn apply_to(selector: &mut Selector, rule: &[u8]) -> Result<(), WrongRule> {
    match &rule.to_ascii_lowercase()[..] {
        b"allkeys" | b"~*" => (selector.all_keys, selector.keys) = (true, Vec::new()),
        b"resetkeys" => (selector.all_keys, selector.keys) = (false, Vec::new()),
        b"allchannels" | b"&*" => (selector.all_channels, selector.channels) = (true, Vec::new()),
        b"resetchannels" => (selector.all_channels, selector.channels) = (false, Vec::new()),
        b"allcommands" | b"+@all" => selector.set_all(true),
        b"nocommands" | b"-@all" => selector.set_all(false),
        b"alldbs" => selector.databases = None,
        b"resetdbs" => selector.databases = Some(Databases::default()),
        [b'd', b'b', b'=', list @ ..] => selector.databases = Some(databases(list)?),
        [b'~' | b'%', ..] => return add_keys(selector, rule),
        [b'&', ..] if selector.all_channels => return Err(WrongRule::AfterAllChannels),
        [b'&', ..] => {
            let channel = pattern(&rule[1..])?;
            if !selector.channels.contains(&channel) {
                selector.channels.push(channel);
            }
        }
        [sign @ (b'+' | b'-'), name @ ..] => {
            let (name, allow) = (str::from_utf8(name).map_err(|_| WrongRule::Unknown)?, *sign == b'+');
            set_commands(selector, name, allow)?;
            selector.note(name, allow);
        }
        _ => return Err(WrongRule::Syntax),
    }
    Ok(())
}

/// `name`: in lower case; that of a category, a command or a subcommand, or a command with the first argument that is
/// allowed.
fn set_commands(selector: &mut Selector, name: &str, allow: bool) -> Result<(), WrongRule> {
    if let Some(name) = name.strip_prefix('@') {
        match commands::category(name.as_bytes()) {
            Some(category) => selector.set_category(category, allow),
            None if absent::is_category(name) => {}
            None => return Err(WrongRule::Unknown),
        }
        return Ok(());
    }
    match commands::named(name.as_bytes()) {
        Some(command) => selector.set(command, allow),
        None if absent::is_command(name) => {}
        None if allow => return allow_first_word(selector, name),
        None => return Err(WrongRule::Unknown),
    }
    Ok(())
}

fn allow_first_word(selector: &mut Selector, rule: &str) -> Result<(), WrongRule> {
    let (name, word) = rule.rsplit_once('|').ok_or(WrongRule::Unknown)?;
    let command = commands::named(name.as_bytes());
    let has_subcommands = match command {
        // In Redis it has none, so rules may name any word.
        Some(_) if name == "debug" => false,
        Some(command) => !command.subcommands.is_empty(),
        None if absent::is_command(name) => absent::has_subcommands(name),
        None => return Err(WrongRule::Unknown),
    };
    match command {
        _ if name.contains('|') => return Err(WrongRule::FirstWordOfSubcommand),
        _ if word.is_empty() || has_blanks(word.as_bytes()) => return Err(WrongRule::Syntax),
        _ if has_subcommands => return Err(WrongRule::Unknown),
        Some(command) => selector.add_first_word(command, word),
        None => {}
    }
    Ok(())
}

/// `list`: numbers with commas between them.
fn databases(list: &[u8]) -> Result<Databases, WrongRule> {
    let number = |text| {
        let number = i32::try_from(parse_i64(text).ok_or(WrongRule::Syntax)?).ok();
        number.and_then(|number| u32::try_from(number).ok()).ok_or(WrongRule::Database)
    };
    let numbers = list.split(|byte| *byte == b',');
    if numbers.clone().count() > limits::USER_RULES_MAX {
        return Err(WrongRule::TooMany);
    }
    numbers.map(number).collect::<Result<_, _>>().map(Databases)
}

fn add_keys(selector: &mut Selector, rule: &[u8]) -> Result<(), WrongRule> {
    if selector.all_keys {
        return Err(WrongRule::AfterAllKeys);
    }
    let (mut access, mut from) = (Access { reads: true, writes: true }, 1);
    if rule[0] == b'%' {
        let end = rule.iter().position(|byte| *byte == b'~');
        let letters = rule[1..end.unwrap_or(rule.len())].to_ascii_uppercase();
        access = match &letters[..] {
            b"R" => Access { reads: true, writes: false },
            b"W" => Access { reads: false, writes: true },
            b"RW" | b"WR" => access,
            _ => return Err(WrongRule::Syntax),
        };
        from = end.map_or(rule.len(), |end| end + 1);
    }
    let pattern = pattern(&rule[from..])?;
    match selector.keys.iter_mut().find(|key| key.pattern == pattern) {
        Some(known) => {
            known.access.reads |= access.reads;
            known.access.writes |= access.writes;
        }
        None => selector.keys.push(KeyPattern { access, pattern }),
    }
    Ok(())
}

/// Blanks would make the description of a user ambiguous.
pub fn has_blanks(text: &[u8]) -> bool {
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}

fn pattern(text: &[u8]) -> Result<Bytes, WrongRule> {
    if has_blanks(text) { Err(WrongRule::Syntax) } else { Ok(Bytes::copy_from_slice(text)) }
}

/// Puts selectors together that are spread over several words.
///
/// # Errors
/// The word where one begins that does not end.
pub fn join_selectors<'a>(words: impl Iterator<Item = &'a [u8]>) -> Result<Vec<Vec<u8>>, &'a [u8]> {
    let (mut rules, mut open) = (Vec::new(), None);
    for word in words {
        match &mut open {
            None if word.starts_with(b"(") && !word.ends_with(b")") => open = Some((word, word.to_vec())),
            None => rules.push(word.to_vec()),
            Some((_, selector)) => {
                selector.push(b' ');
                selector.extend_from_slice(word);
                if word.ends_with(b")") {
                    rules.extend(open.take().map(|(_, selector)| selector));
                }
            }
        }
    }
    open.map_or(Ok(rules), |(word, _)| Err(word))
}
