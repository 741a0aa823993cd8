//! What the host grants and asks for: locked memory, networks, the memory of control groups, and a supervisor that
//! wants to know how far the server is.

use haypile_tests::args;
use haypile_tests::clock::Clock;
use haypile_tests::harness::{Client, Value, free_address, haypile_binary, prepared};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const WAIT: Duration = Duration::from_secs(60);

/// A server that is started by another program, which grants it less than this test has.
struct Started {
    child: Child,
    address: SocketAddr,
    dir: TempDir,
}

impl Started {
    /// `by`: a program and its arguments, which ends by running what follows.
    fn new(by: &[&str], arguments: &[&str], change: impl FnOnce(&mut Command)) -> Started {
        let dir = TempDir::with_prefix("haypile-test-").expect("the temporary directory is writable");
        let address = free_address();
        let log = fs::File::create(dir.path().join("log")).expect("the temporary directory is writable");
        let mut command = Command::new(by.first().map_or(haypile_binary(), |program| program.into()));
        if let Some((_, rest)) = by.split_first() {
            command.args(rest).arg(haypile_binary());
        }
        command.args(["server", "--admin-bind", "", "--port", &address.port().to_string(), "--data-dir"]);
        command.arg(dir.path().join("data")).args(arguments).env("PORT", address.port().to_string());
        change(&mut command);
        let out = log.try_clone().expect("a file can be shared");
        let child = command.stdin(Stdio::null()).stdout(out).stderr(log).spawn();
        Started { child: child.expect("the program can be run"), address, dir }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("it was made above")
    }

    fn client(&mut self) -> Client {
        let end = Instant::now() + WAIT;
        loop {
            match Client::connect(self.address) {
                Ok(client) => return client,
                Err(error) => assert!(Instant::now() < end, "{error}: {}", self.log()),
            }
            assert!(self.child.try_wait().expect("it is our child").is_none(), "it ended: {}", self.log());
            sleep(Duration::from_millis(10));
        }
    }

    fn wait(&mut self) -> ExitStatus {
        let end = Instant::now() + WAIT;
        loop {
            if let Some(status) = self.child.try_wait().expect("it is our child") {
                return status;
            }
            assert!(Instant::now() < end, "it goes on: {}", self.log());
            sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ended = self.child.kill();
        let _status = self.child.wait();
    }
}

/// Whether this succeeds; what a test needs of the host may not be granted everywhere.
fn works(program: &str, arguments: &[&str]) -> bool {
    let run = Command::new(program).args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).status();
    let works = run.is_ok_and(|status| status.success());
    if !works {
        haypile_tests::left_out(format!("{program} {} fails here", arguments.join(" ")));
    }
    works
}

/// Linux counts rings as locked memory from 6.14 on, except root's.
fn counts_rings() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux has it");
    release.split('.').take(2).flat_map(str::parse).collect::<Vec<u32>>() >= vec![6, 14]
}

fn with_locked_memory(bytes: u64, arguments: &str) -> Started {
    let as_user = ["setpriv", "--bounding-set=-ipc_lock", "--inh-caps=-ipc_lock"];
    let (is_root, limit) = (rustix::process::geteuid().is_root(), format!("--memlock={bytes}:{bytes}"));
    let by = [&["prlimit", &limit][..], if is_root { &as_user } else { &[] }].concat();
    Started::new(&by, &arguments.split(' ').collect::<Vec<_>>(), |_| {})
}

/// One after the other, since the kernel counts the rings of all processes of a user together.
#[test]
fn cores_make_do_with_the_locked_memory_or_say_what_they_need() {
    let serves_with = |mut server: Started, backend: &str, warning: &str| {
        assert_eq!(server.client().ask("SET k v"), Value::ok(), "{}", server.log());
        if counts_rings() {
            assert!(server.client().info_text().contains(&format!("multiplexing_api:{backend}")));
            assert!(server.log().contains(warning) && server.log().contains("ulimit -l"), "{}", server.log());
        }
    };
    let many = "--cores 64 --memory-budget 1GiB";
    serves_with(with_locked_memory(8 << 20, many), "io_uring", "the cores use small rings");
    serves_with(with_locked_memory(1 << 20, many), "epoll", "the cores use epoll");
    if !counts_rings() {
        return;
    }
    let demanding = "--cores 24 --memory-budget 256MiB --io-backend io_uring";
    let mut refused = with_locked_memory(1 << 20, demanding);
    assert_eq!(refused.wait().code(), Some(1), "no supervisor should try again: {}", refused.log());
    let said = refused.log();
    let needed = said.split("need ").nth(1).and_then(|rest| rest.split(':').next()?.parse().ok());
    let needed: u64 = needed.unwrap_or_else(|| panic!("{said}"));
    assert!(said.contains("ulimit -l") && !refused.dir.path().join("data/shard-000").exists(), "{said}");
    serves_with(with_locked_memory(needed, demanding), "io_uring", "the cores use small rings");
}

