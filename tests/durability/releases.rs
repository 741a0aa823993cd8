//! What earlier releases promised: today's program opens their data whole, has everything that programs use of
//! them, and replicates with them in both directions.
//!
//! Each folder of fixtures/releases/ is a release; the README.md there says how to add one.

use crate::surface::surface;
use haypile_tests::collections::{Answer, Commands, Data, Model, Value, read_key};
use haypile_tests::disks::on;
use haypile_tests::harness::{Client, Options, Server, Value as Reply, haypile_binary, render};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::{caught_up, eventually, info, is_up, replicate};
use haypile_tests::old::succeeds;
use haypile_tests::{args, old, repository};
use rand::{SeedableRng, rngs::StdRng};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

const DATABASES: usize = 16;

struct Release {
    /// Its commit or tag.
    name: String,
    dir: PathBuf,
}

fn releases() -> Vec<Release> {
    let all = repository().join("tests/fixtures/releases");
    let entries =
        fs::read_dir(&all).expect("it is part of the repository").map(|entry| entry.expect("readable"));
    let folders = entries.filter(|entry| entry.path().is_dir());
    let mut found: Vec<_> = folders
        .map(|entry| Release { name: entry.file_name().to_string_lossy().into_owned(), dir: entry.path() })
        .collect();
    found.sort_by(|a, b| a.name.cmp(&b.name));
    assert!(!found.is_empty(), "{} has no release", all.display());
    found
}

fn release(name: &str) -> Release {
    releases().into_iter().find(|release| release.name == name).expect("it is there")
}

impl Release {
    /// A new copy of the release's data directory, `data` in this directory.
    fn data(&self) -> TempDir {
        let dir = TempDir::with_prefix("haypile-release-").expect("the temporary directory is writable");
        let mut tar = Command::new("tar");
        tar.arg("--extract")
            .arg("--file")
            .arg(self.dir.join("data.tar.xz"))
            .arg("--directory")
            .arg(dir.path());
        succeeds(&mut tar);
        dir
    }

    /// The lines of one of the release's lists. If it is missing, writes what the program under test says, and
    /// fails, so that the developer looks at it.
    fn list(&self, name: &str, now: &BTreeSet<String>) -> BTreeSet<String> {
        let path = self.dir.join(name);
        if !path.exists() {
            let lines: String = now.iter().map(|line| format!("{line}\n")).collect();
            fs::write(&path, lines).expect("the checkout is writable");
            panic!("{} was missing. It is written now: read it, and run the test again", path.display());
        }
        let text = fs::read_to_string(&path).expect("a list is text");
        text.lines().map(str::to_owned).collect()
    }
}

/// Everything that a server holds, a line a key. Reading compares what different commands tell of a value.
fn content(server: &Server) -> BTreeSet<String> {
    let (mut client, mut random) = (server.client(), StdRng::seed_from_u64(1));
    let mut lines = BTreeSet::new();
    for database in 0..DATABASES {
        assert_eq!(client.ask(&format!("SELECT {database}")), Reply::ok());
        let names = client.ask("KEYS *");
        assert_eq!(client.ask("DBSIZE"), Reply::Int(names.items().len() as i64));
        for name in names.items().iter().map(|name| name.bytes().expect("a name")) {
            let (kind, digest, expire_ms) = of_module(&mut client, name).unwrap_or_else(|| {
                let found = read_key(&mut client, name, &mut random);
                let found = found.unwrap_or_else(|e| panic!("{database} {}: {e}", name.escape_ascii()));
                let Value { data, expire_ms } = found.expect("no key expires soon");
                (data.kind().to_owned(), digest(&data), expire_ms)
            });
            let until = expire_ms.map_or(String::new(), |end| format!(" until {end}"));
            lines.insert(format!("{database} {} {kind} {digest:016x}{until}", name.escape_ascii()));
        }
    }
    lines
}

/// The type, the digest and the expiry of a JSON document or a Bloom filter. The items of filters are small numbers.
fn of_module(client: &mut Client, name: &[u8]) -> Option<(String, u64, Option<u64>)> {
    let kind = client.must(&args!["TYPE", name]).said();
    let read = match kind.as_str() {
        "ReJSON-RL" => args!["JSON.GET", name],
        "MBbloom--" => args!["BF.MEXISTS", name]
            .into_iter()
            .chain((0..2000).map(|item| item.to_string().into()))
            .collect(),
        _ => return None,
    };
    let digest = xxh3_64(render(&client.must(&read)).as_bytes());
    let end = client.must(&args!["PEXPIRETIME", name]).int().expect("a number");
    Some((kind, digest, u64::try_from(end).ok()))
}

