//! Two clusters with 80 ms of round trip between their nodes.

use haypile_tests::harness::{Options, Server};
use haypile_tests::nodes::cluster::Cluster;
use haypile_tests::nodes::network::{Network, Place};
use haypile_tests::preload::preload;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;

/// A connection to a port for which `$RELAYS` has a link goes to the port that the link names.
const THROUGH_RELAYS: &str = r#"
    #include <netinet/in.h>
    #include <stdio.h>
    #include <stdlib.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    int connect(int fd, const struct sockaddr *to, socklen_t len) {
        if (to->sa_family != AF_INET) return syscall(SYS_connect, fd, to, len);
        struct sockaddr_in other = *(const struct sockaddr_in *)to;
        char path[4096], port[8] = "";
        snprintf(path, sizeof path, "%s/%d", getenv("RELAYS"), ntohs(other.sin_port));
        if (readlink(path, port, 7) > 0) other.sin_port = htons(atoi(port));
        return syscall(SYS_connect, fd, &other, sizeof other);
    }
"#;

pub struct Site {
    pub cluster: Cluster,
    options: Options,
    /// The links by which the other site reaches this one.
    reached_by: PathBuf,
    network: Network,
}

impl Site {
    fn publish(&self, node: &Server) {
        let relay = self.network.slow(node.address(), Duration::from_millis(40));
        symlink(relay.port().to_string(), self.reached_by.join(node.port().to_string())).unwrap();
    }

    pub fn add_node(&mut self) {
        let node = Server::start(self.options.clone().with(&["--cluster", &self.cluster.url]));
        self.publish(&node);
        self.cluster.nodes.push(node);
    }
}

pub struct Sites {
    pub source: Site,
    pub standby: Site,
    _library: TempDir,
}

impl Sites {
    pub fn start(counts: [usize; 2], options: &Options) -> Sites {
        let ((library, under), network) = (preload(THROUGH_RELAYS), Network::default());
        let dirs = ["first", "second"].map(|name| library.path().join(name));
        dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
        let [source, standby] = [0, 1].map(|at| {
            let under = [&under[..], &[format!("RELAYS={}", dirs[at].display())]].concat();
            let options = Options { under, ..options.clone() };
            let (cluster, reached_by) = (Cluster::start(counts[at], &options), dirs[1 - at].clone());
            let site = Site { cluster, options, reached_by, network: network.clone() };
            site.cluster.nodes.iter().for_each(|node| site.publish(node));
            site
        });
        Sites { source, standby, _library: library }
    }

    pub fn cut(&self) {
        self.source.network.cut(Place::MAX, Place::MAX);
    }

    pub fn heal(&self) {
        self.source.network.heal();
    }

    pub fn swap(&mut self) {
        std::mem::swap(&mut self.source, &mut self.standby);
    }
}