#[test]
fn code_is_kept_in_memory_where_that_is_allowed_and_nothing_else_is() {
    let by: &[&str] = if may_lock_all() { &[] } else { &["prlimit", "--memlock=1073741824"] };
    if !by.is_empty() && !works(by[0], &[by[1], "true"]) {
        return;
    }
    let mut server = Started::new(by, &["--cores", "1", "--memory-budget", "128MiB"], |_| {});
    assert_eq!(server.client().ask("SET k v"), Value::ok(), "{}", server.log());
    let maps = fs::read_to_string(format!("/proc/{}/smaps", server.child.id())).unwrap();
    let (mut of, mut code) = ("", 0);
    for line in maps.lines() {
        match line.strip_prefix("VmFlags:") {
            Some(flags) if flags.contains(" ex ") && of.contains('/') => {
                assert!(flags.contains(" lo "), "{of}: {flags}");
                code += 1;
            }
            Some(flags) => assert!(!flags.contains(" wr ") || !flags.contains(" lo "), "{of}: {flags}"),
            None if !line.starts_with(char::is_uppercase) => of = line,
            None => {}
        }
    }
    assert!(code > 0, "{maps}");
}

fn may_lock_all() -> bool {
    const CAP_IPC_LOCK: u64 = 1 << 14;
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let granted = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap();
    // Those of another user namespace do not count.
    let is_first_namespace =
        fs::read_to_string("/proc/self/uid_map").map_or(true, |map| map.contains("4294967295"));
    is_first_namespace && u64::from_str_radix(granted.trim(), 16).unwrap() & CAP_IPC_LOCK != 0
}