/// Depends on what commands tell of a value, not on how it is stored or printed.
fn digest(data: &Data) -> u64 {
    let mut sum = Xxh3::new();
    let mut add = |part: &[u8]| {
        sum.update(&(part.len() as u64).to_le_bytes());
        sum.update(part);
    };
    match data {
        Data::Text(text) => add(text),
        Data::Registers(registers) => {
            registers.iter().for_each(|(at, value)| add(&[&at.to_le_bytes()[..], &[*value]].concat()));
        }
        Data::Hash(fields) => fields.iter().for_each(|(name, field)| {
            add(name);
            add(&field.value);
            add(&field.expire_ms.unwrap_or_default().to_le_bytes());
        }),
        Data::List(items) => items.iter().for_each(|item| add(item)),
        Data::Set(members) => members.iter().for_each(|member| add(member)),
        Data::Sorted(members) => members.iter().for_each(|(member, score)| {
            add(member);
            add(&score.to_le_bytes());
        }),
        Data::Stream(stream) => {
            for (id, texts) in &stream.entries {
                add(id.to_string().as_bytes());
                texts.iter().for_each(|text| add(text));
            }
            add(format!("{} {} {}", stream.last, stream.max_deleted, stream.added).as_bytes());
            for (name, group) in &stream.groups {
                add(name);
                add(group.last.to_string().as_bytes());
                for (id, pending) in &group.pending {
                    add(&pending.consumer);
                    add(format!("{id} {}", pending.deliveries).as_bytes());
                }
            }
        }
    }
    sum.digest()
}

/// Fails with the first lines that only one of the two has.
fn assert_equal(found: &BTreeSet<String>, expected: &BTreeSet<String>, what: &str) {
    let some = |lines: &mut dyn Iterator<Item = &String>| lines.take(5).cloned().collect::<Vec<_>>();
    let (lacks, adds) = (some(&mut expected.difference(found)), some(&mut found.difference(expected)));
    assert!(lacks.is_empty() && adds.is_empty(), "{what}: missing {lacks:#?}, unexpected {adds:#?}");
}

#[test]
fn the_data_of_every_release_opens_whole() {
    for release in releases() {
        let dir = release.data();
        let data = dir.path().join("data");
        succeeds(Command::new(haypile_binary()).arg("check").arg(&data));
        // As many shards as the directory has.
        let options = Options { shards: 0, ..Options::shards(2) };
        let mut server = Server::start_on(&data, options);
        let had_pages = !["0d67bc8", "01355c2d", "a334729d"].contains(&release.name.as_str());
        assert_eq!(server.client().info("sorted_set_pages") == 1, had_pages, "its replicas may be as old");
        let found = content(&server);
        let promised = release.list("content.txt", &found);
        assert_equal(&found, &promised, &release.name);
        if dir.path().join("backup").exists() {
            assert_eq!(server.client().ask("FCALL seven 0"), Reply::Int(7), "{}", release.name);
        }
        // The next start reads what this one has made of it.
        server.terminate();
        server.restart();
        assert_equal(&content(&server), &promised, &format!("{} after a restart", release.name));
    }
}

#[test]
fn the_backups_and_archives_of_releases_are_restored_whole() {
    let mut restored = 0;
    for release in releases() {
        let dir = release.data();
        for kind in ["backup", "archive"].into_iter().filter(|kind| dir.path().join(kind).exists()) {
            let data = dir.path().join(format!("of-{kind}"));
            succeeds(Command::new(haypile_binary()).arg("restore").arg(dir.path().join(kind)).arg(&data));
            let server = Server::start_on(&data, Options { shards: 0, ..Options::shards(2) });
            let found = content(&server);
            assert_equal(
                &found,
                &release.list("content.txt", &found),
                &format!("{kind} of {}", release.name),
            );
            assert_eq!(server.client().ask("FCALL seven 0"), Reply::Int(7));
            restored += 1;
        }
    }
    assert!(restored >= 6, "all but the first release have both");
}

#[test]
fn the_disks_of_a334729d_open_whole() {
    whole_disks(&release("a334729d"));
}

#[test]
fn the_disks_of_aa56dab6_open_whole() {
    whole_disks(&release("aa56dab6"));
}

