//! `math.random` and `math.randomseed`: the generator of POSIX's `lrand48`, so that a seed gives the same numbers as in
//! Redis on every machine.
//!
//! Each run has a seed of its own. But as in Redis, the sequence that `math.randomseed` begins goes on in later runs, on
//! whatever thread. One run at a time has that sequence, so that runs at the same time never get the same numbers.

use super::args::Args;
use super::raised::at_call;
use mlua::{Function, Lua, MultiValue, Result};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

const MODULUS_BITS: u32 = 48;
const SEED_LOW_BITS: u64 = 0x330e;
const RANGE: f64 = i32::MAX as f64;

/// The state of the sequence that a script has seeded, while no run has it.
static SEEDED: AtomicU64 = AtomicU64::new(NONE);
const NONE: u64 = u64::MAX;

#[derive(Clone, Default)]
pub struct Random(Rc<Generator>);

#[derive(Default)]
struct Generator {
    state: Cell<u64>,
    is_used: Cell<bool>,
    is_seeded: Cell<bool>,
    /// What this run has found in `SEEDED`.
    taken: Cell<Option<u64>>,
}

impl Random {
    /// A run begins.
    pub fn begin(&self, seed: u64) {
        self.0.state.set(seed);
        self.0.is_used.set(false);
    }

    /// A run begins with the seed that Redis gave every script before 7.0.
    pub fn begin_as_old_redis(&self) {
        self.0.state.set(SEED_LOW_BITS);
        self.0.is_used.set(true);
    }

    /// A run ends. If it is not complete, it leaves its numbers to the next one.
    pub fn end(&self, is_complete: bool) {
        let (is_seeded, taken) = (self.0.is_seeded.take(), self.0.taken.take());
        if let Some(state) = if is_seeded && is_complete { Some(self.0.state.get()) } else { taken } {
            SEEDED.store(state, Ordering::Relaxed);
        }
    }

    fn seed(&self, seed: u32) {
        self.0.state.set(u64::from(seed) << 16 | SEED_LOW_BITS);
        self.0.is_used.set(true);
        self.0.is_seeded.set(true);
    }

    /// From 0 to below 1.
    fn next(&self) -> f64 {
        let Generator { state, is_used, is_seeded, taken } = &*self.0;
        if !is_used.replace(true)
            && let seeded = SEEDED.swap(NONE, Ordering::Relaxed)
            && seeded != NONE
        {
            state.set(seeded);
            is_seeded.set(true);
            taken.set(Some(seeded));
        }
        state.set(state.get().wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << MODULUS_BITS) - 1));
        let drawn = (state.get() >> (MODULUS_BITS - 31)) as i32;
        f64::from(drawn % i32::MAX) / RANGE
    }

    pub fn functions(&self, lua: &Lua) -> Result<(Function, Function)> {
        let random = self.clone();
        let draw = lua.create_function(move |lua, args: MultiValue| random.draw(&Args::new(lua, &args)))?;
        let random = self.clone();
        let seed = lua.create_function(move |lua, args: MultiValue| {
            random.seed(Args::new(lua, &args).integer(1)? as i32 as u32);
            Ok(())
        })?;
        Ok((draw, seed))
    }

    fn draw(&self, args: &Args<'_>) -> Result<f64> {
        let drawn = self.next();
        let (low, high) = match args.count() {
            0 => return Ok(drawn),
            1 => (1, args.integer(1)?),
            2 => (args.integer(1)?, args.integer(2)?),
            _ => return Err(at_call(args.lua, "wrong number of arguments")),
        };
        if low > high {
            return Err(args.wrong(args.count(), "interval is empty"));
        }
        Ok((drawn * (high as f64 - low as f64 + 1.0)).floor() + low as f64)
    }
}
