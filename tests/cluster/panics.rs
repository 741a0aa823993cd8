//! A cluster outlives a node, so its tests would pass over a broken invariant. The harness must not.

use haypile_tests::args;
use haypile_tests::harness::{Options, Value};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::eventually;
use haypile_tests::preload::preload;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// After SIGUSR2 the clock fails, at which Rust's library panics.
const BROKEN_CLOCK: &str = r#"
    #include <errno.h>
    #include <signal.h>
    #include <sys/syscall.h>
    #include <time.h>
    #include <unistd.h>
    static volatile sig_atomic_t is_broken;
    static void note(int signal) { is_broken = 1; }
    __attribute__((constructor)) static void prepare(void) { signal(SIGUSR2, note); }
    int clock_gettime(clockid_t clock, struct timespec *time) {
        if (!is_broken) return syscall(SYS_clock_gettime, clock, time);
        errno = EINVAL;
        return -1;
    }
"#;

#[test]
fn a_panic_that_a_failover_hides_fails_the_test() {
    let (_library, under) = preload(BROKEN_CLOCK);
    let mut cluster = Cluster::start(3, &Options { under, ..Options::shards(1) });
    let primary = cluster.first_primary();
    cluster.nodes[primary].signal("USR2");
    assert!(!cluster.nodes[primary].wait_for_end().success());
    let other = &cluster.nodes[(primary + 1) % 3];
    for key in 0..20 {
        let set = args!["SET", format!("key{key}"), "value"];
        eventually("the others take over", || {
            other.client().call(&set).is_ok_and(|said| said == Value::ok())
        });
    }

    let failure = catch_unwind(AssertUnwindSafe(|| drop(cluster))).expect_err("the panic is reported");
    let text = failure.downcast_ref::<String>().expect("it has a message");
    assert!(text.starts_with("the server at port ") && text.contains(" has panicked at "), "{text}");
}
