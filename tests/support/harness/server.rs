//! A server process for a test, on a free port and in its own directory.

use super::client::{Client, Value};
use super::ports::{self, Ports};
use crate::left_out;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::TempDir;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    Haypile,
    /// The reference server.
    Redis,
}

/// Whether haypile checks its invariants, and who sees a panic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SelfChecks {
    /// A panic fails the test when the `Server` is dropped.
    On,
    /// As in production, for measurements. A panic still fails the test.
    Off,
    /// They are on, and the test looks for panics itself.
    ReadByTest,
}

#[derive(Clone, Debug)]
pub struct Options {
    pub program: Program,
    /// Another haypile than the one under test, or another server than the system's redis-server.
    pub binary: Option<PathBuf>,
    pub shards: u16,
    pub cores: u16,
    pub memory_budget: &'static str,
    pub appendfsync: &'static str,
    /// Limit of open files; `None`: the same as this process.
    pub open_files: Option<u32>,
    /// The program that runs the server, with its arguments, such as valgrind.
    pub under: Vec<String>,
    /// Additional arguments.
    pub extra: Vec<String>,
    pub self_checks: SelfChecks,
}

impl Options {
    /// haypile with this number of shards, on at most two cores, so that the tests run on small machines.
    pub fn shards(shards: u16) -> Options {
        Options {
            program: Program::Haypile,
            binary: None,
            shards,
            cores: shards.min(2),
            memory_budget: "256MiB",
            appendfsync: "everysec",
            open_files: None,
            under: Vec::new(),
            extra: Vec::new(),
            self_checks: SelfChecks::On,
        }
    }

    /// The system's redis-server, which is 7.0 on Debian 12.
    pub fn redis() -> Options {
        Options { program: Program::Redis, ..Options::shards(1) }
    }

    /// Redis 8.8, whose replies count as right. `None` where `make test` could not install it.
    pub fn redis_8() -> Option<Options> {
        Options::installed_at(place("HAYPILE_REDIS", "redis/bin/redis-server"))
    }

    /// Valkey 9.1. `None` where `make test` could not install it.
    pub fn valkey_9() -> Option<Options> {
        Options::installed_at(place("HAYPILE_VALKEY", "valkey/bin/valkey-server"))
    }

    fn installed_at(binary: PathBuf) -> Option<Options> {
        if !binary.exists() {
            left_out(format!("{} is not installed", binary.display()));
            return None;
        }
        Some(Options { binary: Some(binary), ..Options::redis() })
    }

    pub fn appendfsync(mut self, policy: &'static str) -> Options {
        self.appendfsync = policy;
        self
    }

    pub fn memory_budget(mut self, budget: &'static str) -> Options {
        self.memory_budget = budget;
        self
    }

    pub fn with(mut self, arguments: &[&str]) -> Options {
        self.extra.extend(arguments.iter().map(|argument| argument.to_string()));
        self
    }

    /// For a test of time, memory or instructions: the server runs as in production, without its invariants.
    pub fn measured(mut self) -> Options {
        self.self_checks = SelfChecks::Off;
        self
    }

    /// Switches a fast path off, such as `write-batch`.
    pub fn without(mut self, fast_path: &str) -> Options {
        match self.under.iter_mut().find(|word| word.starts_with("HAYPILE_WITHOUT=")) {
            Some(others) => *others = format!("{others},{fast_path}"),
            None => self.under.extend(["env".to_owned(), format!("HAYPILE_WITHOUT={fast_path}")]),
        }
        self
    }

    /// Another haypile may be too old to know the flag.
    fn io_backend(&self) -> Option<String> {
        let chosen = std::env::var(IO_BACKEND).ok().filter(|_| self.binary.is_none())?;
        Some(format!("--io-backend={chosen}"))
    }

