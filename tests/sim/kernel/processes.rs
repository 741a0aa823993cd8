//! Threads and processes begin and end. The real kernel makes them; here it is made sure that only one thread runs.

use super::machine::Machine;
use super::state::{Caller, Kernel, Outcome, Process, RESTART, Thread, Wait, error};
use super::sys::{Call, Handle};
use super::vdso;
use libc::*;
use std::fs;

#[allow(non_upper_case_globals, reason = "libc's names")]
impl Kernel {
    pub fn process_call(&mut self, caller: &Caller) -> Result<Outcome, String> {
        let Caller { call, args: [first, second, third, fourth, _, _], process, .. } = *caller;
        match call.number {
            SYS_clone => self.start(caller, first as i32, fourth)?,
            SYS_vfork => self.start(caller, CLONE_VFORK, 0)?,
            SYS_execve if fs::metadata(caller.memory.text(first)).is_err() => return Ok(error(ENOENT)),
            SYS_execve => self.execute(caller)?,
            SYS_exit => {
                self.answer(&call, None)?;
                while self.process(process).handle.signal(call.thread, 0).is_ok() {
                    std::thread::yield_now();
                }
                let futex = self.threads.remove(&call.thread).expect("it has just run").exit_futex;
                self.wake_all(Wait::Futex(process, futex));
            }
            SYS_exit_group => {
                self.answer(&call, None)?;
                self.forget_process(process, first as u8)?;
            }
            SYS_wait4 => return Ok(self.wait_for_child(process, first as i32, third as i32 & WNOHANG != 0)),
            // A program signals its own threads only to abort.
            SYS_tgkill => {
                self.answer(&call, None)?;
                self.await_known(process, 1)?;
            }
            SYS_kill if !self.processes.contains_key(&(first as i32)) => return Ok(Outcome::Native),
            SYS_kill if first as i32 != process => {
                self.signal(first as i32, second as i32)?;
                return Ok(Outcome::Return(0));
            }
            _ => return Err(format!("this system call is not simulated: {call:?}")),
        }
        Ok(Outcome::Handled)
    }

    fn start(&mut self, caller: &Caller, flags: i32, exit_futex: u64) -> Result<(), String> {
        let Caller { call, process: parent, machine, .. } = *caller;
        let suspended = (flags & CLONE_VFORK != 0).then_some(call.thread);
        self.answer(&call, None)?;
        self.await_calls(parent, if suspended.is_some() { 1 } else { 2 }, |kernel, first: Call| {
            if flags & CLONE_THREAD != 0 {
                return Thread::new(parent, first, exit_futex);
            }
            let descriptors = kernel.process(parent).descriptors.clone();
            descriptors.values().for_each(|descriptor| kernel.object(descriptor.object).references += 1);
            let handle = Handle::of(first.thread).expect("it stands in a call");
            let clock_flag = kernel.process(parent).clock_flag;
            kernel.processes.insert(
                first.thread,
                Process { descriptors, suspended, clock_flag, ..Process::new(handle, parent, machine) },
            );
            Thread::new(first.thread, first, 0)
        })
    }

    fn execute(&mut self, caller: &Caller) -> Result<(), String> {
        let variables = (caller.args[2]..).step_by(8).map(|address| caller.memory.words::<1>(address)[0]);
        let mut variables =
            variables.take_while(|address| *address != 0).map(|address| caller.memory.text(address));
        if let Some(named) =
            variables.find_map(|variable| Some(variable.strip_prefix("SIM_MACHINE=")?.parse()))
        {
            let machine = named
                .ok()
                .filter(|machine| *machine < Machine::COUNT)
                .ok_or("SIM_MACHINE names no machine")?;
            self.process(caller.process).machine = machine;
            self.switch_on(machine);
        }
        self.close_all(caller.process, |descriptor| descriptor.closes_at_exec);
        let suspended = self.process(caller.process).suspended.take();
        self.answer(&caller.call, None)?;
        self.await_known(caller.process, 1 + usize::from(suspended.is_some()))?;
        let flag = vdso::replace(caller.process).map_err(|error| format!("replacing the vDSO: {error}"))?;
        self.process(caller.process).clock_flag = flag;
        Ok(())
    }

    fn wait_for_child(&mut self, parent: i32, wanted: i32, may_not_wait: bool) -> Outcome {
        let is_wanted = |child: i32, of: i32| of == parent && (wanted <= 0 || child == wanted);
        if let Some((&child, _)) = self.zombies.iter().find(|(child, of)| is_wanted(**child, **of)) {
            self.zombies.remove(&child);
            return Outcome::Native;
        }
        match self.processes.iter().any(|(child, process)| is_wanted(*child, process.parent)) {
            true if !may_not_wait => Outcome::Block(Some(Wait::ProcessEnd), None),
            _ => Outcome::Native,
        }
    }

    /// A handler runs in the first thread, which makes its call anew afterwards.
    pub fn signal(&mut self, process: i32, signal: i32) -> Result<(), String> {
        if signal == 0 {
            return Ok(());
        }
        self.process(process)
            .handle
            .signal(process, signal)
            .map_err(|error| format!("signal {signal}: {error}"))?;
        if signal == SIGKILL {
            return self.forget_process(process, 128 + SIGKILL as u8);
        }
        self.unlist(process);
        let call = self.thread(process).call;
        match self.answer(&call, Some(-RESTART)) {
            Ok(()) => self.await_known(process, 1),
            // It has no handler.
            Err(_) => self.forget_process(process, 128 + signal as u8),
        }
    }

    /// For a process that is ending.
    pub fn forget_process(&mut self, id: i32, code: u8) -> Result<(), String> {
        while !self.has_ended(id, 1) {}
        let threads: Vec<i32> =
            self.threads.iter().filter(|(_, thread)| thread.process == id).map(|(id, _)| *id).collect();
        for thread in threads {
            self.unlist(thread);
            self.threads.remove(&thread);
        }
        self.close_all(id, |_| true);
        let Process { parent, suspended, .. } =
            self.processes.remove(&id).expect("it was there a moment ago");
        self.zombies.insert(id, parent);
        self.wake_all(Wait::ProcessEnd);
        if id == self.first_process {
            self.exit_code = Some(code);
        }
        suspended.map_or(Ok(()), |_| self.await_known(parent, 1))
    }
}
