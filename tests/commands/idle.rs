//! The cost of idle connections, and of closed ones.

use haypile_tests::harness::{Client, Options, Server, Value};
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

/// CPU time of all threads so far.
fn cpu(pid: u32) -> Duration {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("it is running");
    let nanos = tasks.map(|task| {
        let stat = fs::read_to_string(task.expect("it is readable").path().join("schedstat"));
        let stat = stat.unwrap_or_default();
        stat.split_whitespace().next().and_then(|first| first.parse().ok()).unwrap_or(0)
    });
    Duration::from_nanos(nanos.sum())
}

#[test]
fn an_idle_server_takes_less_than_a_hundredth_of_a_cpu() {
    let server = Server::start(Options::shards(2));
    let mut clients: Vec<Client> = (0..100).map(|_| server.client()).collect();
    for client in &mut clients {
        assert_eq!(client.ask("SET k v"), Value::ok());
    }
    thread::sleep(Duration::from_secs(1));
    assert!(cpu(server.pid()) > Duration::ZERO, "the kernel counts CPU time");
    // Other processes may disturb some of the measurements; what the server does by itself shows in all of
    // them.
    let mut shares = Vec::new();
    while !shares.iter().any(|share| *share < 0.01) {
        assert!(shares.len() < 5, "{shares:?}");
        let (from, before) = (Instant::now(), cpu(server.pid()));
        thread::sleep(Duration::from_secs(4));
        shares.push((cpu(server.pid()) - before).as_secs_f64() / from.elapsed().as_secs_f64());
    }
    assert_eq!(clients[99].ask("GET k"), Value::bulk("v"));
}

fn open_files(server: &Server) -> usize {
    fs::read_dir(format!("/proc/{}/fd", server.pid())).expect("it is running").count()
}

/// Connects, sends one of several things, and disconnects.
fn visit(address: SocketAddr, at: usize) {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a non-zero timeout");
    let mut said = [0; 7];
    match at % 4 {
        0 => {}
        1 => stream.write_all(b"*2\r\n$3\r\nGET\r\n$100\r\nhalf").expect("it reads"),
        2 => stream.write_all(b"PING\r\nGET k\r\nPING\r\n").expect("it reads"),
        _ => {
            stream.write_all(b"PING\r\n").expect("it reads");
            stream.read_exact(&mut said).expect("it answers");
            assert_eq!(&said, b"+PONG\r\n");
        }
    }
}

fn visitors_leave_nothing(count: usize) {
    const THREADS: usize = 4;
    let server = Server::start(Options::shards(2));
    let address = server.address();
    let mut control = server.client();
    let visits = |count: usize| {
        thread::scope(|scope| {
            for thread in 0..THREADS {
                scope.spawn(move || (0..count / THREADS).for_each(|at| visit(address, thread + at)));
            }
        });
    };
    let settle = |control: &mut Client| {
        let deadline = Instant::now() + Duration::from_secs(60);
        while control.info("connected_clients") > 1 {
            assert!(Instant::now() < deadline, "{:?}", control.ask("CLIENT LIST"));
            thread::sleep(Duration::from_millis(10));
        }
        // The kernel closes descriptors with a delay.
        let mut files = open_files(&server);
        for _ in 0..3 {
            thread::sleep(Duration::from_millis(100));
            while open_files(&server) < files {
                files = open_files(&server);
                thread::sleep(Duration::from_millis(100));
            }
        }
    };
    // Lets buffers and tables grow to their final size.
    visits(1_000);
    settle(&mut control);
    let received = control.info("total_connections_received");
    let (files, memory) = (open_files(&server), server.resident_bytes());
    visits(count);
    settle(&mut control);
    assert_eq!(control.info("total_connections_received") - received, count as u64);
    assert_eq!(open_files(&server), files);
    let grown = server.resident_bytes().saturating_sub(memory);
    assert!(grown < 8 << 20, "{count} visitors left {grown} bytes");
    assert_eq!((control.info("query_buffer_bytes") + control.info("output_buffer_bytes")) >> 16, 0);
}

#[test]
fn visitors_leave_nothing_behind() {
    visitors_leave_nothing(5_000);
}

#[test]
#[ignore = "takes a minute"]
fn a_hundred_thousand_visitors_leave_nothing_behind() {
    visitors_leave_nothing(100_000);
}

#[test]
fn who_reads_nothing_of_what_it_has_asked_for_can_be_removed() {
    let dir = tempfile::tempdir().expect("a directory");
    let socket = dir.path().join("socket");
    let server = Server::start(Options::shards(2).with(&["--unixsocket", socket.to_str().expect("text")]));
    let mut operator = server.client();
    let value = vec![b'x'; 1 << 20];
    operator.must(&[b"SET".to_vec(), b"k".to_vec(), value]);
    let clients = |operator: &mut Client| operator.info("connected_clients");
    let stuck = |operator: &mut Client| {
        let mut client = server.client();
        let id = client.ask("CLIENT ID").int().expect("a number");
        for _ in 0..30 {
            client.write_raw(b"GET k\r\n").expect("it reads");
        }
        let waits = |text: &str| {
            text.lines().any(|line| line.contains(&format!("id={id} ")) && !line.contains(" omem=0 "))
        };
        let list = |operator: &mut Client| operator.ask("CLIENT LIST").said();
        until("it is owed something", || waits(&list(operator)));
        (client, id)
    };
    let (_killed, id) = stuck(&mut operator);
    assert_eq!(operator.ask(&format!("CLIENT KILL ID {id}")), Value::Int(1));
    until("it is gone", || clients(&mut operator) == 1);
    let (_late, _) = stuck(&mut operator);
    let mut local = UnixStream::connect(&socket).expect("it listens there, too");
    local.write_all(&b"GET k\r\n".repeat(30)).expect("it reads");
    until("it is there", || clients(&mut operator) == 3);
    // Subscribers have no timeout, so the operator stays even if this thread stalls.
    operator.ask("HELLO 3");
    operator.ask("SUBSCRIBE nothing");
    assert_eq!(operator.ask("CONFIG SET timeout 1"), Value::ok());
    until("its time is over", || clients(&mut operator) == 1);
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(20), "{what}");
        thread::sleep(Duration::from_millis(20));
    }
}
