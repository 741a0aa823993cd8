//! Descriptors that only the simulator knows, and waiting for them: sockets, pipes, eventfds and epoll sets.

use super::machine::Target;
use super::network::Socket;
use super::state::{Caller, Kernel, MILLISECOND, Outcome, Wait, error};
use super::sys::Memory;
use libc::*;
use std::collections::BTreeMap;

/// Above all real descriptors, and below the 10,000 that Redis can watch.
const FIRST_NUMBER: i32 = 5_000;

#[derive(Clone, Copy)]
pub struct Descriptor {
    pub object: u64,
    pub closes_at_exec: bool,
}

pub struct Object {
    pub kind: Kind,
    pub machine: usize,
    /// A socket outlives its descriptors while its packets are on their way.
    pub references: usize,
    pub is_nonblocking: bool,
    /// Counts the edges, for `EPOLLET`.
    changes: u64,
}

pub enum Kind {
    Socket(Box<Socket>),
    Counter(u64),
    Epoll(BTreeMap<i32, Interest>),
    /// `/dev/sim`.
    Orders,
    /// `/dev/urandom`.
    Random,
}

#[derive(Clone, Copy)]
pub struct Interest {
    object: u64,
    events: i32,
    data: u64,
    /// The object's `changes` when it was last reported.
    reported: Option<u64>,
}

/// The addresses and lengths of an array of `iovec`.
pub fn vectors(memory: Memory, address: u64, count: u64) -> Vec<[u64; 2]> {
    (0..count).map(|at| memory.words(address + 16 * at)).collect()
}

#[allow(non_upper_case_globals, reason = "libc's names")]
impl Kernel {
    pub fn object(&mut self, id: u64) -> &mut Object {
        self.objects.get_mut(&id).expect("an object outlives its descriptors")
    }

    pub fn add_object(&mut self, machine: usize, kind: Kind) -> u64 {
        let id = self.new_number();
        self.objects.insert(id, Object { kind, machine, references: 0, is_nonblocking: false, changes: 0 });
        id
    }

    /// Returns the number of a new descriptor. `flags`: as for `open`.
    pub fn open(&mut self, process: i32, object: u64, flags: u64) -> i64 {
        let it = self.object(object);
        it.references += 1;
        it.is_nonblocking |= flags as i32 & O_NONBLOCK != 0;
        let descriptors = &mut self.process(process).descriptors;
        let number =
            (FIRST_NUMBER..).find(|number| !descriptors.contains_key(number)).expect("there are many");
        descriptors.insert(number, Descriptor { object, closes_at_exec: flags as i32 & O_CLOEXEC != 0 });
        number.into()
    }

    pub fn open_new(&mut self, caller: &Caller, kind: Kind, flags: u64) -> Outcome {
        let object = self.add_object(caller.machine, kind);
        Outcome::Return(self.open(caller.process, object, flags))
    }

    pub fn named(&self, process: i32, number: u64) -> Option<u64> {
        Some(self.processes[&process].descriptors.get(&(number as i32))?.object)
    }

    fn close(&mut self, process: i32, number: i32) {
        let Some(Descriptor { object: id, .. }) = self.process(process).descriptors.remove(&number) else {
            return;
        };
        let object = self.object(id);
        object.references -= 1;
        match object.kind {
            _ if object.references > 0 => {}
            Kind::Socket(_) => self.close_socket(id),
            _ => drop(self.objects.remove(&id)),
        }
    }

    pub fn close_all(&mut self, process: i32, is_meant: fn(&Descriptor) -> bool) {
        let all = self.process(process).descriptors.clone();
        all.iter()
            .filter(|(_, descriptor)| is_meant(descriptor))
            .for_each(|(number, _)| self.close(process, *number));
    }

    /// Wakes those who may wait for the object.
    pub fn changed(&mut self, id: u64) {
        let Some(object) = self.objects.get_mut(&id) else { return };
        object.changes += 1;
        let wait = Wait::Objects(object.machine);
        self.wake_all(wait);
    }

    /// For a call that cannot go on now. `timeout`: 0 for none.
    pub fn would_block(&mut self, caller: &Caller, id: u64, flags: i32, timeout: u64) -> Outcome {
        let until = (timeout > 0).then_some(caller.began + timeout);
        let object = &self.objects[&id];
        if object.is_nonblocking || flags & MSG_DONTWAIT != 0 || until.is_some_and(|until| until <= self.now)
        {
            return error(EAGAIN);
        }
        Outcome::Block(Some(Wait::Objects(object.machine)), until)
    }

