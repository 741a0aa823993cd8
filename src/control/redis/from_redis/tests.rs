//! Tests of `replicate`, between a primary and a server that behave as each test wants.

use super::replicate;
use haypile_base::error::ClientError;
use haypile_base::resp::parse::{ParseLimits, Parser};
use haypile_replication::from_redis::stream::Login;
use haypile_replication::from_redis::{Resume, SharedStatus, StreamPosition, Target};
use std::cell::{Cell, RefCell};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const CONTINUE: &str = "+CONTINUE\r\n";
/// Where the first connection asks the primary to continue.
const OFFSET: u64 = 100;

/// Reads commands from a connection.
struct Commands<S> {
    stream: S,
    bytes: Vec<u8>,
    parser: Parser,
}

impl<S: AsyncRead + Unpin> Commands<S> {
    fn new(stream: S) -> Commands<S> {
        Commands { stream, bytes: Vec::new(), parser: Parser::new() }
    }

    /// The words of the next command. None at the end of the connection.
    async fn next(&mut self) -> Option<String> {
        loop {
            if let Some(size) = self.parser.parse(&self.bytes, &ParseLimits::default()).unwrap() {
                let words: Vec<&[u8]> = self.parser.args(&self.bytes).iter(0).collect();
                let words = String::from_utf8(words.join(&b' ')).unwrap();
                self.parser.advance();
                self.bytes.drain(..size);
                if !words.is_empty() {
                    return Some(words);
                }
            } else if self.stream.read_buf(&mut self.bytes).await.unwrap_or(0) == 0 {
                return None;
            }
        }
    }
}

/// What a test sees of `replicate`.
struct Scene {
    listener: TcpListener,
    status: SharedStatus,
    /// The commands that this server has run.
    ran: RefCell<Vec<String>>,
    /// This server has no disk space for commands that begin with this word.
    refused: Cell<&'static str>,
}

impl Scene {
    /// The next connection to the primary, and its PSYNC.
    async fn connected(&self) -> (TcpStream, String) {
        let mut replica = Commands::new(self.listener.accept().await.unwrap().0);
        loop {
            let words = replica.next().await.unwrap();
            match words.split(' ').next().unwrap() {
                "PSYNC" => return (replica.stream, words),
                "PING" => replica.stream.write_all(b"+PONG\r\n").await.unwrap(),
                _ => replica.stream.write_all(b"+OK\r\n").await.unwrap(),
            }
        }
    }

    /// This server: runs commands until the connection ends.
    async fn serve(&self, stream: DuplexStream) {
        let mut client = Commands::new(stream);
        while let Some(words) = client.next().await {
            let reply = if words.starts_with(self.refused.get()) {
                format!("-{}\r\n", ClientError::DISK_FULL.0)
            } else {
                self.ran.borrow_mut().extend((!words.starts_with("SELECT")).then_some(words));
                "+OK\r\n".into()
            };
            client.stream.write_all(reply.as_bytes()).await.unwrap();
        }
    }

    async fn reaches(&self, offset: u64) {
        while self.status.lock().unwrap().offset != offset {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// A primary's address, what a test sees, and the position at `OFFSET`.
async fn set_scene() -> (Target, Scene, Option<Resume>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let login = Login { value_max_bytes: 32 << 20, silence_max_s: Arc::new(60.into()), ..Login::default() };
    let target = Target { host: "127.0.0.1".into(), port, encrypted: false, login };
    let position = StreamPosition { offset: OFFSET, db: 0 };
    let scene = Scene {
        listener,
        status: SharedStatus::default(),
        ran: RefCell::default(),
        refused: Cell::new("nothing"),
    };
    (target, scene, Some(Resume { replid: "old".into(), position, done_behind: 0 }))
}

fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(Duration::from_secs(60), test).await.unwrap() });
}

