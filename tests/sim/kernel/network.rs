//! TCP between machines. The packets of a socket arrive in their order, each after some time. While the way is cut they
//! are held back, even if the sender has long given up.

use super::descriptors::Kind;
use super::state::{Kernel, MICROSECOND, MILLISECOND, SECOND, Timer};
use libc::{ECONNREFUSED, ECONNRESET, EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT, EPOLLRDHUP, ETIMEDOUT};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddrV4;

#[derive(Default)]
pub struct Socket {
    pub state: State,
    pub address: Option<SocketAddrV4>,
    pub peer_address: Option<SocketAddrV4>,
    /// The other end, with its machine.
    pub peer: Option<(u64, usize)>,
    /// A pipe, or a pair of sockets: nothing is delayed.
    pub is_local: bool,
    pub received: VecDeque<u8>,
    pub has_received_all: bool,
    pub has_sent_all: bool,
    /// What the next call is to fail with.
    pub error: i32,
    /// By level and name. Times are in nanoseconds.
    pub options: BTreeMap<(i32, i32), u64>,
    /// The bound on what is on its way or unread at the other end.
    window: usize,
    /// Each with the time at which it could arrive.
    sent: VecDeque<(u64, Packet)>,
    sent_bytes: usize,
    has_timer: bool,
    /// By the order `hold`.
    is_held: bool,
    /// For how many seconds the other end has not been there.
    silence: u64,
}

#[derive(Default, PartialEq)]
pub enum State {
    #[default]
    New,
    /// With the connections that are not accepted yet.
    Listening(VecDeque<u64>),
    Connecting,
    Connected,
    Broken,
}

pub enum Packet {
    Connect,
    Data(Vec<u8>),
    End,
    Reset,
}

impl Socket {
    pub fn option(&self, level: i32, name: i32) -> u64 {
        self.options.get(&(level, name)).copied().unwrap_or(0)
    }

    /// The seconds of silence after which it asks whether the other end is there, and after which it gives up.
    fn patience(&self) -> (u64, u64) {
        let [idle, interval, count, timeout] =
            [libc::TCP_KEEPIDLE, libc::TCP_KEEPINTVL, libc::TCP_KEEPCNT, libc::TCP_USER_TIMEOUT]
                .map(|name| self.option(libc::SOL_TCP, name));
        let asks = self.option(libc::SOL_SOCKET, libc::SO_KEEPALIVE) != 0 && idle > 0;
        match (asks, timeout / 1000) {
            (true, 0) => (idle, idle + interval * count),
            (true, timeout) => (idle, timeout),
            (false, timeout) if timeout > 0 && !self.sent.is_empty() => (u64::MAX, timeout),
            (false, _) => (u64::MAX, u64::MAX),
        }
    }
}

impl Kernel {
    pub fn find_socket(&self, id: u64) -> Option<&Socket> {
        if let Kind::Socket(socket) = &self.objects.get(&id)?.kind { Some(socket) } else { None }
    }

    pub fn socket(&mut self, id: u64) -> &mut Socket {
        let Kind::Socket(socket) = &mut self.object(id).kind else { panic!("it is no socket") };
        socket
    }

    pub fn all_sockets(&self) -> Vec<u64> {
        self.objects.keys().copied().filter(|id| self.find_socket(*id).is_some()).collect()
    }

    pub fn room(&self, socket: &Socket) -> usize {
        let unread =
            socket.peer.and_then(|(peer, _)| self.find_socket(peer)).map_or(0, |peer| peer.received.len());
        socket.window.saturating_sub(socket.sent_bytes + unread)
    }

    pub fn socket_events(&self, socket: &Socket) -> i32 {
        let only_if = |holds: bool, events: i32| if holds { events } else { 0 };
        match &socket.state {
            State::New | State::Connecting => 0,
            State::Listening(waiting) => only_if(!waiting.is_empty(), EPOLLIN),
            State::Broken => {
                EPOLLIN | EPOLLOUT | EPOLLHUP | EPOLLRDHUP | only_if(socket.error != 0, EPOLLERR)
            }
            State::Connected => {
                only_if(!socket.received.is_empty(), EPOLLIN)
                    | only_if(socket.has_received_all, EPOLLIN | EPOLLRDHUP)
                    | only_if(socket.has_received_all && socket.has_sent_all, EPOLLHUP)
                    | only_if(self.room(socket) > 0, EPOLLOUT)
            }
        }
    }

    pub fn join(&mut self, ends: [u64; 2]) {
        let machines = ends.map(|id| self.object(id).machine);
        let window =
            self.between(4 << 10, 4 << 20).max(if self.socket(ends[0]).is_local { 64 << 10 } else { 0 })
                as usize;
        for (own, other) in [(0, 1), (1, 0)] {
            let socket = self.socket(ends[own]);
            (socket.state, socket.peer, socket.window) =
                (State::Connected, Some((ends[other], machines[other])), window);
            self.changed(ends[own]);
        }
    }

