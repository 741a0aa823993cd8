//! The real kernel's means to control other processes.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// A system call that waits for its answer.
#[derive(Clone, Copy, Debug)]
pub struct Call {
    id: u64,
    pub thread: i32,
    pub number: i64,
    pub args: [u64; 6],
}

fn checked(result: i64) -> io::Result<i64> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// For calls that take no pointers.
fn plain(number: i64, args: [i64; 3]) -> io::Result<i64> {
    // SAFETY: all callers pass numbers only.
    checked(unsafe { libc::syscall(number, args[0], args[1], args[2]) })
}

fn owned(descriptor: i64) -> OwnedFd {
    // SAFETY: all callers have just got it from the kernel.
    unsafe { OwnedFd::from_raw_fd(descriptor as i32) }
}

pub fn is_root() -> bool {
    plain(libc::SYS_geteuid, [0; 3]).is_ok_and(|user| user == 0)
}

/// From now on, this process and its descendants have fixed addresses, and their calls wait for the listener that is
/// returned. Only those in `native` are run as usual, and those in `answered` return that error, or 0.
pub fn enter(native: &[i64], answered: &[(i64, i32)]) -> io::Result<OwnedFd> {
    let step = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let actions = native.iter().map(|number| (*number, libc::SECCOMP_RET_ALLOW));
    let actions = actions
        .chain(answered.iter().map(|(number, error)| (*number, libc::SECCOMP_RET_ERRNO | *error as u32)));
    let mut filter = vec![step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for (number, action) in actions {
        filter
            .extend([step(libc::BPF_JMP | libc::BPF_JEQ, number as u32, 1), step(libc::BPF_RET, action, 0)]);
    }
    filter.push(step(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0));
    plain(libc::SYS_personality, [libc::ADDR_NO_RANDOMIZE.into(), 0, 0])?;
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // A signal, such as SIGCHLD, must not make a thread run that was not chosen.
    let flags = flags | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: the program and its steps live until the call returns.
    checked(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program) })
        .map(owned)
}

pub struct Listener(File);

impl Listener {
    /// Takes the listener of a process that is about to call `enter`.
    pub fn of(process: &Handle) -> io::Result<Listener> {
        let until = Instant::now() + Duration::from_secs(20);
        let is_listener = |number: &i32| {
            let name = fs::read_link(format!("/proc/{}/fd/{number}", process.id));
            name.is_ok_and(|name| name.to_string_lossy().contains("seccomp"))
        };
        let listener = loop {
            match (3..64).find(is_listener) {
                Some(number) => break Listener(process.file(number)?),
                None if process.has_ended(1) || Instant::now() > until => {
                    return Err(ErrorKind::Unsupported.into());
                }
                None => {}
            }
        };
        // Each side then wakes the other on its own CPU. Linux before 6.6 refuses that, and is only slower.
        let _is_quick = plain(
            libc::SYS_ioctl,
            [listener.0.as_raw_fd().into(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS as i64, 1],
        );
        interrupt_regularly()?;
        Ok(listener)
    }

    /// `None` if no call has come for a moment.
    pub fn receive(&self) -> Option<Call> {
        let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
        let mut got = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
        // SAFETY: the request takes a zeroed struct of this type.
        let result = unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &mut got) };
        (result == 0).then_some(Call {
            id: got.id,
            thread: got.pid as i32,
            number: got.data.nr.into(),
            args: got.data.args,
        })
    }

    /// `result`: a negative one is an error. `None` has the real kernel run the call.
    pub fn answer(&self, call: &Call, result: Option<i64>) -> io::Result<()> {
        let (value, flags) =
            result.map_or((0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32), |value| (value, 0));
        let answer =
            libc::seccomp_notif_resp { id: call.id, val: value.max(0), error: value.min(0) as i32, flags };
        // SAFETY: the request reads a struct of this type.
        retried(|| unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &answer) })
            .map(drop)
    }

    /// Gives the caller a file, and returns its number there.
    pub fn give(&self, call: &Call, file: &File) -> io::Result<i64> {
        let (srcfd, newfd_flags) = (file.as_raw_fd() as u32, libc::O_CLOEXEC as u32);
        let given = libc::seccomp_notif_addfd { id: call.id, flags: 0, srcfd, newfd: 0, newfd_flags };
        // SAFETY: the request reads a struct of this type.
        retried(|| unsafe { libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ADDFD, &given) })
    }
}