    pub fn descriptor_call(&mut self, caller: &Caller) -> Option<Outcome> {
        let Caller { args: [first, second, third, fourth, _, _], memory, process, .. } = *caller;
        match caller.call.number {
            SYS_eventfd2 => return Some(self.open_new(caller, Kind::Counter(first), second)),
            SYS_epoll_create => return Some(self.open_new(caller, Kind::Epoll(BTreeMap::new()), 0)),
            SYS_epoll_create1 => return Some(self.open_new(caller, Kind::Epoll(BTreeMap::new()), first)),
            SYS_poll => return Some(self.poll(caller)),
            SYS_dup2 if first != second => self.close(process, second as i32),
            _ => {}
        }
        let id = self.named(process, first)?;
        Some(match caller.call.number {
            SYS_read => self.read(caller, id, &[[second, third]], 0),
            SYS_readv => self.read(caller, id, &vectors(memory, second, third), 0),
            SYS_recvfrom => self.read(caller, id, &[[second, third]], fourth as i32),
            SYS_write => self.write(caller, id, &[[second, third]], 0),
            SYS_writev => self.write(caller, id, &vectors(memory, second, third), 0),
            SYS_sendto => self.write(caller, id, &[[second, third]], fourth as i32),
            SYS_sendmsg => {
                let [_, _, address, count] = memory.words(second);
                self.write(caller, id, &vectors(memory, address, count), third as i32)
            }
            SYS_close => {
                self.close(process, first as i32);
                Outcome::Return(0)
            }
            // The real descriptor of that number stays open, so that no file gets it.
            SYS_dup2 => {
                self.object(id).references += 1;
                self.process(process)
                    .descriptors
                    .insert(second as i32, Descriptor { object: id, closes_at_exec: false });
                Outcome::Return(second as i64)
            }
            SYS_fcntl => self.control(caller, id)?,
            SYS_ioctl if second == FIONBIO => {
                self.object(id).is_nonblocking = memory.int(third) != 0;
                Outcome::Return(0)
            }
            SYS_ioctl => error(ENOTTY),
            SYS_epoll_ctl => self.change_interest(caller, id),
            SYS_epoll_wait | SYS_epoll_pwait => self.epoll_wait(caller, id),
            _ => return None,
        })
    }

    fn control(&mut self, caller: &Caller, id: u64) -> Option<Outcome> {
        let [number, command, value, ..] = caller.args.map(|arg| arg as i32);
        let descriptor = self.process(caller.process).descriptors.get_mut(&number)?;
        match command {
            F_GETFD => return Some(Outcome::Return(descriptor.closes_at_exec.into())),
            F_SETFD => descriptor.closes_at_exec = value & FD_CLOEXEC != 0,
            F_GETFL if self.object(id).is_nonblocking => {
                return Some(Outcome::Return((O_RDWR | O_NONBLOCK).into()));
            }
            F_GETFL => return Some(Outcome::Return(O_RDWR.into())),
            F_SETFL => self.object(id).is_nonblocking = value & O_NONBLOCK != 0,
            F_DUPFD_CLOEXEC => return Some(Outcome::Return(self.open(caller.process, id, O_CLOEXEC as u64))),
            _ => return Some(error(EINVAL)),
        }
        Some(Outcome::Return(0))
    }

    fn read(&mut self, caller: &Caller, id: u64, places: &[[u64; 2]], flags: i32) -> Outcome {
        let room = places.iter().map(|[_, len]| *len as usize).sum();
        let bytes = match &mut self.object(id).kind {
            Kind::Socket(_) => match self.receive(caller, id, room, flags) {
                Ok(bytes) => bytes,
                Err(outcome) => return outcome,
            },
            Kind::Counter(0) => return self.would_block(caller, id, 0, 0),
            Kind::Counter(count) => std::mem::take(count).to_ne_bytes().into(),
            Kind::Random => (0..room).map(|_| self.rng.u8(..)).collect(),
            Kind::Epoll(_) | Kind::Orders => return error(EINVAL),
        };
        let mut rest = &bytes[..];
        for [address, len] in places {
            let (part, later) = rest.split_at(rest.len().min(*len as usize));
            caller.memory.write(*address, part);
            rest = later;
        }
        Outcome::Return(bytes.len() as i64)
    }

