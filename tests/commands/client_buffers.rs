//! `maxmemory-clients`: clients that together take the process beyond its budget, and well-behaved ones that are
//! disconnected or never served because of that limit.

use haypile_tests::args;
use haypile_tests::filling::{MIB, each, fill, noise, peak};
use haypile_tests::harness::{Client, Options, Server, Value, raise_open_files};
use haypile_tests::nodes::eventually;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: usize = 2000;

fn half_a_command(bytes: usize) -> Vec<u8> {
    [format!("*3\r\n$3\r\nSET\r\n$4\r\nhalf\r\n${bytes}\r\n").into_bytes(), vec![b'x'; bytes / 2]].concat()
}

/// Has many clients send these bytes and read nothing, while another one works.
fn flood(server: &Server, bytes: &[u8], lasts: Duration, max_mib: u64) {
    let mut other = server.client();
    other.set_timeout(Duration::from_secs(30));
    let most = peak(
        || server.resident_bytes(),
        || {
            let connect = |_| {
                let socket = TcpStream::connect(server.address()).unwrap();
                // Otherwise the kernel would hold gigabytes for them.
                socket2::SockRef::from(&socket).set_send_buffer_size(128 << 10).unwrap();
                socket.set_nonblocking(true).unwrap();
                (socket, bytes)
            };
            let mut clients: Vec<_> = (0..CLIENTS).map(connect).collect();
            let until = Instant::now() + lasts;
            while Instant::now() < until {
                clients.retain_mut(|(socket, left)| match socket.write(left) {
                    Ok(sent) => {
                        *left = &left[sent..];
                        true
                    }
                    Err(error) => error.kind() == ErrorKind::WouldBlock,
                });
                assert_eq!(other.must(&args!["SET", "other", noise(0, 100_000)]), Value::ok());
                assert_eq!(server.client().ask("STRLEN other"), Value::Int(100_000));
            }
        },
    );
    let evicted = other.info("evicted_clients");
    println!("{} MiB resident at most; {evicted} clients were disconnected", most / MIB);
    assert!(most <= max_mib * MIB && evicted > 0);
    eventually("they are gone", || other.info("connected_clients") == 1);
}

/// Runs all floods. `keys` of 10 kB are written and read first, which fills the caches.
fn floods(keys: usize, lasts: Duration) {
    raise_open_files(3 * CLIENTS as u32);
    let server = Server::start(Options::shards(2).memory_budget("256MiB"));
    let mut client = server.client();
    fill(&mut client, "k", 0..keys, 10_000, &[]);
    (0..2).for_each(|_| drop(each(&mut client, 0..keys, |number| args!["STRLEN", format!("k{number}")])));
    fill(&mut client, "short", 0..2, 60_000, &[]);
    fill(&mut client, "long", 0..1, 1_000_000, &[]);
    assert_eq!(client.must(&args!["SET", "huge", noise(0, 2_000_000).repeat(5)]), Value::ok());
    drop(client);
    flood(&server, &half_a_command(10_000_000), lasts, 320);
    flood(&server, &b"GET short0\r\nGET short1\r\n".repeat(100), lasts, 320);
    flood(&server, &b"GET long0\r\n".repeat(20), lasts, 320);
    flood(&server, &b"GET huge\r\n".repeat(20), lasts, 320);
    // These hold the values that they have fetched beside their replies.
    flood(&server, &b"MGET long0 short0 short1 k0 k1 k2 k3\r\n".repeat(20), lasts, 345);
    flood(&server, &b"MULTI\r\nGET long0\r\nEXEC\r\n".repeat(20), lasts, 345);
}

#[test]
#[ignore = "slow: make test-long"]
fn clients_that_send_half_a_command_or_read_nothing_stay_within_the_budget() {
    floods(100, Duration::from_secs(3));
}

#[test]
#[ignore = "long"]
fn they_do_so_while_the_caches_are_full() {
    floods(40_000, Duration::from_secs(10));
}

