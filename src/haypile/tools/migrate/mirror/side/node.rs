//! A node of haypile outside a cluster, as a target.

use super::haypile::{answer, store};
use super::primary::{self, Address, Primary, Request};
use super::{Answer, Failures, Side, Topology};
use crate::tools::migrate::mirror::feed::Subscription;
use crate::tools::migrate::source::link::Ended;
use crate::tools::migrate::source::redis::client::{Info, KeyValue};
use crate::tools::migrate::target::by_key::{DbKey, KeyRouter, Step};
use dial::access::Server;

pub struct Node {
    primary: [Primary; 1],
    databases: u32,
    router: KeyRouter,
}

impl Node {
    pub fn open(server: &Server) -> Result<Node, String> {
        let mut primary = Primary::new(server.clone());
        if Info::parse(&primary.info("server")?).field("haypile_version").is_empty() {
            return Err(format!("{server} is no node of haypile"));
        }
        let mut parameter = |name| {
            let reply = primary.ask(0, &["CONFIG", "GET", name])?;
            Ok::<_, String>(reply.items().get(1).map(|value| value.text()).unwrap_or_default())
        };
        if !parameter("cluster")?.is_empty() {
            return Err(format!("{server} is in a cluster: use `haypile cluster import`"));
        }
        let databases =
            parameter("databases")?.parse().map_err(|_| format!("{server} names no databases"))?;
        let mut node =
            Node { primary: [primary], databases, router: KeyRouter::new(&[server.clone()].into()) };
        node.look().map_err(Ended::why)?;
        Ok(node)
    }
}

impl Side for Node {
    fn name(&self) -> &'static str {
        "the node"
    }

    fn look(&mut self) -> Result<Topology, Ended> {
        let [primary] = &mut self.primary;
        let info = Info::parse(&primary.info("replication").map_err(Ended::Lost)?);
        if info.field("role") != "master" {
            return Err(Ended::Lost(format!("{} is a replica", primary.address)));
        }
        // A node that has restarted may have lost its last writes.
        Ok(Topology { version: (primary.losses() + self.router.losses()).to_string(), unsettled: None })
    }

    fn primaries(&mut self) -> &mut [Primary] {
        &mut self.primary
    }

    fn subscriptions(&self) -> Vec<Subscription> {
        unreachable!("a node is never the source")
    }

    fn databases(&self) -> Vec<(Address, u32)> {
        (0..self.databases).map(|db| (self.primary[0].address.clone(), db)).collect()
    }

    fn tells_expiry(&self) -> bool {
        true
    }

    fn ask(&mut self, requests: &[Request<'_>]) -> Vec<Result<Answer, String>> {
        let routed: Vec<_> = requests.iter().map(|request| (Some(0), request)).collect();
        let all = primary::send(&mut self.primary, &routed);
        all.into_iter().map(|replies| answer(replies, &self.primary[0])).collect()
    }

    fn store(&mut self, values: &[(&DbKey, &KeyValue)], skips: bool) -> Result<Failures, String> {
        store(&mut self.router, values, skips)
    }

    fn replay(&mut self, steps: &[Step]) -> Vec<DbKey> {
        self.router.run(steps).into_iter().map(|(name, _)| name).collect()
    }
}