/// Refuses io_uring_setup, io_uring_enter and io_uring_register (425 to 427 on all processors) with EPERM, as containers
/// do, and becomes the program that follows.
const WITHOUT_RINGS: &str = r#"
import ctypes, os, struct, sys
NO_NEW_PRIVS, SECCOMP, FILTER = 38, 22, 2
LOAD, AT_LEAST, ABOVE, RETURN = 0x20, 0x35, 0x25, 0x06
ALLOW, REFUSE = 0x7FFF0000, 0x00050001
steps = [(LOAD, 0, 0, 0), (AT_LEAST, 0, 2, 425), (ABOVE, 1, 0, 427), (RETURN, 0, 0, REFUSE), (RETURN, 0, 0, ALLOW)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
program = ctypes.create_string_buffer(struct.pack("HP", len(steps), ctypes.addressof(code)))
libc = ctypes.CDLL(None)
assert libc.prctl(NO_NEW_PRIVS, 1, 0, 0, 0) == 0
assert libc.prctl(SECCOMP, FILTER, program, 0, 0) == 0
os.execvp(sys.argv[1], sys.argv[1:])
"#;

#[test]
fn a_server_that_may_not_have_rings_serves_with_epoll() {
    let python = prepared("HAYPILE_PYTHON", "venv/bin/python");
    let by = [python.to_str().expect("a plain path"), "-c", WITHOUT_RINGS];
    let mut server = Started::new(&by, &["--cores", "2", "--memory-budget", "256MiB"], |_| {});
    let mut client = server.client();
    // Keys of both cores, and values that neither a buffer nor a socket holds.
    let value = vec![b'x'; 20 << 20];
    for key in 0..8 {
        assert_eq!(client.call(&args!["SET", format!("key:{key}"), value]).expect("it serves"), Value::ok());
    }
    for key in 0..8 {
        let read = client.call(&args!["GET", format!("key:{key}")]).expect("it serves");
        assert!(read.bytes() == Some(&value[..]), "key:{key}");
    }
    let said = client.ask("INFO server").said();
    assert!(said.contains("multiplexing_api:epoll"), "{said}");
    assert_eq!(client.ask("CONFIG GET io-backend").items()[1], Value::bulk("epoll"));
    let why: Vec<_> = server.log().lines().filter(|line| line.contains("epoll")).map(str::to_owned).collect();
    assert!(why.len() == 1 && why[0].contains("io_uring is not allowed"), "{}", server.log());
    // Who wants rings and nothing else is told what to do.
    let mut refused = Started::new(&by, &["--cores", "1", "--io-backend", "io_uring"], |_| {});
    assert_eq!(refused.wait().code(), Some(1));
    assert!(refused.log().contains("io_uring is not allowed"), "{}", refused.log());
}

#[test]
fn a_supervisor_is_told_when_the_server_is_ready_and_when_it_stops() {
    for command in ["", "SHUTDOWN"] {
        let dir = TempDir::new().expect("the temporary directory is writable");
        let socket = dir.path().join("notify");
        let supervisor = UnixDatagram::bind(&socket).expect("a socket");
        supervisor.set_read_timeout(Some(WAIT)).expect("a time is accepted");
        let heard = || {
            let mut text = [0; 100];
            let length = supervisor.recv(&mut text).expect("it is told in time");
            String::from_utf8_lossy(&text[..length]).into_owned()
        };
        let mut server = Started::new(&[], &["--cores", "1"], |command| {
            command.env("NOTIFY_SOCKET", &socket);
        });
        assert_eq!(heard(), "READY=1");
        let mut client = Client::connect(server.address).expect("it is ready");
        assert_eq!(client.ask("SET k v"), Value::ok());
        match command {
            "" => assert!(works("kill", &["-TERM", &server.child.id().to_string()])),
            _ => client.send(&args![command]).expect("the server reads"),
        }
        assert_eq!(heard(), "STOPPING=1");
        assert!(server.wait().success(), "{}", server.log());
    }
}

/// The limit is that of a group around the server's own.
#[test]
fn the_memory_budget_is_a_quarter_of_what_the_control_group_may_use() {
    let name = format!("haypile-test-{}", std::process::id());
    let groups = [("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max")];
    let made = groups.iter().find_map(|(root, limit)| {
        let group = Path::new(root).join(&name);
        fs::create_dir(&group).ok()?;
        let group = Group(group);
        fs::write(group.0.join(limit), "536870912").ok()?;
        fs::create_dir(group.0.join("unit")).ok()?;
        Some(group)
    });
    let Some(group) = made else {
        haypile_tests::left_out("no control group with a memory limit can be made here");
        return;
    };
    let enter = format!("echo $$ > {}/unit/cgroup.procs && exec \"$@\"", group.0.display());
    let mut server = Started::new(&["sh", "-c", &enter, "sh"], &["--cores", "1"], |_| {});
    let mut client = server.client();
    assert_eq!(client.ask("CONFIG GET maxmemory").items()[1], Value::bulk("134217728"));
}

/// A control group for a test.
struct Group(std::path::PathBuf);

impl Drop for Group {
    fn drop(&mut self) {
        // The server has ended before, but the kernel may still be busy with it.
        let end = Instant::now() + WAIT;
        for group in [self.0.join("unit"), self.0.clone()] {
            while fs::remove_dir(&group).is_err() && group.exists() && Instant::now() < end {
                sleep(Duration::from_millis(10));
            }
        }
    }
}

/// In a network of its own, where the machine has an address beside 127.0.0.1.
const IN_A_NETWORK: &str = r#"
    ip link set lo up && ip address add 192.0.2.1/32 dev lo || exit 1
    "$@" &
    server=$!
    ask() {
        exec 3<>"/dev/tcp/$1/$PORT" && printf 'PING\r\n' >&3 && IFS= read -r -t 20 line <&3 && echo "$1: $line"
    }
    until ask 127.0.0.1 2>/dev/null; do kill -0 $server || exit 1; sleep 0.05; done
    ask 192.0.2.1
    kill $server
    wait $server
"#;

#[test]
fn a_file_of_redis_without_a_password_opens_the_data_to_this_machine_only() {
    let unshare = ["unshare", "--map-root-user", "--net"];
    if !works(unshare[0], &[&unshare[1..], &["true"]].concat()) {
        return;
    }
    let denied = "-DENIED Redis is running in protected mode because";
    for (text, answer) in [
        ("bind 0.0.0.0\nprotected-mode yes\n", denied),
        ("bind 0.0.0.0\n", denied),
        ("", denied),
        ("bind 0.0.0.0\nprotected-mode no\n", "+PONG"),
        ("bind 0.0.0.0\nrequirepass x\n", "-NOAUTH"),
    ] {
        let dir = TempDir::new().expect("the temporary directory is writable");
        let file = dir.path().join("redis.conf");
        fs::write(&file, format!("maxmemory 128mb\n{text}")).expect("it can be written");
        let by = [&unshare[..], &["bash", "-c", IN_A_NETWORK, "bash"]].concat();
        let arguments = ["--cores", "1", "-c", file.to_str().expect("a plain path")];
        let mut server = Started::new(&by, &arguments, |_| {});
        server.wait();
        let said = server.log();
        assert!(said.contains(&format!("192.0.2.1: {answer}")), "{text}: {said}");
    }
}

#[test]
fn a_clock_that_is_set_ahead_changes_no_interval() {
    let clock = Clock::ahead_by(0);
    let under = clock.under();
    let under: Vec<&str> = under.iter().map(String::as_str).collect();
    let mut server = Started::new(&under, &["--cores", "1", "--timeout", "60"], |_| {});
    let (mut idle, mut client) = (server.client(), server.client());
    let seconds =
        |reply: &Value| reply.items()[0].bytes().map(|text| String::from_utf8_lossy(text).into_owned());
    let before: u64 = seconds(&client.ask("TIME")).and_then(|text| text.parse().ok()).expect("a number");
    assert_eq!(idle.ask("PING"), Value::Simple("PONG".into()));
    clock.set_ahead(3600);
    // The server looks for idle clients every second.
    sleep(Duration::from_millis(2_500));
    let after: u64 = seconds(&client.ask("TIME")).and_then(|text| text.parse().ok()).expect("a number");
    assert!(after >= before + 3600, "the clock was set: {before}, {after}");
    assert_eq!(idle.ask("PING"), Value::Simple("PONG".into()), "it was idle for two seconds");
    assert!(client.info("uptime_in_seconds") < 600);
    let list = client.ask("CLIENT LIST").said();
    for field in ["age=", "idle="] {
        let values = list.split(' ').filter_map(|word| word.strip_prefix(field)?.parse::<u64>().ok());
        assert!(values.clone().count() >= 2 && values.max() < Some(600), "{list}");
    }
}