#[test]
fn clients_that_get_on_wait_for_each_other_and_none_is_disconnected() {
    let server = Server::start(Options::shards(2).memory_budget("256MiB"));
    let value = [noise(0, 4 << 20), noise(1, 4 << 20)].concat();
    let work = |(number, mut client): (usize, Client)| {
        client.set_timeout(Duration::from_secs(120));
        assert_eq!(client.must(&args!["SET", format!("k{number}"), value]), Value::ok());
        assert!(client.ask(&format!("GET k{number}")).bytes() == Some(&value[..]));
        fill(&mut client, "short", 0..16, 60_000, &[]);
        let replies = each(&mut client, 0..64, |at| args!["GET", format!("short{}", at % 16)]);
        assert!(replies.iter().enumerate().all(|(at, reply)| reply.bytes() == Some(noise(at % 16, 60_000))));
    };
    let clients: Vec<Client> = (0..24).map(|_| server.client()).collect();
    thread::scope(|scope| {
        clients.into_iter().enumerate().for_each(|client| drop(scope.spawn(move || work(client))))
    });
    assert_eq!(server.client().info("evicted_clients"), 0);
}

#[test]
fn clients_that_pause_as_for_a_lost_packet_are_not_disconnected() {
    let server = Server::start(Options::shards(1).with(&["--maxmemory-clients", "16MiB"]));
    let (first, second) = (half_a_command(6_000_000), [&vec![b'x'; 3_000_000][..], b"\r\n"].concat());
    let set = |client: &mut Client| {
        client.set_timeout(Duration::from_secs(60));
        client.write_raw(&first).unwrap();
        thread::sleep(Duration::from_millis(500));
        client.write_raw(&second).unwrap();
        assert_eq!(client.read().unwrap(), Value::ok());
    };
    let mut clients = [(); 4].map(|()| server.client());
    thread::scope(|scope| clients.iter_mut().for_each(|client| drop(scope.spawn(|| set(client)))));
    assert_eq!(server.client().info("evicted_clients"), 0);
}

#[test]
fn long_replies_wait_for_clients_that_read_theirs() {
    let server = Server::start(Options::shards(2).memory_budget("256MiB"));
    let value = noise(0, 4 << 20).repeat(2);
    fill(&mut server.client(), "long", 0..4, 1_000_000, &[]);
    assert_eq!(server.client().must(&args!["SET", "huge", value]), Value::ok());
    for (clients, command) in [(200, "GET long0"), (40, "GET huge"), (60, "MGET long0 long1 long2 long3")] {
        let mut clients: Vec<Client> = (0..clients).map(|_| server.client()).collect();
        let expected = server.client().ask(command);
        let all = std::sync::Barrier::new(clients.len());
        let read = |client: &mut Client| {
            all.wait();
            assert!((0..2).all(|_| client.ask(command) == expected));
        };
        thread::scope(|scope| clients.iter_mut().for_each(|client| drop(scope.spawn(|| read(client)))));
    }
    assert_eq!(server.client().info("evicted_clients"), 0);
}

/// The last of them waits for seconds, and must not look stalled when its reply comes.
#[test]
fn long_replies_wait_for_clients_on_a_slower_network() {
    let server = Server::start(Options::shards(2).memory_budget("256MiB"));
    let value = noise(0, 4 << 20).repeat(2);
    assert_eq!(server.client().must(&args!["SET", "huge", value]), Value::ok());
    let read = || {
        let mut socket = TcpStream::connect(server.address())?;
        socket2::SockRef::from(&socket).set_recv_buffer_size(128 << 10)?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        socket.write_all(b"GET huge\r\n")?;
        let mut piece = vec![0; 256 << 10];
        socket.read_exact(&mut piece[.."$8388608\r\n".len()])?;
        for expected in value.chunks(piece.len()) {
            thread::sleep(Duration::from_millis(10));
            socket.read_exact(&mut piece)?;
            assert!(piece == expected);
        }
        io::Result::Ok(())
    };
    let served = thread::scope(|scope| {
        let readers: Vec<_> = (0..80).map(|_| scope.spawn(read)).collect();
        readers.into_iter().filter_map(|reader| reader.join().unwrap().ok()).count()
    });
    assert_eq!((served, server.client().info("evicted_clients")), (80, 0));
}

