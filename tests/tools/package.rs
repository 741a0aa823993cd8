//! The Debian package on a copy of this machine's system, which nothing else sees: that of an earlier release is
//! installed, upgraded while clients write, removed and purged.

use haypile_tests::harness::{Client, Value, haypile_binary, installed};
use haypile_tests::{args, repository};
use std::ffi::OsStr;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// Where the configuration of the package has it serve.
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9221);
const WAIT: Duration = Duration::from_secs(60);
const WRITERS: usize = 4;

/// The directory with the packages, for the process that runs on its own.
const PACKAGES: &str = "HAYPILE_TEST_PACKAGES";

/// Namespaces in which this process is alone. What it has started ends with it.
const ALONE: [&str; 5] = ["--mount", "--net", "--pid", "--fork", "--kill-child"];

/// Makes $1/root a copy of the system, which keeps changes in memory. $2 stands in for systemd.
const COPY: &str = r#"
    set -e
    ip link set lo up
    mount -t tmpfs tmpfs "$1"
    mkdir "$1/changes" "$1/work" "$1/root"
    mount -t overlay overlay -o "lowerdir=/,upperdir=$1/changes,workdir=$1/work" "$1/root"
    cd "$1/root"
    mount -t proc -o ro proc proc
    mount -t sysfs -o ro sysfs sys
    mount -t tmpfs tmpfs run
    mount -t tmpfs tmpfs dev
    cp -a /dev/null /dev/full /dev/random /dev/urandom /dev/zero dev
    ln -s /proc/self/fd dev/fd
    # What tells the package's scripts that systemd runs, and lets them start services.
    mkdir -p run/systemd/system
    rm -f usr/sbin/policy-rc.d
    # The index of all manual pages is not made anew each time.
    rm -f var/lib/man-db/auto-update
    cp --remove-destination "$2" usr/bin/systemctl
"#;

fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {}\n{said}", output.status);
    said
}

struct System {
    dir: PathBuf,
}

impl System {
    /// In a new directory, which can only be removed when this process has ended.
    fn copy(dir: PathBuf) -> System {
        fs::create_dir(&dir).expect("the temporary directory is writable");
        let systemctl = repository().join("tests/package/systemctl");
        run(Command::new("sh").args(["-c", COPY, "sh"]).arg(&dir).arg(systemctl));
        System { dir }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.join("root").join(path)
    }

    /// Runs a program in the copy.
    fn run<A: AsRef<OsStr>>(&self, arguments: &[A]) -> String {
        let mut command = Command::new("chroot");
        command.arg(self.path("")).args(arguments);
        run(command.env("DEBIAN_FRONTEND", "noninteractive").env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin"))
    }

    fn install(&self, packages: &Path, revision: &str) {
        let number = format!("-{revision}_");
        let files = fs::read_dir(packages).expect("it was made").map(|file| file.expect("readable").path());
        let is_package = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "deb");
        let of_revision = |path: &PathBuf| path.to_string_lossy().contains(&number);
        let package = files.filter(is_package).find(of_revision).expect("it was made");
        fs::copy(package, self.path("new.deb")).expect("there is room");
        self.run(&["dpkg", "--install", "/new.deb"]);
    }

    /// A client, as soon as the service serves.
    fn client(&self) -> Client {
        let end = Instant::now() + WAIT;
        loop {
            match Client::connect(ADDRESS) {
                Ok(client) => return client,
                Err(error) => assert!(Instant::now() < end, "{error}: {}", self.log()),
            }
            sleep(Duration::from_millis(20));
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("run/haypile.log")).unwrap_or_else(|error| error.to_string())
    }
}

/// Counts a key up, also over restarts. What was acknowledged must still be there after each of them.
fn count(key: &str, ended: &AtomicBool, total: &AtomicUsize) -> i64 {
    let (mut client, mut counted, mut asked) = (None, 0, 0);
    while !ended.load(Ordering::Relaxed) {
        let Some(mut connected) = client.take().or_else(|| Client::connect(ADDRESS).ok()) else {
            sleep(Duration::from_millis(5));
            continue;
        };
        asked += 1;
        if let Ok(Value::Int(now)) = connected.call(&args!["INCR", key]) {
            assert!(now > counted && now <= asked, "{key}: {now} after {counted}, asked {asked} times");
            (client, counted) = (Some(connected), now);
            total.fetch_add(1, Ordering::Relaxed);
            // The package's scripts need the CPUs too.
            sleep(Duration::from_millis(1));
        }
    }
    counted
}

