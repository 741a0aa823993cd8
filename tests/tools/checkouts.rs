//! Checkouts that share a target directory: one that runs the program of another, or builds its own each time.

use haypile_tests::repository;
use std::fs;
use std::process::Command;

#[test]
fn each_checkout_runs_its_own_program() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("target");
    for name in ["first", "second"] {
        let checkout = dir.path().join(name);
        for folder in ["src", "bench-harness", "tests"] {
            fs::create_dir_all(checkout.join(folder)).unwrap();
        }
        fs::write(checkout.join("Cargo.toml"), "[package]\nname = 'program'\nedition = '2024'\n[workspace]")
            .unwrap();
        fs::write(checkout.join("src/main.rs"), format!("fn main() {{ print!({name:?}) }}")).unwrap();
    }
    let mut without_make = Command::new(env!("CARGO"));
    without_make
        .args(["build", "--offline", "--target-dir"])
        .arg(&target)
        .current_dir(dir.path().join("first"));
    assert!(without_make.status().unwrap().success());
    for (name, is_built) in [("second", true), ("first", true), ("first", false), ("second", true)] {
        let checkout = dir.path().join(name);
        let noted =
            Command::new(repository().join(".ci/checkout")).arg(&target).current_dir(&checkout).status();
        assert!(noted.unwrap().success());
        let mut cargo = Command::new(env!("CARGO"));
        let ran = cargo
            .args(["run", "--offline", "--target-dir"])
            .arg(&target)
            .current_dir(&checkout)
            .output()
            .unwrap();
        assert_eq!(ran.stdout, name.as_bytes(), "{ran:?}");
        assert_eq!(String::from_utf8_lossy(&ran.stderr).contains("Compiling"), is_built, "{ran:?}");
    }
}

#[test]
fn make_notes_the_checkout_before_it_builds() {
    for goal in ["build", "serve", "test", "check", "sim"] {
        let planned =
            Command::new("make").args(["--dry-run", goal]).current_dir(repository()).output().unwrap();
        let plan = String::from_utf8_lossy(&planned.stdout);
        let (before_cargo, _) = plan.split_once("cargo ").unwrap_or_else(|| panic!("{planned:?}"));
        assert!(before_cargo.contains(".ci/checkout "), "{goal}: {plan}");
    }
}
