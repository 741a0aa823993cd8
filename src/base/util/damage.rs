//! Damages valid input at random, to test every parser of external data. A parser may refuse the input, but
//! must finish quickly and must not allocate memory for data that is not there.
//!
//! Each run uses the same input. HAYPILE_DAMAGES sets how many inputs are tried for each parser (5,000), and
//! HAYPILE_SEED chooses other ones.

use fastrand::Rng;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};
// Its features make jemalloc the `malloc` of unit tests too, so that their memory is counted.
use tikv_jemallocator as _;

const EACH: u64 = 5_000;
/// Unoptimised, and on a busy machine.
const TIME_MAX: Duration = Duration::from_secs(5);
/// All that is allocated while one input is read, also what is given back at once.
const BYTES_MAX: u64 = 32 << 20;
const BYTES_FOR_EACH_MAX: u64 = 1000;

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// What this thread has ever allocated.
fn allocated() -> u64 {
    let counter = tikv_jemalloc_ctl::thread::allocatedp::read().expect("jemalloc counts it");
    // SAFETY: jemalloc has just returned this thread's counter, which lives until the thread ends.
    unsafe { counter.get() }
}

/// Calls `read` with damaged copies of valid inputs.
pub fn damaged(valid: &[Vec<u8>], mut read: impl FnMut(&[u8])) {
    let before = allocated();
    drop(std::hint::black_box(vec![1_u8; 1 << 20]));
    assert!(allocated() - before >= 1 << 20, "memory is counted");
    valid.iter().for_each(|input| read(input));
    let seed = number("HAYPILE_SEED", 0);
    for at in 0..number("HAYPILE_DAMAGES", EACH) {
        let input = damage(&mut Rng::with_seed(seed << 32 | at), valid);
        let (before, began) = (allocated(), Instant::now());
        let ended = catch_unwind(AssertUnwindSafe(|| read(&input)));
        let (taken, took) = (allocated() - before, began.elapsed());
        let bound = BYTES_MAX + BYTES_FOR_EACH_MAX * input.len() as u64;
        assert!(
            ended.is_ok() && took < TIME_MAX && taken < bound,
            "input {at} of seed {seed}: {took:?}, {taken} bytes: b\"{}\"",
            input.escape_ascii()
        );
    }
}

fn damage(random: &mut Rng, valid: &[Vec<u8>]) -> Vec<u8> {
    let mut input = valid[random.usize(..valid.len())].clone();
    for _ in 0..random.usize(1..5) {
        let some = stretch(random, input.len());
        match random.u8(..8) {
            0 => input.truncate(some.start),
            1 => drop(input.drain(some)),
            2 => {
                let again = input[some.clone()].to_vec();
                input.splice(some.start..some.start, again);
            }
            3 => {
                let other = &valid[random.usize(..valid.len())];
                let from = stretch(random, other.len());
                input.splice(some, other[from].iter().copied());
            }
            4 => {
                let numbers =
                    ["0", "-1", "1", "4294967296", "9223372036854775807", "-9223372036854775808", "1e999"];
                input.splice(some, random.choice(numbers).expect("there are some").bytes());
            }
            5 => input[some].fill(random.choice([0, 0x7f, 0x80, 0xc3, 0xff]).expect("there are some")),
            6 => input[some].iter_mut().for_each(|byte| *byte = random.u8(..)),
            _ => input[some].iter_mut().take(1).for_each(|byte| *byte ^= 1 << random.u8(..8)),
        }
    }
    input
}

/// Mostly a short one.
fn stretch(random: &mut Rng, len: usize) -> Range<usize> {
    let from = random.usize(..=len);
    let most = if random.u8(..8) == 0 { len } else { 9 };
    from..(from + random.usize(..=most)).min(len)
}
