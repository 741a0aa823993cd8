//! A Pika that moves into a cluster, through cuts and kills of every process.

use super::following::{dump, logged, write_both};
use super::master::Pika;
use super::*;
use haypile_tests::nodes::eventually;
use haypile_tests::redis_data::same_values;
use std::fs::File;
use std::io::Write;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

fn cluster(url: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(haypile_binary());
    let done = command.arg("cluster").args(arguments).arg(url).output().expect("it runs");
    done.status.success()
}

/// The program, and the file with what it says.
struct Moving {
    child: Child,
    log: std::path::PathBuf,
}

impl Moving {
    fn start(url: &str, pika: &Pika, dir: &Path) -> Moving {
        Moving::start_with(url, pika, dir, &[])
    }

    fn start_with(url: &str, pika: &Pika, dir: &Path, arguments: &[&str]) -> Moving {
        let log = dir.join("said");
        let out = File::options().create(true).append(true).open(&log).expect("there is room");
        let at = format!("127.0.0.1:{}", pika.port);
        let mut command = Command::new(haypile_binary());
        command
            .args(["cluster", "import", url, "--pika", &at, "--dump"])
            .arg(dir.join("dump"))
            .args(arguments);
        command.stdin(Stdio::piped()).stdout(out.try_clone().expect("it can be shared")).stderr(out);
        Moving { child: command.spawn().expect("it runs"), log }
    }

    fn text(&self) -> String {
        fs::read_to_string(&self.log).expect("it is text")
    }

    fn says(&mut self, count: usize, what: &str) {
        eventually(what, || {
            let ended = self.child.try_wait().expect("it is our child");
            let said = self.text().matches(what).count() >= count;
            assert!(said || ended.is_none(), "{ended:?}: {}", self.text());
            said
        });
    }

    fn kill(mut self) {
        self.child.kill().expect("it is our child");
    }
}

impl Drop for Moving {
    fn drop(&mut self) {
        // It may have ended already.
        let _ended = self.child.kill();
        let _status = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- what it said:\n{}", self.text());
        }
    }
}

/// Compares the two databases.
fn assert_same(mirror: &Server, node: &Server) -> usize {
    let (mut there, mut here, mut count) = (mirror.client(), node.client(), 0);
    here.set_timeout(Duration::from_secs(30));
    for db in 0..2 {
        let mut names = [&mut there, &mut here].map(|client| {
            assert_eq!(client.ask(&format!("SELECT {db}")), Value::ok());
            let all = client.ask("KEYS *");
            all.items().iter().map(|name| name.bytes().expect("a name").to_vec()).collect::<Vec<_>>()
        });
        names.iter_mut().for_each(|names| names.sort());
        assert_eq!(names[0], names[1]);
        same_values(&mut there, &mut here, &names[0], true);
        count += names[0].len();
    }
    count
}

#[test]
fn a_service_moves_from_a_pika_into_a_cluster() {
    // Nobody can say which keys of a cluster are those of one Pika, so none may be emptied.
    moves("majority", |line| line != "flushdb");
}

/// The writes that an election takes back come again, and no others.
#[test]
#[ignore = "slow: make test-long"]
fn a_service_moves_from_a_pika_into_a_cluster_that_loses_writes() {
    // What such a command has taken from one key may be gone from the other one. Then it is refused.
    moves("async", |line| !["flushdb", "rpoplpush", "sunionstore"].iter().any(|name| line.starts_with(name)));
}

#[test]
fn a_refused_write_ends_every_run() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", dir.path().display());
    let _node = Server::start(Options::shards(1).with(&["--cluster", &url, "--cluster-copies", "1"]));
    eventually("every slot has a primary", || cluster(&url, &["status"]));
    let pika = Pika::start(1);
    dump(&dir.path().join("dump"), &[(pika.end(0), &[("text", "1")])]);
    pika.write(0, &words("lpush text x"));
    for runs in 1..=2 {
        let mut moving = Moving::start(&url, &pika, dir.path());
        eventually("it ends", || moving.child.try_wait().expect("it is our child").is_some());
        assert!(!moving.child.wait().expect("it is our child").success());
        assert_eq!(
            moving.text().matches("differs: lpush text: WRONGTYPE").count(),
            runs,
            "{}",
            moving.text()
        );
    }
}

