//! A server under `tuning/haypile.service`, with disks that come late and places that it may not write to.
//!
//! Looks for: a start on a bare mount point; an exit code after which systemd gives up; a refusal that does not say what
//! to do. A signal that is lost while a container starts.

use haypile_tests::disks::{in_memory, on};
use haypile_tests::harness::{Options, Server, Value, haypile_binary, installed, signal};
use haypile_tests::nodes::eventually;
use haypile_tests::old::succeeds;
use haypile_tests::scripts::run_to_end;
use haypile_tests::{left_out, repository};
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

fn of_unit(key: &str) -> String {
    let unit = fs::read_to_string(repository().join("tuning/haypile.service")).expect("it is there");
    let values = unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    values.collect::<Vec<_>>().join(" ")
}

/// With the unit's environment. `state` stands for its `StateDirectory`.
fn as_service(state: &TempDir) -> Options {
    let (own, here) =
        (format!("/var/lib/{}/", of_unit("StateDirectory")), format!("{}/", state.path().display()));
    let under = format!("env {}", of_unit("Environment").replace(&own, &here));
    Options { under: under.split_whitespace().map(str::to_owned).collect(), ..Options::shards(2) }
}

/// A mount point, which is unmounted at the end.
struct Point(TempDir);

impl Point {
    fn with(source: &Path, options: &str) -> Point {
        let point = Point(tempfile::tempdir().expect("a directory"));
        point.mount(source, options);
        point
    }

    fn mount(&self, source: &Path, options: &str) {
        succeeds(Command::new("mount").args(["-o", options]).args([source, self.0.path()]));
    }

    fn unmount(&self) {
        succeeds(Command::new("umount").arg(self.0.path()));
    }
}

impl Drop for Point {
    fn drop(&mut self) {
        // It may not be mounted.
        let _output = Command::new("umount").arg("--lazy").arg(self.0.path()).output();
    }
}

/// The start must be refused so that systemd tries again, and must leave nothing in `bare`.
fn assert_waits(server: &mut Server, bare: &Path) {
    server.begin_restart();
    let mut client = None;
    eventually("it ends or serves", || {
        client = server.answers().then(|| server.client());
        client.is_some() || !server.alive()
    });
    assert!(client.is_none(), "it serves without its disk");
    let code = server.wait_for_end().code().expect("it ends by itself");
    let is_final = of_unit("RestartPreventExitStatus").split(' ').any(|last| last == code.to_string());
    let said = server.log_tail();
    assert!(code != 0 && !is_final && of_unit("StartLimitIntervalSec") == "0", "{code}: {said}");
    let last = said.lines().last().expect("it says why");
    assert!(last.contains("not mounted") && last.contains(&*bare.to_string_lossy()), "{said}");
    assert_eq!(fs::read_dir(bare).expect("it is there").count(), 0);
}

fn comes_up_with_its_disk(mut server: Server, point: &Point, disk: &Path) {
    assert_eq!(server.client().ask("MSET a 1 b 2 c 3 d 4"), Value::ok());
    server.terminate();
    point.unmount();
    assert_waits(&mut server, point.0.path());
    point.mount(disk, "bind");
    server.restart();
    assert_eq!(server.client().ask("EXISTS a b c d"), Value::Int(4));
}

#[test]
fn the_data_directory_may_be_mounted_late() {
    let Some([disk]) = in_memory([200]) else { return };
    let (state, point) = (tempfile::tempdir().expect("a directory"), Point::with(&disk.data(), "bind"));
    comes_up_with_its_disk(Server::start_on(point.0.path(), as_service(&state)), &point, &disk.data());
}

#[test]
fn another_disk_may_be_mounted_late() {
    let Some([disk]) = in_memory([200]) else { return };
    let (state, point) = (tempfile::tempdir().expect("a directory"), Point::with(&disk.data(), "bind"));
    comes_up_with_its_disk(Server::start(on(as_service(&state), &[point.0.path()])), &point, &disk.data());
}

