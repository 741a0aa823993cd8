//! Other people's files that come into a backup's staging directory while the backup is under way.

use haypile_storage::checkpoint::manifest::NodeIdentity;
use haypile_storage::checkpoint::{BackupDir, Stage, finish, finish_in_place};
use haypile_tests::other_files::{OtherFiles, files_below};

#[test]
fn they_stay_where_they_are() {
    for is_in_place in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let stage = Stage::link(dir.path(), Vec::new(), &[("slots.toml", Vec::new())], &|| false).unwrap();
        let others = OtherFiles::put(dir.path(), &["backup.new/photo.jpg", "backup.new/shard-000/db/notes"]);
        let target = BackupDir { dir: dir.path().join("backups"), prefix: String::new(), expire_days: 0 };
        let node = NodeIdentity { id: "node".into(), shards: 0, slot_hash: "crc32".into(), slots: 1024 };
        let backup = match is_in_place {
            true => finish_in_place(stage, &target, &node, 1, "base".as_ref()),
            false => finish(stage, &target, &node, 1, &|_, _| true),
        };
        others.assert_unchanged();
        assert_eq!(files_below(&backup.unwrap()), ["backup.toml", "slots.toml"]);
    }
}
