//! Libraries that change what a server's calls of libc do.

use std::fs;
use std::process::Command;
use tempfile::TempDir;

/// Compiles C source in a directory of its own. Returns that, and the words that run a command with the library.
pub fn preload(source: &str) -> (TempDir, Vec<String>) {
    let dir = TempDir::new().expect("the temporary directory is writable");
    fs::write(dir.path().join("preload.c"), source).expect("it is ours");
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o", "preload.so", "preload.c"]).current_dir(&dir);
    assert!(compile.status().expect("what links the tests can be run").success());
    let under = vec!["env".into(), format!("LD_PRELOAD={}/preload.so", dir.path().display())];
    (dir, under)
}

/// Storing a cluster's map, or the node's roles, takes 0.6 s longer, as on a busy disk.
pub const SLOW_MAP_FILE: &str = r#"
    #include <fcntl.h>
    #include <stdio.h>
    #include <string.h>
    #include <unistd.h>
    int rename(const char *from, const char *to) {
        if (strstr(to, "slots.toml") || strstr(to, "cluster.json")) usleep(600000);
        return renameat(AT_FDCWD, from, AT_FDCWD, to);
    }
"#;