fn upgrade_under_load(system: &System, packages: &Path) {
    let (ended, total) = (AtomicBool::new(false), AtomicUsize::new(0));
    let more = |count: usize| {
        let (from, end) = (total.load(Ordering::Relaxed), Instant::now() + WAIT);
        while total.load(Ordering::Relaxed) < from + count {
            assert!(Instant::now() < end, "clients cannot write: {}", system.log());
            sleep(Duration::from_millis(10));
        }
    };
    thread::scope(|scope| {
        let (ended, total) = (&ended, &total);
        let start = |writer| scope.spawn(move || count(&format!("count{writer}"), ended, total));
        let writers: Vec<_> = (0..WRITERS).map(start).collect();
        more(1_000);
        system.install(packages, "2");
        more(1_000);
        ended.store(true, Ordering::Relaxed);
        let mut client = system.client();
        for (writer, counted) in writers.into_iter().enumerate() {
            let counted = counted.join().expect("nothing is lost");
            assert_eq!(client.ask(&format!("GET count{writer}")), Value::bulk(counted.to_string()));
        }
    });
}

fn live_of_a_package(packages: &Path) {
    let system = System::copy(packages.join("system"));
    let begun = Instant::now();
    system.install(packages, "1");
    let mut client = system.client();
    assert_eq!(client.ask("SET greeting hello"), Value::ok());
    println!("from dpkg --install to the first SET: {:.1} s", begun.elapsed().as_secs_f64());
    // The service may write its configuration, and an upgrade leaves it as it is.
    assert_eq!(client.ask("CONFIG SET maxclients 1234"), Value::ok());
    assert_eq!(client.ask("CONFIG REWRITE"), Value::ok());
    let first = client.info("process_id");
    upgrade_under_load(&system, packages);
    let mut client = system.client();
    assert_ne!(client.info("process_id"), first, "the new version runs");
    assert_eq!(client.ask("CONFIG GET maxclients").items()[1], Value::bulk("1234"));

    system.run(&["dpkg", "--remove", "haypile"]);
    assert!(Client::connect(ADDRESS).is_err(), "it still serves");
    assert!(!system.path("usr/bin/haypile").exists());
    assert!(system.path("etc/haypile/haypile.toml").exists(), "only a purge removes it");
    let said = system.run(&["dpkg", "--purge", "haypile"]);
    assert!(said.contains("still in /var/lib/haypile"), "{said}");
    assert!(!system.path("etc/haypile").exists());

    system.install(packages, "2");
    assert_eq!(system.client().ask("GET greeting"), Value::bulk("hello"));
    let answer = "echo haypile haypile/delete-data boolean true | debconf-set-selections";
    system.run(&["sh", "-c", answer]);
    system.run(&["dpkg", "--purge", "haypile"]);
    assert!(Client::connect(ADDRESS).is_err(), "it still serves");
    assert!(!system.path("var/lib/haypile").exists(), "the answer was to delete it");
}

#[test]
#[ignore = "makes two packages, as root: make test-long"]
fn a_package_serves_is_upgraded_under_load_and_goes() {
    if let Some(packages) = std::env::var_os(PACKAGES) {
        return live_of_a_package(Path::new(&packages));
    }
    let can_be_alone = Command::new("unshare").args(ALONE).arg("true").stderr(Stdio::null()).status();
    if !can_be_alone.is_ok_and(|status| status.success()) {
        haypile_tests::left_out("it needs root, and a machine that allows new namespaces");
        return;
    }
    if !installed("cargo-deb") || !installed("dpkg") {
        return;
    }
    let packages = TempDir::new().expect("the temporary directory is writable");
    let (release, earlier) = ("a334729d", TempDir::new().expect("the temporary directory is writable"));
    let unpack = ["-c", r#"git archive "$0" | tar -x -C "$1""#, release];
    run(Command::new("sh").args(unpack).arg(earlier.path()).current_dir(repository()));
    for (revision, source, program) in
        [("1", earlier.path(), haypile_tests::old::program(release)), ("2", repository(), haypile_binary())]
    {
        let mut made = Command::new(source.join(".ci/deb"));
        made.arg(program).arg(packages.path()).args(["--fast", "--deb-revision", revision]);
        run(&mut made);
    }
    // A shell that waits for its last command also collects the processes whose parents have ended.
    let mut alone = Command::new("unshare");
    alone.args(ALONE).args(["bash", "-c", "\"$@\"; exit $?", "bash"]);
    alone.arg(std::env::current_exe().expect("Linux tells it"));
    alone.args([
        "--exact",
        "package::a_package_serves_is_upgraded_under_load_and_goes",
        "--ignored",
        "--nocapture",
    ]);
    let said = run(alone.env(PACKAGES, packages.path()));
    assert!(said.contains("1 passed"), "{said}");
    print!("{said}");
}
