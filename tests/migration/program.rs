//! A running import or export.

use haypile_tests::harness::haypile_binary;
use haypile_tests::nodes::eventually;
use std::fs;
use std::io::{ErrorKind, Write};
use std::process::{Child, Command, Stdio};
use tempfile::NamedTempFile;

/// The program, until this is dropped.
pub struct Program {
    pub child: Child,
    log: NamedTempFile,
}

impl Program {
    pub fn start(verb: &str, url: &str, arguments: &[&str]) -> Program {
        Program::run(&[&["cluster", verb, url], arguments].concat())
    }

    pub fn run(arguments: &[&str]) -> Program {
        let log = NamedTempFile::new().expect("a file");
        let out = log.reopen().expect("it exists");
        let mut command = Command::new(haypile_binary());
        command.args(arguments).stdin(Stdio::piped());
        command.stderr(out.try_clone().expect("a file can be shared")).stdout(out);
        Program { child: command.spawn().expect("it runs"), log }
    }

    pub fn text(&self) -> String {
        fs::read_to_string(&self.log).expect("it prints text")
    }

    #[track_caller]
    pub fn says(&mut self, what: &str) {
        eventually(what, || {
            let ended = self.child.try_wait().expect("it is our child");
            let text = self.text();
            assert!(text.contains(what) || ended.is_none(), "{ended:?}: {text}");
            text.contains(what)
        });
    }

    pub fn types(&mut self, line: &str) {
        let input = self.child.stdin.as_mut().expect("piped");
        // A program that is expected to fail may have done so already. What it has said is checked next.
        if let Err(error) = writeln!(input, "{line}") {
            assert_eq!(error.kind(), ErrorKind::BrokenPipe);
        }
    }

    pub fn kill9(mut self) {
        self.child.kill().expect("it is our child");
    }

    /// Waits until it says that the service can move.
    #[track_caller]
    pub fn succeeds(mut self) -> String {
        self.says("Send the clients there now");
        assert!(self.child.wait().expect("it is our child").success(), "{}", self.text());
        self.text()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have ended already.
        let _ended = self.child.kill();
        let _status = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- output of the program:\n{}", self.text());
        }
        haypile_tests::harness::assert_no_panic("the program", &self.text());
    }
}
