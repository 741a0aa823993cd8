//! The key in database 0 of a target that names the migration which writes there. Its value has a random id of the
//! process, the source of an import, and the databases that were claimed at the start. So a repeat knows which keys are
//! its own, and a process notices another one.

use super::claimed::Claimed;
use super::target::by_key::DbKey;

pub const IMPORT: &str = "haypile:import";
pub const EXPORT: &str = "haypile:export";
const BEFORE_DB: &str = " db=";

#[derive(Clone)]
pub struct Marker {
    pub key: &'static str,
    run: u64,
    /// An import from the same source may be repeated without `--replace`. An export has none, and may not: if the cluster
    /// has failed, clients have gone to the Redis without a cutover.
    pub from: Option<String>,
    pub claimed: Claimed,
}

impl Marker {
    pub fn new(from: Option<String>) -> Marker {
        let key = if from.is_some() { IMPORT } else { EXPORT };
        Marker { key, run: fastrand::u64(..), from, claimed: Claimed::new([]) }
    }

    pub fn name(&self) -> DbKey {
        DbKey { db: 0, key: self.key.into() }
    }

    pub fn text(&self) -> String {
        let from = self.from.as_ref().map_or_default(|from| format!(" {from}"));
        let dbs = self.claimed.all().into_iter().filter(|db| *db > 0).map(|db| format!("{BEFORE_DB}{db}"));
        format!("{:016x}{from}{}", self.run, dbs.collect::<String>())
    }

    /// The source and the databases that a marker's text names.
    pub fn parse(text: &str) -> (Option<&str>, Claimed) {
        let mut parts = text.split(BEFORE_DB);
        let from = parts.next().and_then(|start| Some(start.split_once(' ')?.1));
        (from, Claimed::new(parts.filter_map(|db| db.parse().ok())))
    }
}

/// The refusal of a source that has a marker. It may be incomplete, and what it lacks would be deleted from the only side
/// that has it.
pub fn unfinished(source: &str, key: &str) -> String {
    format!(
        "{source} is itself the target of a migration that has not finished. If that has ended, and clients use it, DEL {key} there"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_have_the_text_of_earlier_releases() {
        for (from, dbs, text) in [
            (Some("a:1 b:2"), vec![0, 3, 12], "00000000000000ab a:1 b:2 db=3 db=12"),
            (Some("a:1"), vec![], "00000000000000ab a:1"),
            (None, vec![3], "00000000000000ab db=3"),
        ] {
            let claimed = Claimed::new(dbs);
            assert_eq!(Marker::parse(text), (from, claimed.clone()));
            assert_eq!(Marker { run: 0xab, claimed, ..Marker::new(from.map(str::to_owned)) }.text(), text);
        }
    }
}