fn retried(call: impl Fn() -> i32) -> io::Result<i64> {
    loop {
        match checked(call().into()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

/// Ends the wait of `Listener::receive` 20 times a second, since the thread for which it waits may have crashed.
fn interrupt_regularly() -> io::Result<()> {
    extern "C" fn nothing(_: i32) {}
    let every = libc::timeval { tv_sec: 0, tv_usec: 50_000 };
    let timer = libc::itimerval { it_interval: every, it_value: every };
    // SAFETY: all zeros are a valid action, the handler does nothing, and both structs live until the calls return.
    unsafe {
        let action = libc::sigaction { sa_sigaction: nothing as *const () as usize, ..std::mem::zeroed() };
        checked(libc::sigaction(libc::SIGALRM, &action, std::ptr::null_mut()).into())?;
        checked(libc::syscall(libc::SYS_setitimer, libc::ITIMER_REAL, &timer, 0_u64)).map(drop)
    }
}

/// Has a thread stop as soon as its call returns.
pub fn interrupt(thread: i32) -> io::Result<()> {
    trace(libc::PTRACE_SEIZE, thread).and_then(|()| trace(libc::PTRACE_INTERRUPT, thread))
}

pub fn await_stop(thread: i32) -> io::Result<()> {
    // SAFETY: the status may be null.
    retried(|| unsafe { libc::waitpid(thread, std::ptr::null_mut(), libc::__WALL) }).map(drop)
}

pub fn detach(thread: i32) -> io::Result<()> {
    trace(libc::PTRACE_DETACH, thread)
}

/// Lets a stopped thread vanish if it has been killed. It may be gone already.
pub fn reap(thread: i32) {
    // SAFETY: the status may be null.
    unsafe { libc::waitpid(thread, std::ptr::null_mut(), libc::__WALL | libc::WNOHANG) };
}

fn trace(request: libc::c_uint, thread: i32) -> io::Result<()> {
    // SAFETY: these requests take no pointers.
    checked(unsafe { libc::ptrace(request, thread, 0_usize, 0_usize) }).map(drop)
}

/// A real process.
pub struct Handle {
    pub id: i32,
    descriptor: OwnedFd,
}

impl Handle {
    pub fn of(id: i32) -> io::Result<Handle> {
        Ok(Handle { id, descriptor: owned(plain(libc::SYS_pidfd_open, [id.into(), 0, 0])?) })
    }

    /// One of its open files, with the same position.
    pub fn file(&self, number: i32) -> io::Result<File> {
        Ok(owned(plain(libc::SYS_pidfd_getfd, [self.descriptor.as_raw_fd().into(), number.into(), 0])?)
            .into())
    }

    pub fn has_ended(&self, wait_ms: i32) -> bool {
        let mut watched = libc::pollfd { fd: self.descriptor.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: the pointer is to one struct, and the count says so.
        unsafe { libc::poll(&mut watched, 1, wait_ms) == 1 }
    }

    /// Fails if the thread is gone. Signal 0 only asks.
    pub fn signal(&self, thread: i32, signal: i32) -> io::Result<()> {
        plain(libc::SYS_tgkill, [self.id.into(), thread.into(), signal.into()]).map(drop)
    }
}

/// The memory of a thread. Its accessors panic at bad addresses, which the programs under test never pass.
#[derive(Clone, Copy)]
pub struct Memory(pub i32);

impl Memory {
    pub fn read(self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.copy(libc::SYS_process_vm_readv, bytes.as_mut_ptr(), address, len);
        bytes
    }

    pub fn write(self, address: u64, bytes: &[u8]) {
        self.copy(libc::SYS_process_vm_writev, bytes.as_ptr().cast_mut(), address, bytes.len());
    }

    fn copy(self, number: i64, ours: *mut u8, theirs: u64, len: usize) {
        let [ours, theirs] =
            [ours.cast(), theirs as _].map(|iov_base| libc::iovec { iov_base, iov_len: len });
        // SAFETY: both callers pass `len` bytes of ours, which are written only if `read` owns them.
        let copied = unsafe { libc::syscall(number, self.0, &ours, 1_u64, &theirs, 1_u64, 0_u64) };
        assert_eq!(copied, len as i64, "the memory of thread {}: {}", self.0, io::Error::last_os_error());
    }

    pub fn words<const N: usize>(self, address: u64) -> [u64; N] {
        let bytes = self.read(address, 8 * N);
        std::array::from_fn(|at| u64::from_ne_bytes(bytes.as_chunks().0[at]))
    }

    pub fn write_words(self, address: u64, words: &[u64]) {
        self.write(address, &words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<_>>());
    }

    pub fn int(self, address: u64) -> i32 {
        i32::from_ne_bytes(self.read(address, 4).as_chunks().0[0])
    }

    /// A string that ends with a zero. It is read in pieces that cross no page.
    pub fn text(self, address: u64) -> String {
        let mut bytes = Vec::new();
        while !bytes.contains(&0) {
            let next = address + bytes.len() as u64;
            bytes.extend(self.read(next, 256 - next as usize % 256));
        }
        String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
    }
}

/// A file without a name.
pub fn file_in_memory() -> io::Result<File> {
    // SAFETY: the name ends with a zero.
    Ok(owned(checked(unsafe { libc::memfd_create(c"sim".as_ptr(), libc::MFD_CLOEXEC) }.into())?).into())
}

/// Gives an open file one more name. Fails if it has none left.
pub fn link(file: &File, to: &Path) -> io::Result<()> {
    let to = std::ffi::CString::new(to.as_os_str().as_bytes())?;
    // SAFETY: both names end with a zero.
    let result = unsafe {
        libc::linkat(file.as_raw_fd(), c"".as_ptr(), libc::AT_FDCWD, to.as_ptr(), libc::AT_EMPTY_PATH)
    };
    checked(result.into()).map(drop)
}

pub fn appends(file: &File) -> bool {
    let flags = plain(libc::SYS_fcntl, [file.as_raw_fd().into(), libc::F_GETFL.into(), 0]);
    flags.is_ok_and(|flags| flags as i32 & libc::O_APPEND != 0)
}
