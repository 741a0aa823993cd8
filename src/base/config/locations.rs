//! Checks where a cluster is to store its archive and its scheduled backups.

use super::Config;
use std::path::Path;

fn all(config: &Config) -> [(&'static str, &String); 2] {
    [("cluster-archive", &config.cluster_archive), ("cluster-backup", &config.cluster_backup)]
}

/// The name of one that differs. All keys go there, so the right to CONFIG SET is not enough to change it, or to keep
/// tables from it.
pub(super) fn changed(before: &Config, next: &Config) -> Option<&'static str> {
    if before.cluster_backup_skip_tables != next.cluster_backup_skip_tables {
        return Some("cluster-backup-skip-tables");
    }
    all(before).into_iter().zip(all(next)).find(|(before, next)| before != next).map(|((name, _), _)| name)
}

/// An error has the name of the parameter.
pub(super) fn check(config: &Config) -> Result<(), (&'static str, String)> {
    for (name, location) in all(config) {
        let is_bucket =
            location.strip_prefix("s3://").is_some_and(|rest| !rest.is_empty() && !rest.starts_with('/'));
        let why = match () {
            () if location.is_empty() => continue,
            () if config.cluster.is_empty() => "this node is in no cluster",
            () if !is_bucket && !location.starts_with('/') => {
                "it must be s3://BUCKET/PREFIX or an absolute path"
            }
            () if Path::new(&config.cluster_archive) == Path::new(&config.cluster_backup) => {
                "the archive and the backups need two locations"
            }
            () => continue,
        };
        return Err((name, why.into()));
    }
    Ok(())
}