    /// Most tests of clusters rely on slots staying where they are, so nodes rebalance only if the test names the
    /// flag. Another haypile may be too old to know it.
    fn rebalancing(&self) -> Option<&'static str> {
        static IS_KNOWN: LazyLock<bool> = LazyLock::new(|| {
            let help = Command::new(haypile_binary()).args(["server", "--help"]).output().expect("it runs");
            String::from_utf8_lossy(&help.stdout).contains("--cluster-rebalance")
        });
        let names = |flag: &str| self.extra.iter().any(|word| word.split('=').next() == Some(flag));
        let is_off =
            self.binary.is_none() && names("--cluster") && !names("--cluster-rebalance") && *IS_KNOWN;
        is_off.then_some("--cluster-rebalance=no")
    }

    fn command(&self, port: u16, dir: &Path) -> Command {
        let program = match self.program {
            Program::Haypile => self.binary.clone().unwrap_or_else(haypile_binary),
            Program::Redis => self.binary.clone().unwrap_or_else(|| "redis-server".into()),
        };
        let limited = self.open_files.map(|count| ["prlimit".into(), format!("--nofile={count}:{count}")]);
        let mut words = limited.into_iter().flatten().chain(self.under.iter().cloned()).map(OsString::from);
        let mut command = Command::new(words.next().unwrap_or_else(|| program.clone().into()));
        command.args(words);
        if command.get_program() != program {
            command.arg(program);
        }
        let port_number = port;
        let port = port.to_string();
        match self.program {
            Program::Haypile => command
                .args(["server", "--bind", "127.0.0.1", "--port", &port])
                .args(["--admin-port", &(port_number + ADMIN_PORT).to_string()])
                .arg("--data-dir")
                .arg(dir)
                .args(["--shards", &self.shards.to_string(), "--cores", &self.cores.to_string()])
                .args(["--memory-budget", self.memory_budget, "--appendfsync", self.appendfsync])
                .args(self.io_backend())
                .args(self.rebalancing()),
            Program::Redis => command
                .args(["--bind", "127.0.0.1", "--port", &port])
                .arg("--dir")
                .arg(dir)
                .args(["--appendonly", "yes", "--appendfsync", self.appendfsync, "--save", ""]),
        };
        command.args(&self.extra);
        match self.self_checks {
            SelfChecks::Off => command.env_remove(KNOBS),
            _ => command.env(KNOBS, std::env::var_os(KNOBS).unwrap_or_default()),
        };
        command
    }
}

/// With this variable, such as `HAYPILE_IO_BACKEND=epoll`, all servers of the tests wait for their sockets in another way.
const IO_BACKEND: &str = "HAYPILE_IO_BACKEND";

/// With this variable, even if it is empty, servers check their invariants.
const KNOBS: &str = "HAYPILE_KNOBS";

/// Offset of the admin port: the last port of the block.
const ADMIN_PORT: u16 = 15;

/// Maximum duration of a start, including recovery.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// How much of a failed server's output to print, bytes.
const LOG_TAIL_BYTES: usize = 6_000;

pub struct Server {
    pub options: Options,
    child: Option<Child>,
    ports: Ports,
    dir: TempDir,
}

impl Server {
    /// Starts the server and waits until it answers. If it does not, fails the test and prints the server's
    /// output.
    pub fn start(options: Options) -> Server {
        let mut server = Server::prepare(options);
        server.restart();
        server
    }

    /// As `start`, with the data directory in another file system.
    pub fn start_on(data: &Path, options: Options) -> Server {
        let mut server = Server::prepare(options);
        std::os::unix::fs::symlink(data, server.data_dir()).expect("the temporary directory is writable");
        server.restart();
        server
    }

    /// A server that is not started yet: `restart` does that.
    pub fn prepare(options: Options) -> Server {
        let dir = TempDir::with_prefix("haypile-test-").expect("the temporary directory is writable");
        Server { options, child: None, ports: ports::reserve(), dir }
    }

    /// As `prepare`, for a directory that names the server's port. Only in a network namespace of the test's own.
    pub fn prepare_at(port: u16, data: &Path, options: Options) -> Server {
        let mut server = Server::prepare(options);
        server.ports.first = port;
        std::os::unix::fs::symlink(data, server.data_dir()).expect("the temporary directory is writable");
        server
    }

    /// Starts the server again on the same directory; it must end by itself with an error. Returns its output.
    pub fn refused_restart(&mut self) -> String {
        assert!(self.child.is_none(), "it is running");
        let said_before = fs::metadata(self.log_path()).map_or(0, |log| log.len()) as usize;
        self.child = Some(self.spawn());
        let status = self.wait_for_end();
        let said = fs::read(self.log_path()).expect("the log was made by the first start");
        let said = String::from_utf8_lossy(&said[said_before..]).into_owned();
        assert!(!status.success(), "it started: {said}");
        said
    }

    /// As `restart`, without waiting until it serves.
    pub fn begin_restart(&mut self) {
        assert!(self.child.is_none(), "it is running");
        self.child = Some(self.spawn());
    }

    /// Starts the server again on the same directory, after `kill9` or `terminate`.
    pub fn restart(&mut self) {
        self.begin_restart();
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.answers() {
            let ended = self.child.as_mut().and_then(|child| child.try_wait().expect("it is our child"));
            if let Some(status) = ended {
                self.child = None;
                panic!("{:?} ended at start with {status}:\n{}", self.options, self.log_tail());
            }
            assert!(Instant::now() < deadline, "no answer within {START_TIMEOUT:?}:\n{}", self.log_tail());
            sleep(Duration::from_millis(5));
        }
    }

