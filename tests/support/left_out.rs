//! The one way for a test to say that it checks less than it should, because this machine lacks something.

use std::env::var_os;
use std::fmt::Display;
use std::fs::File;
use std::io::Write;

/// Set by `.ci/run`: nothing may be left out.
pub const COMPLETE: &str = "HAYPILE_COMPLETE";

/// Set by `.ci/tests`: the file with the list that it prints after the tests.
const LIST: &str = "HAYPILE_LEFT_OUT";

/// Fails the test under `.ci/run`. Otherwise puts the test on the list with which `make test` ends.
#[track_caller]
pub fn left_out(why: impl Display) {
    let why = why.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(var_os(COMPLETE).is_none(), "{COMPLETE} is set, so nothing may be left out, but {why}");
    // A thread that the test has started has no name. The arguments of the process name the test, too.
    let of_process = || std::env::args().skip(1).find(|word| !word.starts_with('-'));
    let test = std::thread::current().name().map(str::to_owned).or_else(of_process).unwrap_or_default();
    let line = format!("{why}: {test}\n");
    eprint!("left out, because {line}");
    if let Some(list) = var_os(LIST) {
        // One write, because other tests append at the same time.
        let written =
            File::options().append(true).open(list).and_then(|mut to| to.write_all(line.as_bytes()));
        written.expect("the list is writable");
    }
}