/// Runs `test` while replicating from a primary, beginning at `OFFSET`.
fn replicating(test: impl AsyncFnOnce(&Scene)) {
    block_on(async {
        let (target, scene, mut resume) = set_scene().await;
        let (sink, served) = duplex(1 << 20);
        let dir = std::env::temp_dir();
        tokio::select! {
            _ = replicate(&target, || false, sink, &dir, &scene.status, &mut resume, pending()) => panic!("it has ended"),
            () = scene.serve(served) => panic!("it has left this server"),
            () = test(&scene) => {}
        }
    });
}

fn wire(line: &str) -> String {
    let words = line.split(' ').map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", line.split(' ').count(), words.collect::<String>())
}

fn psync(offset: u64) -> String {
    format!("PSYNC old {}", offset + 1)
}

#[test]
fn a_write_that_finds_the_disk_full_is_fetched_again() {
    replicating(async |scene| {
        scene.refused.set("INCR");
        let (mut primary, asked) = scene.connected().await;
        assert_eq!(asked, psync(OFFSET));
        let (set, incr) = (wire("SET a 1"), wire("INCR n"));
        primary.write_all([CONTINUE, &set, &incr, &incr].concat().as_bytes()).await.unwrap();
        let (mut primary, asked) = scene.connected().await;
        let before = OFFSET + set.len() as u64;
        assert_eq!(asked, psync(before));
        scene.refused.set("nothing");
        primary.write_all([CONTINUE, &incr, &incr].concat().as_bytes()).await.unwrap();
        scene.reaches(before + 2 * incr.len() as u64).await;
        assert_eq!(*scene.ran.borrow(), ["SET a 1", "INCR n", "INCR n"]);
    });
}

#[test]
fn a_write_that_found_the_disk_full_before_another_was_applied_leads_to_a_copy() {
    replicating(async |scene| {
        scene.refused.set("INCR");
        let (mut primary, _) = scene.connected().await;
        // Nothing overtakes the first command on a connection.
        let stream = [CONTINUE, &wire("SET a 1"), &wire("INCR n"), &wire("APPEND a b")].concat();
        primary.write_all(stream.as_bytes()).await.unwrap();
        assert_eq!(scene.connected().await.1, "PSYNC ? -1");
        assert_eq!(*scene.ran.borrow(), ["SET a 1", "APPEND a b"]);
    });
}

#[test]
fn nothing_is_run_behind_a_command_that_cannot_be_read() {
    replicating(async |scene| {
        let (mut primary, _) = scene.connected().await;
        let stream = [CONTINUE, &wire("SET a 1"), "*2000000\r\n$4\r\nSADD\r\n", "SET b 1\r\n"].concat();
        primary.write_all(stream.as_bytes()).await.unwrap();
        assert_eq!(scene.connected().await.1, "PSYNC ? -1");
        assert_eq!(*scene.ran.borrow(), ["SET a 1"]);
    });
}

#[test]
fn the_shown_offset_follows_an_idle_primary() {
    replicating(async |scene| {
        let (mut primary, _) = scene.connected().await;
        primary.write_all(CONTINUE.as_bytes()).await.unwrap();
        scene.reaches(OFFSET).await;
        primary.write_all(wire("PING").as_bytes()).await.unwrap();
        scene.reaches(OFFSET + wire("PING").len() as u64).await;
    });
}

#[test]
fn scripts_are_noted_until_the_next_copy() {
    replicating(async |scene| {
        let has_scripts = || scene.status.lock().unwrap().has_scripts;
        let (mut primary, _) = scene.connected().await;
        let (set, eval) = (wire("SET a 1"), wire("EVAL script 1 a"));
        primary.write_all([CONTINUE, &set].concat().as_bytes()).await.unwrap();
        scene.reaches(OFFSET + set.len() as u64).await;
        assert!(!has_scripts());
        primary.write_all(eval.as_bytes()).await.unwrap();
        scene.reaches(OFFSET + (set.len() + eval.len()) as u64).await;
        assert!(has_scripts(), "no position may be saved now");
        drop(primary);
        let (mut primary, _) = scene.connected().await;
        let copy = [&b"+FULLRESYNC new 7\r\n$18\r\nREDIS0009\xff"[..], &[0; 8]].concat();
        primary.write_all(&copy).await.unwrap();
        scene.reaches(7).await;
        assert!(!has_scripts());
    });
}