    /// Runs a second process on the same directory and another port until it ends by itself. Returns its exit
    /// status and output.
    pub fn run_second(&self) -> (ExitStatus, String) {
        let ports = ports::reserve();
        let log = self.dir.path().join("second.log");
        let mut command = self.options.command(ports.first, &self.data_dir());
        let mut child = redirect(&mut command, &log).spawn().expect("the program can be run");
        let status = wait_or_kill(&mut child, START_TIMEOUT);
        let said = fs::read_to_string(&log).expect("the log was made above");
        assert_no_panic("the second server", &said);
        (status.unwrap_or_else(|| panic!("a second server on one directory went on:\n{said}")), said)
    }

    pub fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.ports.first))
    }

    /// Only for haypile.
    pub fn admin_address(&self) -> SocketAddr {
        SocketAddr::new(self.address().ip(), self.port() + ADMIN_PORT)
    }

    pub fn port(&self) -> u16 {
        self.ports.first
    }

    /// For two servers that do not run.
    pub fn swap_addresses(&mut self, other: &mut Server) {
        std::mem::swap(&mut self.ports, &mut other.ports);
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("it is running").id()
    }

    pub fn client(&self) -> Client {
        match Client::connect(self.address()) {
            Ok(client) => client,
            Err(e) => panic!("connecting: {e}\n{}", self.log_tail()),
        }
    }

    /// Resident memory, bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.memory_bytes("VmRSS:")
    }

    /// The most that it has been since the start.
    pub fn peak_resident_bytes(&self) -> u64 {
        self.memory_bytes("VmHWM:")
    }

    /// That without the pages of the program, which are 57 MiB in the dev profile and which the kernel can drop.
    pub fn peak_data_bytes(&self) -> u64 {
        self.peak_resident_bytes() - self.memory_bytes("RssFile:")
    }

    fn memory_bytes(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("it is running");
        let line = status.lines().find(|line| line.starts_with(field)).expect("every process has it");
        let kib: u64 = line.split_whitespace().nth(1).and_then(|n| n.parse().ok()).expect("it is a number");
        kib * 1024
    }

    /// Whether the process is still running.
    pub fn alive(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().expect("it is our child").is_none())
    }

    pub fn kill9(&mut self) {
        let mut child = self.child.take().expect("it is running");
        child.kill().expect("it is our child");
        child.wait().expect("it is our child");
    }

    /// As `kill9`, for a process that may have ended or never begun.
    pub fn end(&mut self) {
        if self.child.is_some() {
            self.kill9();
        }
    }

    /// Sends SIGTERM and waits for the process to end, which must be with success.
    pub fn terminate(&mut self) {
        self.signal("TERM");
        let status = self.wait_for_end();
        assert!(status.success(), "SIGTERM: {status}\n{}", self.log_tail());
    }

    /// Waits until the process has ended by itself.
    pub fn wait_for_end(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("it is running");
        match wait_or_kill(&mut child, STOP_TIMEOUT) {
            Some(status) => status,
            None => panic!("it did not end within {STOP_TIMEOUT:?}\n{}", self.log_tail()),
        }
    }

    pub fn signal(&self, name: &str) {
        signal(self.pid(), name);
        // Threads on other CPUs continue for a moment.
        while name == "STOP" && !self.is_stopped() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn is_stopped(&self) -> bool {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.pid())).expect("the process is there");
        let stat = |task: std::io::Result<fs::DirEntry>| fs::read_to_string(task?.path().join("stat"));
        // The name of the thread, in parentheses, may contain anything.
        let stopped = |stat: String| stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'));
        // A thread that has ended meanwhile counts as stopped.
        tasks.map(stat).all(|stat| stat.map_or(true, stopped))
    }

    /// The end of the server's output since its first start, without the lines that are meant for the stress test.
    pub fn log_tail(&self) -> String {
        self.log_tail_of(LOG_TAIL_BYTES)
    }

    /// As `log_tail`, with about so many bytes.
    pub fn log_tail_of(&self, bytes: usize) -> String {
        let (log, mut tail) = (self.log(), String::new());
        let marks = [" agreed: ", " sometimes: ", " acknowledged: ", " truncated: "];
        let is_for_people =
            |line: &&str| !(line.contains(" INFO ") && marks.iter().any(|mark| line.contains(mark)));
        for line in log.split_inclusive('\n').rev().filter(is_for_people) {
            tail.insert_str(0, line);
            if tail.len() >= bytes {
                break;
            }
        }
        tail
    }

    fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path()).unwrap_or_default()).into_owned()
    }

    pub fn log_path(&self) -> PathBuf {
        self.dir.path().join("server.log")
    }

    fn spawn(&self) -> Child {
        fs::create_dir_all(self.data_dir()).expect("the temporary directory is writable");
        let mut command = self.options.command(self.port(), &self.data_dir());
        match redirect(&mut command, &self.log_path()).spawn() {
            Ok(child) => child,
            Err(e) => panic!("{:?}: {e}", command.get_program()),
        }
    }

    /// Whether it has started.
    pub fn answers(&self) -> bool {
        let ping = || -> io::Result<Value> { Client::connect(self.address())?.call(&[b"PING".to_vec()]) };
        match ping() {
            // A request for the password is an answer too.
            Ok(reply) => !reply.error_text().starts_with("LOADING"),
            Err(_) => false,
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have ended by itself already.
            let _ended = child.kill();
            let _status = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- output of {:?}:\n{}", self.options, self.log_tail());
        }
        if self.options.self_checks != SelfChecks::ReadByTest {
            assert_no_panic(&format!("the server at port {}", self.port()), &self.log());
        }
    }
}

