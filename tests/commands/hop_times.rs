//! The time with which a command runs on another core than that of its client.
//!
//! Looks for: locks and other keys that expire early.

use haypile_tests::harness::{Options, Server, Value};
use haypile_tests::preload::preload;
use std::time::UNIX_EPOCH;

/// Now and then, a core loses its CPU just after it has read the wall clock.
const PREEMPTED: &str = r#"
    #include <string.h>
    #include <sys/prctl.h>
    #include <sys/syscall.h>
    #include <time.h>
    #include <unistd.h>
    int clock_gettime(clockid_t clock, struct timespec *now) {
        char name[16] = "";
        int result = syscall(SYS_clock_gettime, clock, now);
        if (clock == CLOCK_REALTIME && now->tv_nsec / 1000 % 8 == 0) prctl(PR_GET_NAME, name);
        if (!strncmp(name, "core-", 5)) usleep(10000);
        return result;
    }
"#;

#[test]
fn a_time_to_live_does_not_begin_before_its_command_was_sent() {
    let (_library, under) = preload(PREEMPTED);
    let server = Server::start(Options { under, cores: 2, ..Options::shards(2) });
    let mut client = server.client();
    for key in 0..300 {
        let sent_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        assert_eq!(client.ask(&format!("SET k{key} v NX PX 1000000")), Value::ok());
        let begun_ms = client.ask(&format!("PEXPIRETIME k{key}")).int().unwrap() - 1_000_000;
        assert!(begun_ms >= sent_ms, "k{key} expires {} ms early", sent_ms - begun_ms);
    }
}
