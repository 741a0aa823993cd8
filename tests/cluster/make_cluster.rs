//! `make cluster`, as a newcomer uses it: what it prints is run as it stands there.

use haypile_tests::harness::{Ports, haypile_binary, installed, reserve};
use haypile_tests::nodes::eventually;
use haypile_tests::repository;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

/// The script with its nodes, until this is dropped.
struct Running {
    child: Child,
    output: BufReader<ChildStdout>,
    ports: Ports,
}

impl Running {
    fn start() -> Running {
        let ports = reserve();
        let mut command = Command::new(repository().join(".ci/cluster"));
        command.arg(haypile_binary()).env("PORT", ports.first.to_string());
        let mut child = command.stdout(Stdio::piped()).spawn().expect("bash is installed");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Running { child, output, ports }
    }

    /// What it prints up to the line that contains `last`.
    fn says(&mut self, last: &str) -> String {
        let mut text = String::new();
        while text.lines().last().is_none_or(|line| !line.contains(last)) {
            let read = self.output.read_line(&mut text).expect("it prints text");
            assert!(read > 0, "it has ended: {text}");
        }
        text
    }

    fn end(&mut self) {
        let pid = self.child.id().to_string();
        // It may have ended already.
        let _sent = Command::new("kill").args(["-INT", &pid]).stderr(Stdio::null()).status();
        self.child.wait().expect("it is our child");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.end();
    }
}

fn run(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{command}: {said}{}", String::from_utf8_lossy(&output.stderr));
    said
}

#[test]
fn what_it_prints_works() {
    if !installed("redis-cli") {
        return;
    }
    let mut running = Running::start();
    let text = running.says("Ctrl-C");
    let commands: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("    ")).collect();
    let [set, get, kill] = commands[..] else { panic!("{text}") };
    assert_eq!((&*run(set), &*run(get)), ("OK\n", "hello\n"));
    let behind = |title: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(title));
        line.unwrap_or_else(|| panic!("{title} in {text}")).trim().to_owned()
    };
    let page = behind("How they are, in a browser:");
    let address = page.trim_start_matches("http://").trim_end_matches('/');
    TcpStream::connect(address).expect("the console is there");
    let status = behind("and in the terminal:");
    assert!(run(&status).contains("all 1024 slots are served"));
    let data = behind("Logs and data:");

    run(kill);
    running.says("has ended");
    // A command waits for the new primary.
    assert_eq!((&*run(set), &*run(get)), ("OK\n", "hello\n"));
    running.says("It runs again");
    running.end();
    assert!(!Path::new(&data).exists(), "nothing is left");
    for port in running.ports.first..running.ports.first + 3 {
        // The kernel closes the sockets of a process's rings a little after its end.
        eventually("no node runs", || TcpStream::connect(("127.0.0.1", port)).is_err());
    }
}