#[test]
fn nobody_waits_for_the_memory_of_stalled_clients() {
    let server = Server::start(Options::shards(2).with(&["--maxmemory-clients", "16MiB"]));
    let mut stalled: Vec<Client> = (0..15).map(|_| server.client()).collect();
    stalled.iter_mut().for_each(|client| client.write_raw(&half_a_command(1_000_000)).unwrap());
    let mut client = server.client();
    // By then each has been granted the memory for its whole command.
    thread::sleep(Duration::from_secs(2));
    let began = Instant::now();
    (0..100).for_each(|key| assert_eq!(client.must(&args!["SET", "k", noise(key, 200_000)]), Value::ok()));
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[test]
fn a_client_that_waits_for_the_server_outlasts_stalled_ones_that_hold_less() {
    let server = Server::start(Options::shards(1).with(&["--maxmemory-clients", "16MiB"]));
    let (mut admin, mut waits) = (server.client(), server.client());
    assert_eq!(admin.ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
    waits.send(&args!["SET", "k", noise(0, 150_000)]).unwrap();
    let mut stalled: Vec<Client> = (0..200).map(|_| server.client()).collect();
    stalled.iter_mut().for_each(|client| client.write_raw(&half_a_command(100_000)).unwrap());
    eventually("some are disconnected", || admin.info("evicted_clients") > 0);
    assert_eq!(admin.ask("CLIENT UNPAUSE"), Value::ok());
    assert_eq!(waits.read().unwrap(), Value::ok());
}

#[test]
fn a_long_pipeline_that_waits_for_a_pause_outlasts_stalled_clients() {
    let server = Server::start(Options::shards(1).with(&["--maxmemory-clients", "16MiB"]));
    let (mut admin, mut waits) = (server.client(), server.client());
    assert_eq!(admin.ask("CLIENT PAUSE 60000 WRITE"), Value::ok());
    (0..10).for_each(|_| waits.send(&args!["SET", "k", noise(0, 150_000)]).unwrap());
    let mut stalled: Vec<Client> = (0..200).map(|_| server.client()).collect();
    // The first half has stalled by the time that the second exceeds the limit.
    for half in stalled.chunks_mut(100) {
        half.iter_mut().for_each(|client| client.write_raw(&half_a_command(100_000)).unwrap());
        thread::sleep(Duration::from_secs(1));
    }
    eventually("some are disconnected", || admin.info("evicted_clients") > 0);
    assert_eq!(admin.ask("CLIENT UNPAUSE"), Value::ok());
    (0..10).for_each(|_| assert_eq!(waits.read().unwrap(), Value::ok()));
}

#[test]
fn the_greediest_client_goes_unless_it_is_alone_or_has_asked_to_stay() {
    let server = Server::start(Options::shards(1).with(&["--maxmemory-clients", "4MiB"]));
    let (mut client, mut stays) = (server.client(), server.client());
    let value = noise(0, 4 << 20).repeat(3);
    assert_eq!(client.must(&args!["SET", "huge", value]), Value::ok());
    assert_eq!(client.ask("GET huge").bytes(), Some(&value[..]));
    assert_eq!(stays.ask("CLIENT NO-EVICT on"), Value::ok());
    stays.write_raw(&half_a_command(8_000_000)).unwrap();

    // Commands that are queued for EXEC count, too.
    let mut queue = |commands: usize| {
        let mut queues = server.client();
        queues.ask("MULTI");
        let is_open = (0..commands).all(|_| queues.call(&args!["SET", "k", noise(0, 10_000)]).is_ok());
        (queues, is_open, client.info("evicted_clients"))
    };
    let [mut first, mut second, third] = [120, 120, 300].map(&mut queue);
    assert_eq!([first.2, second.2], [0, 0]);
    assert!(third.2 >= 1);
    let ended =
        [first.0.call(&args!["DISCARD"]).is_err(), second.0.call(&args!["DISCARD"]).is_err(), !third.1];
    assert_eq!(ended.iter().filter(|has_ended| **has_ended).count() as u64, third.2);
    stays.write_raw(&[&vec![b'x'; 4_000_000][..], b"\r\n"].concat()).unwrap();
    assert_eq!(stays.read().unwrap(), Value::ok());
}