fn moves(consistency: &str, is_wanted: fn(&str) -> bool) {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", dir.path().display());
    let options = ["--cluster", &url, "--cluster-copies", "3", "--cluster-consistency", consistency];
    let options = || Options::shards(1).with(&options);
    let mut nodes: Vec<Server> = (0..3).map(|_| Server::start(options())).collect();
    eventually("every slot has a primary", || cluster(&url, &["status"]));
    assert!(cluster(&url, &["table", "add", "second"]));
    let (pika, mirror) = (Pika::start(2), Server::start(Options::shards(1)));
    for n in 0..2_000 {
        pika.write(0, &words(&format!("set counter:{} {n}", n % 2)));
    }
    let first = [("counter:0", "1998"), ("counter:1", "1999")];
    dump(&dir.path().join("dump"), &[(pika.end(0), &first), (pika.end(1), &[])]);
    mirror.client().ask("MSET counter:0 1998 counter:1 1999");
    let wanted = move |n: &usize| is_wanted(&logged(*n));
    write_both(&pika, &mirror, (0..1_000).filter(wanted));
    let mut moving = Moving::start(&url, &pika, dir.path());
    moving.says(1, "2 keys");
    moving.says(1, "caught up, at");
    let (pika, mirror, upto) = (Arc::new(pika), Arc::new(mirror), Arc::new(AtomicUsize::new(1_000)));
    let writer = {
        let (pika, mirror, upto) = (pika.clone(), mirror.clone(), upto.clone());
        std::thread::spawn(move || {
            for n in 2..60 {
                let from = upto.swap(n * 500, Relaxed);
                write_both(&pika, &mirror, (from..n * 500).filter(wanted));
                sleep(Duration::from_millis(150));
            }
        })
    };
    sleep(Duration::from_millis(500));
    pika.cut();
    sleep(Duration::from_millis(500));
    // Wherever it is: what was done is noted with it.
    moving.kill();
    moving = Moving::start(&url, &pika, dir.path());
    moving.says(1, "the dump is here already");
    sleep(Duration::from_millis(500));
    nodes[1].kill9();
    sleep(Duration::from_millis(5_000));
    nodes[1].restart();
    writer.join().expect("it wrote");
    let input = moving.child.stdin.as_mut().expect("piped");
    writeln!(input, "finish").expect("it reads");
    moving.says(1, "Send the clients there now");
    assert!(moving.child.wait().expect("it is our child").success());
    assert!(!moving.text().contains("was refused"), "{}", moving.text());
    // It stays, so that nobody brings the old dump over newer data.
    let mut again = Moving::start(&url, &pika, dir.path());
    assert!(!again.child.wait().expect("it is our child").success());
    assert!(again.text().contains("has moved here already"), "{}", again.text());
    assert_eq!(nodes[0].client().ask("DEL haypile:pika"), Value::Int(1));
    assert!(assert_same(&mirror, &nodes[0]) > 300);
}

#[test]
fn a_pika_that_is_emptied_ends_its_move() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}/shop", dir.path().display());
    let node = Server::start(Options::shards(1).with(&["--cluster", &url, "--cluster-copies", "1"]));
    eventually("every slot has a primary", || cluster(&url, &["status"]));
    let pika = Pika::start(1);
    dump(&dir.path().join("dump"), &[((0, 0), &[("a", "1")])]);
    let write = |lines: &[&str]| lines.iter().for_each(|line| pika.write(0, &words(line)));
    write(&["incr a", "sadd x 1 2", "sunionstore y x", "fromthefuture a"]);
    let mut moving = Moving::start_with(&url, &pika, dir.path(), &["--skip-unsupported"]);
    moving.says(1, "fromthefuture a");
    write(&["flushdb", "incr a"]);
    assert!(!moving.child.wait().expect("it is our child").success());
    let said = moving.text();
    assert!(said.contains("was emptied"), "{said}");
    let mut client = node.client();
    assert_eq!(client.ask("SMEMBERS y"), client.ask("SMEMBERS x"));
    assert_eq!(client.ask("GET a"), Value::bulk("2"));
}
