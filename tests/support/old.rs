//! Programs of earlier releases, for tests with nodes of both versions.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// The program of a commit or tag: HAYPILE_OLD, or built from the history of this repository, once for each target
/// directory.
pub fn program(release: &str) -> PathBuf {
    if let Some(given) = std::env::var_os("HAYPILE_OLD") {
        return given.into();
    }
    let programs = crate::programs_dir();
    let target = programs.parent().expect("it is in the target directory");
    let name = format!("haypile-{release}");
    let program = target.join("debug").join(&name);
    if program.exists() {
        return program;
    }
    let today = crate::repository();
    let source = TempDir::with_prefix("haypile-source-").expect("the temporary directory is writable");
    let archive = source.path().join("source.tar");
    let mut git = Command::new("git");
    git.arg("-C").arg(today).args(["archive", "--output"]).arg(&archive).arg(release);
    let said = git.output().expect("git is installed");
    assert!(
        said.status.success(),
        "{release} is not in the history of {}, so it cannot be built; `git fetch --unshallow` completes a shallow \
         clone: {}",
        today.display(),
        String::from_utf8_lossy(&said.stderr)
    );
    succeeds(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(source.path()));
    // Under a name of its own, it does not replace the program under test.
    let mut manifest =
        File::options().append(true).open(source.path().join("Cargo.toml")).expect("it has one");
    let main =
        ["src/haypile/main.rs", "src/main.rs"].into_iter().find(|main| source.path().join(main).exists());
    let main = main.expect("the release has a program");
    write!(manifest, "\n[[bin]]\nname = {name:?}\npath = {main:?}\n").expect("it is writable");
    let mut cargo = Command::new("cargo");
    // Cargo would take today's crates for those of the release, which have the same names and older files. It keeps
    // what was built with another wrapper apart.
    cargo.env("RUSTC_WORKSPACE_WRAPPER", today.join("tests/support/old-rustc")).env("CARGO_INCREMENTAL", "0");
    // With today's profile, the dependencies are the same and are not built again.
    let manifest = fs::read_to_string(today.join("Cargo.toml")).expect("it has one");
    let profiles = source.path().join("profiles.toml");
    fs::write(&profiles, &manifest[manifest.find("\n[profile.").expect("they come last")..])
        .expect("it is ours");
    cargo.arg("--config").arg(profiles).args(["build", "--locked", "--bin", &name]);
    // The library of `.ci/rocksdb` calls Snappy, which the first release did not link.
    if main == "src/main.rs" {
        cargo.args(["--features", "rocksdb/snappy"]);
    }
    // With the release's own .cargo/config.toml, cargo would build dependencies again, now and at the next `make`.
    cargo.arg("--manifest-path").arg(source.path().join("Cargo.toml")).current_dir(today);
    succeeds(cargo.arg("--target-dir").arg(target));
    program
}

/// Runs the command, which must succeed, and returns its output.
pub fn succeeds(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {}\n{said}", output.status);
    said
}