/// The node was killed, and its disks lay elsewhere.
fn whole_disks(release: &Release) {
    let dir = release.data();
    let [node, a, b] = ["node", "a", "b"].map(|name| dir.path().join("disks").join(name));
    let mut server = Server::start_on(&node, on(Options { shards: 0, ..Options::shards(2) }, &[a, b]));
    for when in ["at the first start", "after a restart"] {
        let found = content(&server);
        assert_equal(&found, &release.list("content.txt", &found), when);
        assert_eq!(server.client().ask("FCALL seven 0"), Reply::Int(7));
        server.terminate();
        succeeds(Command::new(haypile_binary()).arg("check").arg(&node));
        server.restart();
    }
}

/// Runs a test of this program again in a network namespace, where all ports are free. Returns true in that run.
fn in_a_network_of_its_own(test: &str) -> bool {
    const INSIDE: &str = "HAYPILE_TEST_HAS_NAMESPACE";
    if std::env::var_os(INSIDE).is_some() {
        succeeds(Command::new("ip").args(["link", "set", "lo", "up"]));
        return true;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net"]);
        command
    };
    if unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        let program = std::env::current_exe().expect("the test has a program");
        let said = succeeds(unshare().arg(program).args(["--exact", test]).env(INSIDE, "1"));
        assert!(said.contains("1 passed"), "{said}");
    } else {
        haypile_tests::left_out("this user may not make a network namespace (`unshare --net`)");
    }
    false
}

#[test]
fn the_cluster_of_01355c2d_opens_whole() {
    if in_a_network_of_its_own("releases::the_cluster_of_01355c2d_opens_whole") {
        whole_cluster(&release("01355c2d").data());
    }
}

#[test]
fn the_cluster_of_a334729d_opens_whole() {
    if in_a_network_of_its_own("releases::the_cluster_of_a334729d_opens_whole") {
        assert_function_and_user(&whole_cluster(&release("a334729d").data()));
    }
}

#[test]
fn the_cluster_of_aa56dab6_opens_whole() {
    if in_a_network_of_its_own("releases::the_cluster_of_aa56dab6_opens_whole") {
        assert_function_and_user(&whole_cluster(&release("aa56dab6").data()));
    }
}

#[test]
fn the_backup_and_the_archive_of_the_cluster_of_aa56dab6_are_restored_whole() {
    let dir = release("aa56dab6").data();
    for kind in ["cluster-backup", "cluster-archive"] {
        let cluster = Cluster::three(&[]);
        cluster.must(&format!("restore {}", dir.path().join(kind).display()));
        assert_keys(&cluster.nodes);
        assert_function_and_user(&cluster.nodes);
    }
}

fn assert_function_and_user(nodes: &[Server]) {
    for node in nodes {
        let mut client = node.client();
        assert_eq!(client.ask("FCALL seven 0"), Reply::Int(7));
        assert!(client.ask("AUTH reader wrong").error_text().starts_with("WRONGPASS"));
        assert_eq!(client.ask("AUTH reader kept"), Reply::ok());
        assert_eq!(client.ask("GET k:2000"), Reply::bulk("v2000"));
    }
}

/// Starts the nodes of a release, and checks their keys. The map and the registry name the nodes' ports.
fn whole_cluster(dir: &TempDir) -> [Server; 3] {
    const PORTS: [u16; 3] = [7983, 7984, 7985];
    let url = format!("haypile://{}/kept", PORTS.map(|port| format!("127.0.0.1:{port}")).join(","));
    let mut nodes = PORTS.map(|port| {
        let data = dir.path().join(format!("cluster/{port}"));
        Server::prepare_at(port, &data, Options::shards(1).with(&["--cluster", &url]))
    });
    std::thread::scope(|scope| nodes.iter_mut().for_each(|node| drop(scope.spawn(|| node.restart()))));
    assert_keys(&nodes);
    nodes
}

/// The keys of a release's cluster can be read through each node, and written.
fn assert_keys(nodes: &[Server]) {
    let mut gets = vec![args!["SELECT", "0"]];
    gets.extend((1..=2000).map(|at| args!["GET", format!("k:{at}")]));
    gets.push(args!["SELECT", "1"]);
    gets.extend((1..=500).map(|at| args!["TYPE", format!("o:{at}")]));
    let mut promised = vec!["OK".to_string()];
    promised.extend((1..=2000).map(|at| format!("\"v{at}\"")));
    promised.push("OK".into());
    promised.extend((1..=500).map(|_| "hash".to_string()));
    for node in nodes {
        let read = || {
            node.client()
                .must_all(&gets)
                .iter()
                .map(|reply| render(reply).trim().to_owned())
                .collect::<Vec<_>>()
        };
        eventually("all keys are read through this node", || read() == promised);
    }
    let writes: Vec<_> = (1..=200).map(|at| args!["APPEND", format!("k:{at}"), "+"]).collect();
    assert!(nodes[0].client().must_all(&writes).iter().all(|reply| reply.int().is_some_and(|len| len > 2)));
}