    pub fn send_data(&mut self, id: u64, mut bytes: Vec<u8>) {
        let flaky = self.machines[self.objects[&id].machine].flaky;
        if let Some((flaky, (peer, other))) = flaky.zip(self.socket(id).peer)
            && flaky.to == other
            && !self.socket(id).is_local
            && self.rng.u32(..flaky.packets) == 0
        {
            match flaky.resets {
                true => return [id, peer].into_iter().for_each(|end| self.reset(end)),
                false => self.socket(id).is_held = true,
            }
        }
        self.socket(id).sent_bytes += bytes.len();
        if bytes.len() > 1 && self.rng.u32(..self.chances.split) == 0 {
            let first = bytes.drain(..self.rng.usize(1..bytes.len())).collect();
            self.send(id, Packet::Data(first));
        }
        self.send(id, Packet::Data(bytes));
    }

    pub fn send(&mut self, id: u64, packet: Packet) {
        let ends = (self.object(id).machine, self.socket(id).peer.map_or(0, |(_, machine)| machine));
        let time = match ends {
            _ if self.socket(id).is_local => 0,
            (0, _) | (_, 0) => self.between(2 * MICROSECOND, 50 * MICROSECOND),
            _ if self.rng.u32(..self.chances.split) == 0 => {
                self.between(self.chances.latency, 50 * MILLISECOND)
            }
            _ => self.between(self.chances.latency / 2, self.chances.latency * 2),
        };
        let at = self.now + time;
        self.socket(id).sent.push_back((at, packet));
        self.schedule(id, 0);
    }

    fn schedule(&mut self, id: u64, not_before: u64) {
        let socket = self.socket(id);
        if let Some(at) = socket.sent.front().map(|(at, _)| not_before.max(*at))
            && !std::mem::replace(&mut socket.has_timer, true)
        {
            self.set_timer(at, Timer::Deliver(id));
        }
    }

    /// After a way has opened. TCP repeats less and less often, so that may be much later.
    pub fn send_again(&mut self) {
        for id in self.all_sockets() {
            let held = self.socket(id).sent.front().map_or(0, |(at, _)| *at);
            let at = self.now + self.rng.u64(..=self.now.saturating_sub(held).min(10 * SECOND));
            self.schedule(id, at);
        }
    }

    pub fn hold_some(&mut self, from: usize, to: usize) {
        for id in self.all_sockets() {
            let ends = (self.object(id).machine, self.socket(id).peer.map(|(_, machine)| machine));
            if ends == (from, Some(to)) && !self.socket(id).is_local && self.rng.bool() {
                self.socket(id).is_held = true;
            }
        }
    }

    pub fn heal(&mut self, machine: usize) {
        (self.machines[machine].unreached, self.machines[machine].flaky) = (0, None);
        for id in self.all_sockets() {
            if self.object(id).machine == machine {
                self.socket(id).is_held = false;
            }
        }
        self.send_again();
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.machines[from].unreached & 1 << to == 0 && !self.machines[to].is_off
    }

    /// Whether what this socket sends to that machine is held back now. The socket may be gone.
    fn is_held_back(&self, id: u64, from: usize, to: usize) -> bool {
        !self.reaches(from, to) || self.find_socket(id).is_some_and(|socket| socket.is_held)
    }

    pub fn deliver(&mut self, id: u64) {
        let Some(machine) = self.objects.get(&id).map(|object| object.machine) else { return };
        self.socket(id).has_timer = false;
        let (peer, has_nothing) = (self.socket(id).peer, self.socket(id).sent.is_empty());
        match peer {
            _ if has_nothing => {}
            None if !self.try_connect(id, machine) => return,
            None => drop(self.socket(id).sent.pop_front()),
            Some((_, other)) if self.is_held_back(id, machine, other) => return,
            Some((peer, _)) => {
                let (_, packet) = self.socket(id).sent.pop_front().expect("it is not empty");
                self.arrive(id, peer, packet);
            }
        }
        self.schedule(id, 0);
        if self.object(id).references == 0 && self.socket(id).sent.is_empty() {
            self.objects.remove(&id);
        }
    }

    /// False while there is no answer.
    fn try_connect(&mut self, id: u64, machine: usize) -> bool {
        let (own, wanted) = (self.socket(id).address, self.socket(id).peer_address);
        let mut listeners = self.all_sockets();
        listeners.retain(|id| {
            let (socket, port) =
                (self.socket(*id), |address: Option<SocketAddrV4>| address.map(|of| of.port()));
            matches!(socket.state, State::Listening(_)) && port(socket.address) == port(wanted)
        });
        let Some(listener) = self.rng.choice(listeners) else {
            self.fail(id, ECONNREFUSED);
            return true;
        };
        let other = self.object(listener).machine;
        if !self.reaches(machine, other) || !self.reaches(other, machine) {
            return false;
        }
        let options = self.socket(listener).options.clone();
        let socket = Socket { address: wanted, peer_address: own, options, ..Socket::default() };
        let accepted = self.add_object(other, Kind::Socket(socket.into()));
        // The listener holds it until it is accepted.
        self.object(accepted).references = 1;
        self.join([id, accepted]);
        if let State::Listening(waiting) = &mut self.socket(listener).state {
            waiting.push_back(accepted);
        }
        self.changed(listener);
        true
    }

