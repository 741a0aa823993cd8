//! A node with more data files than it may have descriptors.
//!
//! Looks for: a node that ends or cannot start, and damage that goes unnoticed because its file is not opened at the start.

use haypile_tests::args;
use haypile_tests::filling::{each, fill, noise};
use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::nodes::eventually;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const DESCRIPTORS: u32 = 200;
const VALUE_BYTES: usize = 2_000;

fn data_files(server: &Server) -> Vec<PathBuf> {
    let files =
        fs::read_dir(server.data_dir().join("shard-000/db")).unwrap().map(|file| file.unwrap().path());
    files.filter(|file| file.extension().is_some_and(|kind| kind == "sst")).collect()
}

/// A server with at least so many data files, and the number of its keys.
fn with_files(files: usize) -> (Server, usize) {
    let under = vec!["env".into(), "HAYPILE_KNOBS=file-bytes=16384,flush-bytes=2000000".into()];
    let server = Server::start(Options { under, open_files: Some(DESCRIPTORS), ..Options::shards(1) });
    let (mut client, mut keys) = (server.client(), 0);
    eventually("there are enough files", || {
        fill(&mut client, "k", keys..keys + 1000, VALUE_BYTES, &[]);
        keys += 1000;
        data_files(&server).len() >= files
    });
    (server, keys)
}

/// The keys that answer an error. All others must have their values.
fn unreadable(server: &Server, keys: usize) -> usize {
    let replies = each(&mut server.client(), 0..keys, |key| args!["GET", format!("k{key}")]);
    let is_error = |(key, reply): &(usize, Value)| {
        assert!(*reply == Value::bulk(noise(*key, VALUE_BYTES)) || !reply.error_text().is_empty(), "k{key}");
        !reply.error_text().is_empty()
    };
    replies.into_iter().enumerate().filter(is_error).count()
}

/// Stops the server when no compaction is due, and returns one of its data files.
fn stopped_with_file(server: &mut Server) -> PathBuf {
    server.terminate();
    server.restart();
    let mut seen = Vec::new();
    eventually("the files stay as they are", || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        std::mem::replace(&mut seen, data_files(server)) == seen
    });
    server.terminate();
    let mut files = data_files(server);
    files.sort();
    files.swap_remove(files.len() / 2)
}

#[test]
fn a_node_with_ten_times_more_files_than_descriptors_serves_and_restarts() {
    let (mut server, keys) = with_files(10 * DESCRIPTORS as usize);
    assert_eq!(unreadable(&server, keys), 0);
    server.kill9();
    server.restart();
    assert_eq!(unreadable(&server, keys), 0);
    let mut client = server.client();
    assert_eq!(client.ask("KEYS k1?").items().len(), 10);
    assert_eq!(client.ask("SAVE"), Value::ok());
}

#[test]
fn a_missing_file_among_many_is_found_at_the_start() {
    let (mut server, _) = with_files(200);
    let file = stopped_with_file(&mut server);
    fs::remove_file(&file).unwrap();
    let said = server.refused_restart();
    assert!(said.contains(&*file.to_string_lossy()) && said.contains("No such file"), "{said}");
}

#[test]
fn a_damaged_end_of_one_file_among_many_costs_no_other_keys() {
    // The footer, and places in the meta index and the properties.
    for before_end in [20, 100, 400, 800] {
        let (mut server, keys) = with_files(200);
        let file = fs::File::options().write(true).open(stopped_with_file(&mut server)).unwrap();
        file.write_all_at(&[0xff; 40], file.metadata().unwrap().len() - before_end - 20).unwrap();
        server.restart();
        eventually("the file is replaced", || unreadable(&server, keys) <= 20 && is_replaced(&server));
    }
}

fn is_replaced(server: &Server) -> bool {
    let mut client = server.client();
    client.info("damaged_files_found") == 1 && client.info("damaged_files_unreplaced") == 0
}