/// Fails if a program's output has a panic, which a failover, a restart or an expected error may have hidden from the
/// test. If that is failing already, only prints it.
pub fn assert_no_panic(program: &str, output: &str) {
    let Some(at) = output.find("panicked at ") else { return };
    let backtrace: Vec<&str> = output[at..].lines().take(30).collect();
    let text = format!("{program} has {}", backtrace.join("\n"));
    assert!(std::thread::panicking(), "{text}");
    eprintln!("--- {text}");
}

fn redirect<'c>(command: &'c mut Command, log: &Path) -> &'c mut Command {
    let log =
        File::options().create(true).append(true).open(log).expect("the temporary directory is writable");
    let again = log.try_clone().expect("a file can be shared");
    command.stdin(Stdio::null()).stdout(log).stderr(again)
}

/// `None` if the process had to be killed.
pub fn wait_or_kill(child: &mut Child, limit: Duration) -> Option<ExitStatus> {
    let deadline = Instant::now() + limit;
    loop {
        let status = child.try_wait().expect("it is our child");
        if status.is_some() {
            return status;
        }
        if Instant::now() >= deadline {
            child.kill().expect("it is our child");
            child.wait().expect("it is our child");
            return None;
        }
        sleep(Duration::from_millis(5));
    }
}

/// The program under test: HAYPILE_BIN, or else the one that cargo has built for the workspace.
pub fn haypile_binary() -> PathBuf {
    if let Some(given) = std::env::var_os("HAYPILE_BIN") {
        return given.into();
    }
    let built = crate::programs_dir().join("haypile");
    assert!(built.exists(), "{} is not built: run `cargo build` first", built.display());
    built
}

/// What `make test` installs: at the place that this variable names, or in the cache directory.
pub fn prepared(variable: &str, name: &str) -> PathBuf {
    let path = place(variable, name);
    assert!(std::env::var_os(variable).is_some() || path.exists(), "`make test` makes {}", path.display());
    path
}

/// As `prepared`, for what may be missing.
pub fn place(variable: &str, name: &str) -> PathBuf {
    if let Some(given) = std::env::var_os(variable) {
        return given.into();
    }
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    cache.or(home).expect("HOME is set").join("haypile").join(name)
}

/// Sends a signal to a process that this test has started.
pub fn signal(pid: u32, name: &str) {
    let sent = Command::new("kill").arg(format!("-{name}")).arg(pid.to_string()).status();
    assert!(sent.expect("kill is installed").success(), "SIG{name}");
}

/// Whether a program is installed. If not, the test counts as [left out](left_out()).
#[track_caller]
pub fn installed(program: &str) -> bool {
    let ran = Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    if ran.is_err() {
        left_out(format!("{program} is not installed"));
    }
    ran.is_ok()
}

/// Raises this process's limit of open files, which the servers inherit.
pub fn raise_open_files(count: u32) {
    let limit = format!("--nofile={count}:");
    let raised = Command::new("prlimit").args(["--pid", &std::process::id().to_string(), &limit]).output();
    let raised = raised.expect("prlimit (util-linux) is installed");
    assert!(raised.status.success(), "{}", String::from_utf8_lossy(&raised.stderr));
}
