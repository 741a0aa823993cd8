//! Building on other people's machines.
//!
//! Looks for: asking for what is installed already, going on without what is missing, a library that has grown by
//! accident, and a checkout that runs the program of another.

use haypile_tests::old::succeeds;
use haypile_tests::repository;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

/// The exit status of `.ci/library/run` with a Rust whose documentation it cannot read.
const NO_RUST: i32 = 2;

/// Whether `.ci/packages` succeeds, and what it says, where the PATH has `xz` and a compiler but no package manager.
fn packages(arguments: &[&str]) -> (bool, String) {
    let programs = tempfile::tempdir().unwrap();
    let id = succeeds(Command::new("sh").args(["-c", "command -v id"]));
    for name in ["id", "xz", "c++"] {
        symlink(id.trim(), programs.path().join(name)).unwrap();
    }
    let mut command = Command::new(repository().join(".ci/packages"));
    command.args(arguments).env_clear().env("PATH", programs.path());
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn what_is_installed_is_found_without_dpkg() {
    assert_eq!(packages(&["g++", "xz-utils"]), (true, String::new()));
}

#[test]
fn only_what_is_missing_is_asked_for() {
    let asked = packages(&["g++", "xz-utils", "no-such-tool"]);
    assert_eq!(asked, (false, "please install what Debian calls: no-such-tool\n".into()));
}

#[test]
fn the_library_has_not_grown() {
    let mut command = Command::new("chrt");
    // Merely nice, it would take time from the compactions of other tests' servers.
    command.args(["--idle", "0"]).arg(repository().join(".ci/library/run"));
    // The library grows only on purpose, and not when the manual is written anew.
    let output = command.env_remove("UPDATE_EXPECT").output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    match output.status.code() {
        Some(NO_RUST) => haypile_tests::left_out(said),
        _ => assert!(output.status.success(), "{said}"),
    }
}

#[test]
fn a_new_checkout_gets_the_dependencies_of_the_last_but_not_its_program() {
    let dir = tempfile::tempdir().unwrap();
    let write = |path: String, text: String| {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    };
    let manifest = "[package]\nname = 'haypile'\nedition = '2024'\n[dependencies]\nitoa = '1'\n[workspace]";
    // Both are older than what the first one builds.
    for name in ["first", "second"] {
        write(format!("{name}/Cargo.toml"), manifest.into());
        write(format!("{name}/src/main.rs"), format!("fn main() {{ print!({name:?}) }}"));
    }
    for name in ["first", "second"] {
        let checkout = dir.path().join(name);
        succeeds(
            Command::new(repository().join(".ci/target")).args(["target", "../last"]).current_dir(&checkout),
        );
        let mut cargo = Command::new(env!("CARGO"));
        let ran =
            cargo.args(["run", "--offline", "--target-dir=target"]).current_dir(&checkout).output().unwrap();
        assert_eq!(ran.stdout, name.as_bytes(), "{ran:?}");
        assert_eq!(
            String::from_utf8_lossy(&ran.stderr).contains("Compiling itoa"),
            name == "first",
            "{ran:?}"
        );
    }
    let mut shared = Command::new(repository().join(".ci/target"));
    let refused =
        shared.args(["../first/target", "../last"]).current_dir(dir.path().join("second")).output().unwrap();
    assert!(!refused.status.success(), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("belongs to the checkout"), "{refused:?}");
}