    fn write(&mut self, caller: &Caller, id: u64, places: &[[u64; 2]], flags: i32) -> Outcome {
        let mut room = match &self.objects[&id].kind {
            Kind::Socket(_) => match self.room_to_send(caller, id, flags) {
                Ok(room) => room,
                Err(outcome) => return outcome,
            },
            _ => usize::MAX,
        };
        let mut bytes = Vec::new();
        for [address, len] in places {
            let len = room.min(*len as usize);
            bytes.extend(caller.memory.read(*address, len));
            room -= len;
        }
        let written = Outcome::Return(bytes.len() as i64);
        self.trace.add_bytes(&bytes);
        match &mut self.object(id).kind {
            Kind::Socket(_) => {
                self.machines[caller.machine].meets(Target::Send);
                self.send_data(id, bytes);
            }
            Kind::Counter(count) => {
                *count += u64::from_ne_bytes(bytes.as_chunks().0[0]);
                self.changed(id);
            }
            Kind::Orders => {
                return self.obey(caller, &String::from_utf8_lossy(&bytes)).unwrap_or(error(EINVAL));
            }
            Kind::Epoll(_) | Kind::Random => return error(EINVAL),
        }
        written
    }

    /// The bits of `epoll` and `poll` are the same.
    fn events(&self, object: &Object, wanted: i32) -> i32 {
        let all = match &object.kind {
            Kind::Socket(socket) => self.socket_events(socket),
            Kind::Counter(0) => EPOLLOUT,
            _ => EPOLLIN | EPOLLOUT,
        };
        all & (wanted | EPOLLERR | EPOLLHUP)
    }

    fn after_waiting(&self, caller: &Caller, found: usize, timeout_ms: u64) -> Outcome {
        let until = u64::try_from(timeout_ms as i32).ok().map(|timeout| caller.began + timeout * MILLISECOND);
        match found == 0 && until.is_none_or(|until| until > self.now) {
            true => Outcome::Block(Some(Wait::Objects(caller.machine)), until),
            false => Outcome::Return(found as i64),
        }
    }

    fn poll(&mut self, caller: &Caller) -> Outcome {
        let [address, count, timeout, ..] = caller.args;
        let mut found = 0;
        for address in (address..).step_by(8).take(count as usize) {
            let [entry] = caller.memory.words(address);
            let wanted = i32::from((entry >> 32) as u16);
            // A real descriptor is a file, and so always ready.
            let events = self
                .named(caller.process, entry)
                .map_or(wanted, |id| self.events(&self.objects[&id], wanted));
            caller.memory.write(address + 6, &(events as u16).to_ne_bytes());
            found += usize::from(events != 0);
        }
        self.after_waiting(caller, found, timeout)
    }

    fn interests(&mut self, id: u64) -> &mut BTreeMap<i32, Interest> {
        let Kind::Epoll(interests) = &mut self.object(id).kind else { panic!("it is no epoll set") };
        interests
    }

    fn change_interest(&mut self, caller: &Caller, id: u64) -> Outcome {
        let [_, change, number, address, ..] = caller.args;
        let Some(object) = self.named(caller.process, number) else { return error(EPERM) };
        let is_known = self.interests(id).get(&(number as i32)).is_some_and(|known| known.object == object);
        match change as i32 {
            EPOLL_CTL_ADD if is_known => return error(EEXIST),
            EPOLL_CTL_MOD | EPOLL_CTL_DEL if !is_known => return error(ENOENT),
            EPOLL_CTL_DEL => drop(self.interests(id).remove(&(number as i32))),
            _ => {
                let (events, [data]) = (caller.memory.int(address), caller.memory.words(address + 4));
                assert_eq!(events & EPOLLONESHOT, 0, "EPOLLONESHOT is not simulated");
                self.interests(id).insert(number as i32, Interest { object, events, data, reported: None });
                self.changed(id);
            }
        }
        Outcome::Return(0)
    }

    fn epoll_wait(&mut self, caller: &Caller, id: u64) -> Outcome {
        let [_, address, most, timeout, ..] = caller.args;
        let (mut interests, mut ready) = (std::mem::take(self.interests(id)), Vec::new());
        interests.retain(|number, interest| {
            let Some(object) = self.objects.get(&interest.object).filter(|object| object.references > 0)
            else {
                return false;
            };
            if interest.events & EPOLLET == 0 || interest.reported != Some(object.changes) {
                let events = self.events(object, interest.events);
                ready.extend((events != 0).then_some((*number, events, object.changes)));
            }
            true
        });
        self.rng.shuffle(&mut ready);
        ready.truncate(most as u32 as usize);
        let mut bytes = Vec::new();
        for (number, events, changes) in &ready {
            let interest = interests.get_mut(number).expect("it was kept");
            interest.reported = Some(*changes);
            bytes.extend(events.to_ne_bytes().into_iter().chain(interest.data.to_ne_bytes()));
        }
        *self.interests(id) = interests;
        if !bytes.is_empty() {
            caller.memory.write(address, &bytes);
        }
        self.after_waiting(caller, ready.len(), timeout)
    }
}
