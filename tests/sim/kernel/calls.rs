//! Which system call goes where; and those about time, futexes and chance. An unknown call ends the run, since it could
//! wait or give results that differ from run to run.

use super::state::{Caller, Kernel, MICROSECOND, Outcome, SECOND, Wait, error};
use super::sys::Memory;
use super::vdso;
use libc::*;

/// They neither wait nor change what another machine could see.
#[rustfmt::skip]
pub const NATIVE: &[i64] = &[
    SYS_mmap, SYS_munmap, SYS_mremap, SYS_mprotect, SYS_madvise, SYS_rt_sigaction, SYS_rt_sigprocmask, SYS_rt_sigreturn,
    SYS_sigaltstack, SYS_gettid, SYS_getpid, SYS_getppid, SYS_getuid, SYS_geteuid, SYS_getgid, SYS_getegid, SYS_getpgrp,
    SYS_uname, SYS_prctl, SYS_arch_prctl, SYS_prlimit64, SYS_set_tid_address, SYS_umask, SYS_getcwd, SYS_chdir, SYS_stat,
    SYS_lstat, SYS_fstat, SYS_newfstatat, SYS_statx, SYS_access, SYS_faccessat2, SYS_readlink, SYS_getdents64, SYS_lseek,
    SYS_flock, SYS_chmod, SYS_fchmod, SYS_utimensat,
];

/// Hints that are not followed, and calls that all programs can do without.
#[rustfmt::skip]
pub const ANSWERED: &[(i64, i32)] = &[
    (SYS_sched_setaffinity, 0), (SYS_setpriority, 0), (SYS_ioprio_set, 0), (SYS_mlock2, 0), (SYS_fadvise64, 0),
    (SYS_readahead, 0), (SYS_sync_file_range, 0), (SYS_sched_setscheduler, 0), (SYS_setitimer, 0),
    (SYS_sched_setattr, 0),
    (SYS_clone3, ENOSYS), (SYS_rseq, ENOSYS), (SYS_io_uring_setup, ENOSYS), (SYS_copy_file_range, ENOSYS),
    (SYS_sendfile, ENOSYS), (SYS_splice, ENOSYS), (SYS_epoll_pwait2, ENOSYS), (SYS_membarrier, ENOSYS),
    (SYS_renameat2, ENOSYS), (SYS_sysinfo, ENOSYS), (SYS_pidfd_open, ENOSYS), (SYS_getcpu, ENOSYS),
    (SYS_close_range, ENOSYS),
];

/// Every machine seems to have so many.
pub const CPUS: u64 = 4;

fn duration(memory: Memory, address: u64) -> u64 {
    let [seconds, nanoseconds] = memory.words(address);
    seconds.saturating_mul(SECOND).saturating_add(nanoseconds).min(u64::MAX / 4)
}

#[allow(non_upper_case_globals, reason = "libc's names")]
impl Kernel {
    pub fn handle(&mut self, caller: &Caller) -> Result<Outcome, String> {
        if std::mem::take(&mut self.machines[caller.machine].is_doomed) {
            return self.strike(caller.machine).map(|()| Outcome::Handled);
        }
        let outcome = self.basic_call(caller).or_else(|| self.descriptor_call(caller));
        let outcome = outcome.or_else(|| self.socket_call(caller));
        if let Some(outcome) = outcome {
            return Ok(outcome);
        }
        if let Some(outcome) = self.file_call(caller) {
            return Ok(outcome.unwrap_or_else(|failure| error(failure.raw_os_error().unwrap_or(EIO))));
        }
        self.process_call(caller)
    }

    fn basic_call(&mut self, caller: &Caller) -> Option<Outcome> {
        let Caller { args: [first, second, third, _, _, _], memory, .. } = *caller;
        match caller.call.number {
            SYS_clock_gettime => {
                if let Some(flag) = self.process(caller.process).clock_flag.take() {
                    vdso::use_page(caller.process, flag).expect("its code was replaced in the same way");
                }
                let time = self.clock(caller, first);
                memory.write_words(second, &[time / SECOND, time % SECOND]);
            }
            SYS_clock_getres => memory.write_words(second, &[0, 1]),
            SYS_nanosleep if caller.phase == 0 => return Some(self.delay(caller, duration(memory, first))),
            SYS_clock_nanosleep if caller.phase == 0 => {
                let from = if second as i32 & TIMER_ABSTIME != 0 { self.clock(caller, first) } else { 0 };
                return Some(self.delay(caller, duration(memory, third).saturating_sub(from)));
            }
            // A thread that yields in a loop must not keep the time from passing.
            SYS_sched_yield if caller.phase == 0 => return Some(self.delay(caller, 20 * MICROSECOND)),
            SYS_nanosleep | SYS_clock_nanosleep | SYS_sched_yield => {}
            SYS_futex => return self.futex(caller),
            SYS_getrandom => {
                let mut bytes = vec![0; second as usize];
                self.rng.fill(&mut bytes);
                memory.write(first, &bytes);
                return Some(Outcome::Return(second as i64));
            }
            SYS_sched_getaffinity => {
                memory.write_words(third, &[(1 << CPUS) - 1]);
                return Some(Outcome::Return(8));
            }
            // The system call counts down from 20.
            SYS_getpriority => return Some(Outcome::Return(20)),
            SYS_getrusage => memory.write_words(second, &[0; 18]),
            // Both are the first call of something that is new: a thread, and a program.
            SYS_set_robust_list | SYS_brk => return Some(Outcome::Native),
            _ => return None,
        }
        Some(Outcome::Return(0))
    }

    /// The clocks of CPU time are taken for the monotonic one.
    fn clock(&self, caller: &Caller, id: u64) -> u64 {
        self.machines[caller.machine]
            .clock
            .read(self.now, matches!(id as i32, CLOCK_REALTIME | CLOCK_REALTIME_COARSE))
    }

    fn futex(&mut self, caller: &Caller) -> Option<Outcome> {
        const WAITS: u8 = 1;
        const IS_WOKEN: u8 = 2;
        let [address, operation, value, timeout, _, _] = caller.args;
        let wait = Wait::Futex(caller.process, address);
        Some(match operation as i32 & FUTEX_CMD_MASK {
            FUTEX_WAKE | FUTEX_WAKE_BITSET => {
                Outcome::Return(self.wake_futex(wait, value as u32 as usize, IS_WOKEN))
            }
            FUTEX_WAIT | FUTEX_WAIT_BITSET if caller.phase == IS_WOKEN => Outcome::Return(0),
            FUTEX_WAIT | FUTEX_WAIT_BITSET if caller.phase == WAITS && timeout != 0 => error(ETIMEDOUT),
            FUTEX_WAIT | FUTEX_WAIT_BITSET if caller.memory.int(address) != value as i32 => error(EAGAIN),
            command @ (FUTEX_WAIT | FUTEX_WAIT_BITSET) => {
                let is_wall = operation as i32 & FUTEX_CLOCK_REALTIME != 0;
                let from = if command == FUTEX_WAIT {
                    0
                } else {
                    self.machines[caller.machine].clock.read(self.now, is_wall)
                };
                let left = (timeout != 0).then(|| duration(caller.memory, timeout).saturating_sub(from));
                self.thread(caller.call.thread).phase = WAITS;
                Outcome::Block(Some(wait), left.map(|left| self.now + left))
            }
            _ => return None,
        })
    }

    fn wake_futex(&mut self, wait: Wait, most: usize, phase: u8) -> i64 {
        let woken = self.wake_some(wait, most);
        woken.iter().for_each(|thread| self.thread(*thread).phase = phase);
        woken.len() as i64
    }
}