#[test]
fn a_transaction_runs_as_one_and_counts_when_it_has_run() {
    replicating(async |scene| {
        let (mut primary, _) = scene.connected().await;
        let begun = ["MULTI", "SET a 1", "SELECT 3", "INCR n"].map(wire).concat();
        primary.write_all([CONTINUE, &begun].concat().as_bytes()).await.unwrap();
        scene.reaches(OFFSET).await;
        drop(primary);
        let (mut primary, asked) = scene.connected().await;
        assert_eq!(asked, psync(OFFSET), "nothing of it is here");
        let whole = [&begun[..], &wire("EXEC"), &wire("SET b 1")].concat();
        primary.write_all([CONTINUE, &whole].concat().as_bytes()).await.unwrap();
        scene.reaches(OFFSET + whole.len() as u64).await;
        let ran = ["MULTI", "SET a 1", "INCR n", "EXEC", "SET b 1"];
        assert_eq!(*scene.ran.borrow(), ran);
    });
}

#[test]
fn a_transaction_that_finds_the_disk_full_is_fetched_again() {
    replicating(async |scene| {
        scene.refused.set("EXEC");
        let (mut primary, _) = scene.connected().await;
        let stream = ["SET a 1", "MULTI", "INCR n", "INCR n", "EXEC"].map(wire);
        primary.write_all([CONTINUE, &stream.concat()].concat().as_bytes()).await.unwrap();
        assert_eq!(scene.connected().await.1, psync(OFFSET + stream[0].len() as u64));
    });
}

#[test]
fn writes_behind_a_long_transaction_are_not_skipped_after_a_reconnect() {
    replicating(async |scene| {
        let (mut primary, _) = scene.connected().await;
        // Too long to be held until its end.
        let set = wire(&format!("SET a {}", "x".repeat(23 << 20)));
        let transaction = [&wire("MULTI"), &set, &set, &set, &wire("EXEC")].map(String::as_str).concat();
        primary.write_all([CONTINUE, &transaction].concat().as_bytes()).await.unwrap();
        let end = OFFSET + transaction.len() as u64;
        scene.reaches(end).await;
        drop(primary);
        let (mut primary, asked) = scene.connected().await;
        assert_eq!(asked, psync(end));
        let incr = wire("INCR n");
        primary.write_all([CONTINUE, &incr].concat().as_bytes()).await.unwrap();
        scene.reaches(end + incr.len() as u64).await;
        assert_eq!(scene.ran.borrow()[3..], ["INCR n"]);
    });
}

#[test]
fn the_position_is_known_after_a_stop_that_leaves_commands_unread() {
    block_on(async {
        let (target, scene, mut resume) = set_scene().await;
        let ((sink, served), stop, dir) = (UnixStream::pair().unwrap(), Notify::new(), std::env::temp_dir());
        let applied = wire("SELECT 0") + &wire("INCR a");
        let offset = OFFSET + applied.len() as u64;
        let others = async {
            let (mut primary, mut client) = (scene.connected().await.0, Commands::new(served));
            primary.write_all(format!("{CONTINUE}{applied}").as_bytes()).await.unwrap();
            while let Some(words) = client.next().await {
                client.stream.write_all(b"+OK\r\n").await.unwrap();
                if words == "INCR a" {
                    break;
                }
            }
            scene.reaches(offset).await;
            primary.write_all(wire("INCR b").as_bytes()).await.unwrap();
            sleep(Duration::from_millis(100)).await;
            stop.notify_one();
            sleep(Duration::from_millis(100)).await;
            primary
        };
        tokio::join!(
            replicate(&target, || false, sink, &dir, &scene.status, &mut resume, stop.notified()),
            others
        );
        assert_eq!(resume.map(|resume| resume.position.offset), Some(offset));
    });
}
