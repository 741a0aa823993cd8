//! A wall clock for a server that a test can set ahead.

use crate::preload::preload;
use std::fs::File;
use tempfile::TempDir;

/// The length of the file `AHEAD` is the number of seconds.
const LIBRARY: &str = r#"
    #include <stdlib.h>
    #include <sys/stat.h>
    #include <sys/syscall.h>
    #include <time.h>
    #include <unistd.h>
    int clock_gettime(clockid_t clock, struct timespec *time) {
        struct stat ahead;
        int result = syscall(SYS_clock_gettime, clock, time);
        if (clock == CLOCK_REALTIME && stat(getenv("AHEAD"), &ahead) == 0) time->tv_sec += ahead.st_size;
        return result;
    }
"#;

pub struct Clock(TempDir, Vec<String>);

impl Clock {
    pub fn ahead_by(seconds: u64) -> Clock {
        let (dir, mut under) = preload(LIBRARY);
        under.push(format!("AHEAD={}/ahead", dir.path().display()));
        let clock = Clock(dir, under);
        clock.set_ahead(seconds);
        clock
    }

    pub fn set_ahead(&self, seconds: u64) {
        let file = File::options().append(true).create(true).open(self.0.path().join("ahead"));
        file.and_then(|file| file.set_len(seconds)).expect("it is ours");
    }

    /// The words that run a command with this clock.
    pub fn under(&self) -> Vec<String> {
        self.1.clone()
    }
}