#[test]
fn nothing_that_programs_use_is_gone() {
    let (primary, replica) = (Server::start(Options::shards(2)), Server::start(Options::shards(2)));
    assert_eq!(primary.client().ask("SET key value"), Reply::ok());
    replicate(&replica, &primary);
    eventually("the replica catches up", || caught_up(&replica, &primary));
    let now = surface(&primary, &replica);
    for release in releases() {
        let promised = release.list("surface.txt", &now);
        let gone: Vec<_> = promised.difference(&now).collect();
        assert!(gone.is_empty(), "{} had what this program lacks: {gone:#?}", release.name);
    }
}

/// Writes values of every type.
struct Writer {
    commands: Commands,
    model: Model,
}

impl Writer {
    fn write(&mut self, client: &mut Client, count: usize) {
        // Values of the first kind depend on the clock; reading the second one takes a copy, which replicas refuse.
        let is_unfit = |command: &Vec<Vec<u8>>| {
            command.iter().any(|arg| arg.starts_with(b"fading") || arg.starts_with(b"sketch"))
        };
        let mut written = 0;
        while written < count {
            let commands = self.commands.next(&self.model);
            if commands.iter().any(is_unfit) {
                continue;
            }
            for command in commands {
                let reply = client.must(&command);
                let agree = match self.model.run(&command) {
                    Ok(Answer::Is(expected)) => reply == expected,
                    Ok(Answer::Any) => reply.error_text().is_empty(),
                    Err(error) => reply.error_text().starts_with(error),
                };
                assert!(agree, "{}: {}", command[0].escape_ascii(), render(&reply));
                written += 1;
            }
        }
    }
}

fn stop_and_start(server: &mut Server, program: Option<&Path>) {
    server.terminate();
    server.options.binary = program.map(Path::to_owned);
    server.restart();
}

/// Each node is replaced in turn, and roles are changed in between, so that each version follows the other. What
/// a node has never comes again, neither as a copy nor from the log.
#[test]
#[ignore = "builds earlier releases, minutes each"]
fn a_pair_is_upgraded_and_downgraded_without_a_copy() {
    for release in releases() {
        let (old, dir) = (old::program(&release.name), release.data());
        let options = Options { shards: 0, binary: Some(old.clone()), ..Options::shards(2) };
        let mut first = Server::start_on(&dir.path().join("data"), options.clone());
        let mut second = Server::start(Options { shards: 3, ..options });
        let mut writer = Writer { commands: Commands::new(1), model: Model::default() };
        let mut written_and_followed = |primary: &Server, replica: &Server, when: &str| {
            let mut client = primary.client();
            assert_eq!(client.ask(&format!("SELECT {}", DATABASES - 1)), Reply::ok());
            writer.write(&mut client, 500);
            eventually(when, || caught_up(replica, primary));
            assert_equal(&content(replica), &content(primary), when);
            // Since its start.
            (replica.client().info("frames"), info(primary, "copies_begun"))
        };
        replicate(&second, &first);
        let (all, copies) = written_and_followed(&first, &second, "both are old");
        let assert_few = |(frames, now): (u64, String), copies: &str| {
            assert!(frames < all / 2 && now == copies, "{frames} of {all} records, {now} copies");
        };

        stop_and_start(&mut second, None);
        replicate(&second, &first);
        assert_few(written_and_followed(&first, &second, "the replica is new"), &copies);

        let reply = first.client().ask(&format!("FAILOVER TO 127.0.0.1 {}", second.port()));
        assert_eq!(reply, Reply::ok());
        eventually("the new one leads", || info(&second, "role") == "master" && is_up(&first));
        assert_few(written_and_followed(&second, &first, "the primary is new"), "0");

        stop_and_start(&mut first, None);
        replicate(&first, &second);
        assert_few(written_and_followed(&second, &first, "both are new"), "0");

        stop_and_start(&mut first, Some(&old));
        replicate(&first, &second);
        assert_few(written_and_followed(&second, &first, "the replica is old again"), "0");
    }
}
