//! The simulator must give the faults that it promises, or a search in it would pass for nothing.

use std::collections::BTreeSet;
use std::process::Command;

/// `order` gives one to the simulator, and `on` runs a line on a machine.
const PRELUDE: &str =
    r#"cd /dev/shm; order() { printf %s "$*" > /dev/sim; }; on() { SIM_MACHINE=$1 bash -c "$2"; }"#;

fn simulate(seed: u64, script: &str) -> (String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_haypile-sim"));
    let output = command
        .args([&seed.to_string(), "bash", "-c", &format!("{PRELUDE}; {script}")])
        .output()
        .expect("it is built");
    let [said, errors] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).trim().to_owned());
    (said, errors)
}

/// What the script prints under twelve seeds. `None` where the simulator cannot run.
fn outcomes(script: &str) -> Option<Vec<String>> {
    let (said, errors) = simulate(0, "echo works");
    if said != "works" {
        assert!(
            ["unshare", "seccomp", "mounted", "x86-64"].iter().any(|cause| errors.contains(cause)),
            "{errors}"
        );
        haypile_tests::left_out(errors);
        return None;
    }
    let outcome =
        |(said, errors): (String, String)| if errors.contains("haypile-sim: ") { errors } else { said };
    Some((0..12).map(|seed| outcome(simulate(seed, script))).collect::<BTreeSet<_>>().into_iter().collect())
}

#[track_caller]
fn assert_outcomes(script: &str, expected: &[&str]) {
    outcomes(script).into_iter().for_each(|seen| assert_eq!(seen, expected));
}

#[test]
fn time_jumps_and_a_machine_has_its_own() {
    assert_outcomes(
        "sleep 600; order step 1 -60000; date -u +%T; on 1 'date -u +%T'",
        &["00:10:00\n00:09:00"],
    );
}

#[test]
fn a_clock_wobbles_until_it_is_told_to_stop() {
    let minutes = "on 1 'for _ in {1..30}; do date -u +%M; done' | sort -u";
    let script = format!("sleep 600; order wobble 1 60000; {minutes}; order wobble 1 0; {minutes}");
    assert_outcomes(&script, &["09\n10\n10"]);
}

#[test]
fn the_seed_decides_the_order_of_processes() {
    let script = "for name in a b c; do on 1 \"echo -n $name\" & done; wait";
    let Some(orders) = outcomes(script) else { return };
    assert!(orders.len() > 1 && orders.iter().all(|order| order.len() == 3), "{orders:?}");
    assert_eq!(outcomes(script), Some(orders));
}

#[test]
fn only_some_threads_starve() {
    let sleep = "SECONDS=0; on 1 'sleep 0.01'; echo $((SECONDS > 1))";
    assert_outcomes(&format!("order starve 1 90000; {sleep}"), &["0", "1"]);
    assert_outcomes(&format!("order starve 1 90000; order starve 1 0; {sleep}"), &["0"]);
}

#[test]
fn a_power_cut_loses_only_what_is_not_synced() {
    let cut = |line: &str| format!("echo old > file; on 1 '{line}'; order power-cut 1; cat file");
    assert_outcomes(&cut("echo new 1<> file"), &["new", "old"]);
    assert_outcomes(&cut("echo new 1<> file; sync file"), &["new"]);
    assert_outcomes(&cut("echo new > next; sync next; mv next file"), &["new", "old"]);
    assert_outcomes(&cut("echo new > next; sync next; mv next file; sync ."), &["new"]);
}

#[test]
fn no_later_sync_writes_what_a_failed_one_has_not() {
    let write = "on 1 'echo new 1<> file; sync file || cat file; sync file'";
    assert_outcomes(
        &format!("echo old > file; order aim 1 sync 0 error; {write}; order power-cut 1; cat file"),
        &["new\nold"],
    );
}

#[test]
fn only_what_is_synced_is_damaged() {
    let changed = |sync: &str, verb: &str| {
        let write = format!("printf %9000s > good; on 1 'printf %9000s > file; {sync}'");
        format!("{write}; order {verb} 1 $PWD/file 5000; cmp -l good file | wc -l")
    };
    let all = [changed("sync file", "flip"), changed("sync file", "zero"), changed(":", "zero")];
    assert_outcomes(&all.join("; "), &["1\n4096\n0"]);
}

#[test]
fn a_full_disk_has_room_again_when_a_file_is_removed() {
    let write = "head -c 8192 /dev/zero > new; wc -c < new";
    assert_outcomes(
        &format!("echo 1 > old; order fill 1 4096; on 1 '{write}; rm old; {write}'"),
        &["4096\n8192"],
    );
}

#[test]
fn a_machine_ends_at_the_call_that_is_aimed_at() {
    assert_outcomes("order aim 1 name 1 kill; on 1 ': > a; : > b; : > c'; echo *", &["a b"]);
}

#[test]
fn what_a_cut_has_held_back_arrives_after_its_sender_is_gone() {
    let listen =
        "perl -MIO::Socket -e 'print readline(IO::Socket::INET->new(Listen => 1, LocalPort => 7)->accept)'";
    let send = "on 1 'exec 3> /dev/tcp/127.0.0.1/7; sleep 2; echo late >&3'";
    let script = format!(
        "{listen} & sleep 1; {send} & sleep 1; order cut 1 0; sleep 9; echo first; order heal 1; wait"
    );
    assert_outcomes(&script, &["first\nlate"]);
    assert_outcomes(&script.replace("order cut", "order hold"), &["first\nlate", "late\nfirst"]);
    assert_outcomes(&script.replace("cut 1 0", "hold 1 0 1"), &["first\nlate"]);
    assert_outcomes(&script.replace("cut 1 0", "reset 1 0 2"), &["first", "late\nfirst"]);
}

#[test]
fn a_wait_for_a_message_ends_when_it_is_logged() {
    let logs =
        "on 1 'for state in early awaited late; do sleep 10; echo now INFO main $state id=7; done' >> log";
    let wait = |millis: u64| format!("{logs} & order await 1 {millis} awaited; date -u +%T; wait");
    assert_outcomes(&wait(60_000), &["00:00:20"]);
    assert_outcomes(&wait(15_000), &["00:00:15"]);
    let of_any_machine = "{ order await 0 60000 late; date -u +%T; } &";
    assert_outcomes(&format!("{of_any_machine} {}", wait(60_000)), &["00:00:20\n00:00:30"]);
}

#[test]
fn a_call_that_is_not_simulated_ends_the_run() {
    let seen = outcomes("mkfifo pipe").unwrap_or_default();
    assert!(seen.iter().all(|text| text.contains("this system call is not simulated")), "{seen:?}");
}