    fn is_open(&self, id: u64) -> bool {
        self.find_socket(id).is_some_and(|socket| socket.state == State::Connected)
            && self.objects[&id].references > 0
    }

    fn arrive(&mut self, from: u64, to: u64, packet: Packet) {
        if let Packet::Data(bytes) = &packet {
            self.socket(from).sent_bytes -= bytes.len();
        }
        match packet {
            // What the other end has sent before it closed comes first.
            Packet::Data(_)
                if !self.is_open(to) && self.find_socket(to).is_some_and(|to| !to.sent.is_empty()) =>
            {
                self.send(to, Packet::Reset);
            }
            Packet::Data(_) if !self.is_open(to) => self.fail(from, ECONNRESET),
            _ if !self.is_open(to) => {}
            Packet::Data(bytes) => self.socket(to).received.extend(&bytes),
            Packet::End => self.socket(to).has_received_all = true,
            Packet::Reset => self.fail(to, ECONNRESET),
            Packet::Connect => unreachable!("it has no peer before this has arrived"),
        }
        self.changed(to);
    }

    fn fail(&mut self, id: u64, error: i32) {
        let socket = self.socket(id);
        (socket.state, socket.error, socket.sent_bytes) = (State::Broken, error, 0);
        socket.sent.clear();
        self.changed(id);
    }

    /// Its last descriptor is gone.
    pub fn close_socket(&mut self, id: u64) {
        let machine = self.object(id).machine;
        let is_off = self.machines[machine].is_off;
        let is_held = self.socket(id).peer.is_some_and(|(_, other)| self.is_held_back(id, machine, other));
        let socket = self.socket(id);
        match std::mem::replace(&mut socket.state, State::Broken) {
            State::Listening(waiting) => waiting.into_iter().for_each(|accepted| {
                self.object(accepted).references = 0;
                self.close_socket(accepted);
            }),
            // Without power it says nothing more, and repeats nothing.
            State::Connected if is_off && !is_held => {}
            State::Connected if !is_off && socket.option(libc::SOL_SOCKET, libc::SO_LINGER) != 0 => {
                // Programs set that option only to give up what is not sent yet.
                socket.sent.clear();
                self.send(id, Packet::Reset);
            }
            State::Connected if !is_off => {
                let packet = if socket.received.is_empty() { Packet::End } else { Packet::Reset };
                self.send(id, packet);
            }
            _ => socket.sent.clear(),
        }
        if self.socket(id).sent.is_empty() {
            self.objects.remove(&id);
        }
    }

    pub fn reset_between(&mut self, one: usize, other: usize) {
        for id in self.all_sockets() {
            let ends = (self.object(id).machine, self.socket(id).peer.map(|(_, machine)| machine));
            if !self.socket(id).is_local && [(one, Some(other)), (other, Some(one))].contains(&ends) {
                self.reset(id);
            }
        }
    }

    fn reset(&mut self, id: u64) {
        if self.is_open(id) {
            self.fail(id, ECONNRESET);
        }
    }

    /// Once a second, for `SO_KEEPALIVE` and `TCP_USER_TIMEOUT`.
    pub fn keep_alive(&mut self) {
        self.set_timer(self.now + SECOND, Timer::KeepAlive);
        for id in self.all_sockets() {
            let Some((peer, other)) = self.socket(id).peer.filter(|_| self.is_open(id)) else { continue };
            let machine = self.object(id).machine;
            let is_reached =
                !self.is_held_back(id, machine, other) && !self.is_held_back(peer, other, machine);
            let is_there = is_reached
                && self
                    .find_socket(peer)
                    .is_some_and(|it| it.state == State::Connected || !it.sent.is_empty());
            let (now, socket) = (self.now, self.socket(id));
            // An open way ends the silence only when what was held back is sent again.
            let is_overdue = socket.sent.front().is_some_and(|(at, _)| at + SECOND < now);
            socket.silence = if is_there && !is_overdue { 0 } else { socket.silence + 1 };
            let (asks_after, gives_up_after) = socket.patience();
            if is_reached && !is_there && socket.silence > asks_after {
                self.fail(id, ECONNRESET);
            } else if socket.silence > gives_up_after {
                self.fail(id, ETIMEDOUT);
            }
        }
    }
}
