//! How many cores a node has, and their own ports.

use super::{ADMIN_PORT_OFFSET, Config, machine, moved};
use crate::limits::cores::BUDGET_PER_CORE_MIN_BYTES;

impl Config {
    /// Chooses the number of cores, unless it is given. The memory budget must be known.
    pub(super) fn choose_cores(&mut self) {
        if self.cores > 0 {
            return;
        }
        self.cores = self.pin_cpus.0.len() as u16;
        if self.cores == 0 {
            self.cores = machine::cores(machine::cpus(), self.shards).min(self.cores_max());
            self.computed.push("cores");
        }
    }

    /// Internal: chooses the number of cores anew, unless it is given, for a data directory with so many shards.
    #[doc(hidden)]
    pub fn fit_cores_to(&mut self, shards: u16) -> Result<(), String> {
        if self.computed.contains(&"cores") {
            self.cores = machine::cores(machine::cpus(), shards.max(self.shards)).min(self.cores_max());
        }
        self.check_core_ports()
    }

    /// The most cores for which the memory budget suffices.
    fn cores_max(&self) -> u16 {
        (self.memory_budget / BUDGET_PER_CORE_MIN_BYTES).clamp(1, u16::MAX.into()) as u16
    }

    pub(super) fn check_budget_of_cores(&self) -> Result<(), String> {
        if self.cores <= self.cores_max() {
            return Ok(());
        }
        Err(format!(
            "memory_budget: {} MiB suffice for {} cores; {} cores need {} MiB",
            self.memory_budget >> 20,
            self.cores_max(),
            self.cores,
            (u64::from(self.cores) * BUDGET_PER_CORE_MIN_BYTES) >> 20,
        ))
    }

    pub(super) fn check_core_ports(&self) -> Result<(), String> {
        if !self.shard_aware_ports {
            return Ok(());
        }
        let last = self.first_core_port() + u32::from(self.cores) - 1;
        if last > u32::from(u16::MAX) {
            return Err(format!("shard_aware_ports: the last core's port would be {last}, above 65535"));
        }
        let own = self.first_core_port()..=last;
        if own.contains(&u32::from(self.port)) {
            return Err(format!("shard_aware_port_base: a core's own port would be `port`, {}", self.port));
        }
        if self.tls_port == 0 || !self.has_plain_port() {
            return Ok(());
        }
        let plain: Vec<u32> = own.clone().chain([self.port.into()]).collect();
        let apart = i64::from(self.tls_port) - i64::from(self.port);
        let meets = |port: &u32| match u16::try_from(i64::from(*port) + apart) {
            Ok(port) => port == 0 || plain.contains(&port.into()),
            Err(_) => true,
        };
        if plain.iter().any(meets) {
            return Err(format!(
                "tls_port: with shard_aware_ports, the cores' encrypted ports are as far from {} as their others from {}, \
                 and these meet: choose it farther away",
                self.tls_port, self.port
            ));
        }
        Ok(())
    }

    /// Other nodes count on the cores' ports following each other. So those of very many cores begin behind the admin port.
    fn first_core_port(&self) -> u32 {
        let meets_admin_port =
            self.admin_port == 0 && !self.admin_bind.is_empty() && self.cores >= ADMIN_PORT_OFFSET;
        match self.shard_aware_port_base {
            0 if meets_admin_port => u32::from(self.port) + u32::from(ADMIN_PORT_OFFSET) + 1,
            0 => u32::from(self.port) + 1,
            base => u32::from(base),
        }
    }

    /// A core's own port, if cores have such.
    pub fn core_port(&self, core: u16) -> Option<u16> {
        let port = self.first_core_port() + u32::from(core);
        self.shard_aware_ports.then(|| port.try_into().expect("checked when the configuration was loaded"))
    }

    /// The same for encrypted connections.
    pub fn core_tls_port(&self, core: u16) -> Option<u16> {
        let port = self.core_port(core).filter(|_| self.tls_port > 0)?;
        Some(moved(port, i32::from(self.tls_port) - i32::from(self.port)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(args: &str) -> Result<Config, String> {
        let loaded = Config::load(args.split(' ').map(Into::into));
        loaded.map(|loaded| loaded.config).map_err(|error| error.to_string())
    }

    #[test]
    fn the_ports_of_many_cores_follow_each_other_and_avoid_the_admin_port() {
        let many = "--port 7000 --cluster-clients yes --cores 128 --memory-budget 1GiB";
        let ports = |args: &str| [0, 98, 99, 127].map(|core| load(args).unwrap().core_port(core).unwrap());
        assert_eq!(ports(many), [7101, 7199, 7200, 7228]);
        assert_eq!(ports(&format!("{many} --admin-port 6000")), [7001, 7099, 7100, 7128]);
    }

    #[test]
    fn a_budget_too_small_for_the_cores_is_refused_with_one_that_would_do() {
        let refused = load("--cores 48 --memory-budget 256MiB").unwrap_err();
        assert_eq!(refused, "memory_budget: 256 MiB suffice for 42 cores; 48 cores need 288 MiB");
        assert_eq!(load("--cores 48 --memory-budget 288MiB").unwrap().cores, 48);
    }

    #[test]
    fn given_cores_stay_whatever_the_shards() {
        let mut config = load("--cores 3").unwrap();
        assert_eq!(config.fit_cores_to(32).map(|()| config.cores), Ok(3));
    }
}
