//! The value of `client_limits`, such as `table 1 ops=1000 bytes=10mb; user ann connections=50 refuse`.

use super::value::{Kind, Value, bytes};
use crate::limits::clients::LIMITS_MAX;
use crate::slot::TableId;
use std::collections::BTreeMap;
use std::fmt;

/// Whose clients a limit is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenant {
    Table(TableId),
    User(String),
}

impl fmt::Display for Tenant {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tenant::Table(table) => write!(to, "table {}", table.0),
            Tenant::User(name) => write!(to, "user {name}"),
        }
    }
}

/// What becomes of a command beyond a rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Excess {
    #[default]
    Slow,
    Refuse,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Limit {
    /// A second.
    pub ops: Option<u64>,
    pub bytes: Option<u64>,
    pub connections: Option<u64>,
    pub excess: Excess,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientLimits(pub(crate) BTreeMap<Tenant, Limit>);

fn parse(text: &str) -> Option<(Tenant, Limit)> {
    let (mut words, mut limit) = (text.split_whitespace(), Limit::default());
    let tenant = match (words.next()?, words.next()?) {
        ("table", number) => Tenant::Table(TableId(number.parse().ok()?)),
        ("user", name) => Tenant::User(name.to_owned()),
        _ => return None,
    };
    for word in words {
        let (field, number) = match word.split_once('=') {
            Some(("ops", number)) => (&mut limit.ops, number.parse().ok()?),
            Some(("bytes", size)) => (&mut limit.bytes, bytes(size)? as u64),
            Some(("connections", number)) => (&mut limit.connections, number.parse().ok()?),
            None if word == "refuse" => {
                limit.excess = Excess::Refuse;
                continue;
            }
            _ => return None,
        };
        if number == 0 || field.replace(number).is_some() {
            return None;
        }
    }
    limit.ops.or(limit.bytes).or(limit.connections).map(|_| (tenant, limit))
}

impl Value for ClientLimits {
    fn assign(&mut self, _: &Kind, text: &str) -> Result<(), String> {
        const FORM: &str = "each limit is `table NUMBER` or `user NAME`, then some of ops=N, bytes=SIZE and \
                            connections=N, all above 0, and perhaps `refuse`; semicolons separate them";
        let mut all = BTreeMap::new();
        for one in text.split(';').filter(|one| !one.trim().is_empty()) {
            let (tenant, limit) = parse(one).ok_or(FORM)?;
            if all.insert(tenant.clone(), limit).is_some() {
                return Err(format!("{tenant} is given twice"));
            }
            if all.len() > LIMITS_MAX {
                return Err(format!("at most {LIMITS_MAX} tables and users can have limits"));
            }
        }
        self.0 = all;
        Ok(())
    }

    fn show(&self) -> String {
        let shown = self.0.iter().map(|(tenant, limit)| {
            let fields = [("ops", limit.ops), ("bytes", limit.bytes), ("connections", limit.connections)];
            let fields: String =
                fields.into_iter().filter_map(|(name, most)| Some(format!(" {name}={}", most?))).collect();
            format!("{tenant}{fields}{}", if limit.excess == Excess::Refuse { " refuse" } else { "" })
        });
        shown.collect::<Vec<_>>().join("; ")
    }
}