#[test]
fn a_first_start_waits_for_a_disk_of_fstab() {
    const WITH_OWN_FSTAB: &str = r#"mount -t overlay -o "lowerdir=$0:/etc" etc /etc && exec "$@""#;
    let Some([disk]) = in_memory([200]) else { return };
    let [state, etc] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let point = Point(tempfile::tempdir().expect("a directory"));
    let fstab = format!("# disks\nLABEL=data {}/ ext4 nofail 0 2\n", point.0.path().display());
    fs::write(etc.path().join("fstab"), fstab).expect("the directory is writable");
    let mut options = as_service(&state);
    let under = ["unshare", "-m", "sh", "-c", WITH_OWN_FSTAB, etc.path().to_str().expect("a plain path")];
    options.under.extend(under.map(str::to_owned));
    let mut server = Server::prepare(options);
    std::os::unix::fs::symlink(point.0.path(), server.data_dir()).expect("the directory is writable");
    assert_waits(&mut server, point.0.path());
    point.mount(&disk.data(), "bind");
    server.restart();
    assert!(disk.data().join("haypile.id").exists());
}

#[test]
fn a_place_that_a_unit_makes_read_only_is_named_with_the_cure() {
    let Some([disk]) = in_memory([16]) else { return };
    let point = Point::with(&disk.data(), "bind,ro");
    let place = point.0.path().to_str().expect("a plain path");
    let explains =
        |said: &str| said.lines().any(|line| line.contains(place) && line.contains("ReadWritePaths="));
    for flag in ["--data-dirs".to_owned(), "--logfile".into(), "--unixsocket".into()] {
        let path = if flag == "--data-dirs" { place.to_owned() } else { format!("{place}/new") };
        let said = Server::prepare(Options::shards(2).with(&[&flag, &path])).refused_restart();
        assert!(explains(&said), "{flag}: {said}");
    }
    for path in [place.to_owned(), format!("{place}/new")] {
        let server = Server::start(Options::shards(2).with(&["--dump-path", &path]));
        let said = server.client().ask("SAVE").error_text().to_owned() + "\n" + &server.log_tail();
        assert!(explains(&said), "dump_path: {said}");
        let server = Server::start(Options::shards(2).with(&["--archive", &path]));
        eventually(&format!("the log explains the archive {path}"), || explains(&server.log_tail()));
    }
    let server = Server::start(Options::shards(2));
    let reply = server.client().ask(&format!("CONFIG SET data-dirs {place}"));
    eventually(&format!("{reply:?} or the log explains it"), || {
        explains(&reply.error_text()) || explains(&server.log_tail())
    });
}

#[test]
fn the_unit_hides_and_forbids_no_place_for_data() {
    assert_eq!(["ProtectSystem", "ProtectHome", "PrivateTmp"].map(of_unit), ["full", "", ""]);
}

fn may_have_namespaces() -> bool {
    let tried = Command::new("unshare").args(["--mount", "--pid", "--fork", "true"]).output();
    let may = tried.is_ok_and(|output| output.status.success());
    if !may {
        left_out("this user may not make namespaces (`unshare --mount --pid`)");
    }
    may
}

#[test]
#[ignore = "boots systemd in a container, as root: make test-long"]
fn systemd_runs_the_unit_with_other_disks_that_come_late() {
    if !may_have_namespaces() || !installed("systemctl") {
        return;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let mut script = Command::new(repository().join("tests/package/under-systemd"));
    script.arg(haypile_binary()).arg(repository().join("tuning/haypile.service")).arg(dir.path());
    run_to_end(&mut script, "under-systemd");
}

/// Otherwise a pod that is deleted while it recovers would stay for all of its grace period.
#[test]
fn a_signal_ends_the_first_process_of_a_container_while_it_starts() {
    if !may_have_namespaces() {
        return;
    }
    let under = ["unshare", "--pid", "--fork", "--kill-child"].map(str::to_owned).into();
    let mut server = Server::prepare(Options { under, ..Options::shards(1) });
    // The start waits for the port.
    let _taken = TcpListener::bind(server.address()).expect("the port is free");
    server.begin_restart();
    eventually("it has made its directory", || server.data_dir().join("haypile.id").exists());
    let child = succeeds(Command::new("pgrep").args(["-P", &server.pid().to_string()]));
    signal(child.trim().parse().expect("it has one child"), "TERM");
    assert_eq!(server.wait_for_end().code(), Some(143), "{}", server.log_tail());
}
