//! Test support: a connection without a socket, and cores without shards.

use crate::admin::all;
use crate::admin::command_table::CommandTable;
use crate::admission;
use crate::request::node::{CoreAddress, CoreSetup, Node, NodeShared};
use crate::request::session::Session;
use crate::request::{Answer, Ctx, Run};
use haypile_base::config::Config;
use haypile_base::error::ClientError;
use haypile_base::resp::args::{Args, Span};
use haypile_base::resp::reply::Reply;
use haypile_base::resp::testing::show;
use haypile_base::slot::{CLUSTER_SLOTS, CoreId, SlotHash};
use haypile_commands::acl::users;
use haypile_engine::routing::placement::Placement;
use haypile_engine::routing::topology::SlotMap;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use haypile_replication::protocol::status::Status;
use std::sync::{Arc, Mutex};

pub const NOW_MS: u64 = 1_700_000_060_500;

pub struct Bench {
    pub session: Session,
    pub node: Node,
    pub now_ms: u64,
}

impl Bench {
    /// Two cores with two shards, in classic mode.
    pub fn new() -> Bench {
        Bench::with(SlotHash::Crc32 { slots: 1024 }, 2)
    }

    pub fn cluster(cores: u16) -> Bench {
        let mut bench = Bench::with(SlotHash::Crc16, cores);
        assert_eq!(bench.node.map.slots(), u32::from(CLUSTER_SLOTS));
        let address = |core: u16| CoreAddress {
            core: CoreId(core),
            id: core.to_string().repeat(40),
            port: 9222 + core,
        };
        bench.node.addresses = (0..cores).map(address).collect();
        bench
    }

    fn with(hash: SlotHash, cores: u16) -> Bench {
        let setup = CoreSetup {
            core: CoreId(0),
            cores,
            hash,
            map: SlotMap::new(Placement::even(hash.slots(), cores), (0..cores).map(CoreId).collect()),
            config_file: None,
            run_id: "abcdef0123".repeat(4),
            addresses: Vec::new(),
        };
        let config = Arc::new(Config { memory_budget: 1 << 30, ..Config::default() });
        let newest_config = Arc::new(Mutex::new(config.clone()));
        let node = Node::new(setup, config, NodeShared { newest_config, ..NodeShared::default() });
        node.saves.lock().saved_s = 1_700_000_000;
        Bench { session: session(), node, now_ms: NOW_MS }
    }

    pub fn configure(&mut self, change: impl FnOnce(&mut Config)) {
        change(Arc::make_mut(&mut self.node.config));
        *self.node.newest_config() = self.node.config.clone();
    }

    pub fn set_status(&mut self, status: Status) {
        self.node.change_status(|now| *now = status);
    }

    /// Runs a call whose words are separated by single spaces, after checking their number.
    pub fn answer(&mut self, call: &str) -> Result<Answer, ClientError> {
        let words: Vec<_> = call.split(' ').collect();
        let mut spans = Vec::new();
        let mut start = 0;
        for word in &words {
            spans.push(Span { start, len: word.len() as u32 });
            start += word.len() as u32 + 1;
        }
        let args = Args::new(call.as_bytes(), &spans);
        let command = all().find(|command| args.is(0, command.spec.name)).expect("a command of `admin`");
        admission::right_arity(&CommandTable::default(), Run::Front(command), &args)?;
        let mut ctx = Ctx { session: &mut self.session, node: &mut self.node, now_ms: self.now_ms };
        (command.run)(&mut ctx, &args)
    }

    /// The reply as text; "asks" for a command that asks other cores first.
    pub fn run(&mut self, call: &str) -> String {
        match self.answer(call) {
            Ok(Answer::AskAll(..) | Answer::AskOne(..) | Answer::AskThen(..) | Answer::AskAtTick(..)) => {
                "asks".into()
            }
            answer => self.finish(answer, &mut |_| unreachable!("taken above")),
        }
    }

    /// The reply as text, with the cores' responses given by `respond`.
    pub fn run_with(
        &mut self,
        call: &str,
        mut respond: impl FnMut(&CoreRequest) -> Vec<CoreResponse>,
    ) -> String {
        let answer = self.answer(call);
        self.finish(answer, &mut respond)
    }

    fn finish(
        &mut self,
        answer: Result<Answer, ClientError>,
        respond: &mut dyn FnMut(&CoreRequest) -> Vec<CoreResponse>,
    ) -> String {
        let mut ctx = Ctx { session: &mut self.session, node: &mut self.node, now_ms: self.now_ms };
        match answer {
            Err(error) => show(&Reply::Error(error)),
            Ok(Answer::Reply(reply) | Answer::Background(reply, ..)) => show(&reply),
            Ok(Answer::Close(reply)) => format!("close {}", show(&reply)),
            Ok(Answer::AskAll(request, fold) | Answer::AskOne(_, request, fold)) => {
                show(&fold(&mut ctx, respond(&request)))
            }
            Ok(Answer::AskThen(request, then) | Answer::AskAtTick(request, then)) => {
                let answer = then(&mut ctx, respond(&request));
                self.finish(answer, respond)
            }
            Ok(Answer::WholeTables(change)) => format!("{change:?}"),
            Ok(Answer::AtTime { until_ms, reply }) => {
                format!("in {} ms {}", until_ms - self.now_ms, show(&reply))
            }
            Ok(Answer::Monitor) => "monitor".into(),
            Ok(Answer::Track(tracking)) => {
                ctx.session.tracking = tracking;
                "OK".into()
            }
            Ok(Answer::Subscriptions(change)) => format!("{change:?}"),
            Ok(Answer::Subscribers(reported)) => format!("{reported:?}"),
            Ok(Answer::Distributed) => "distributed".into(),
            Ok(Answer::Publish(message)) => format!("{message:?}"),
            Ok(Answer::Exec) => "exec".into(),
            Ok(Answer::Wrapped) => "wrapped".into(),
            Ok(Answer::Script(_)) => "runs a script".into(),
            Ok(Answer::RedisFollower) => format!("replica {:?}", ctx.session.redis_peer),
            Ok(Answer::Follower(peer)) => format!("replica {}", peer.word()),
            Ok(Answer::Shutdown { skip_flush }) => format!("shutdown {skip_flush}"),
        }
    }
}

/// Client 7: connected for a minute, idle for half of it.
pub fn session() -> Session {
    Session {
        authenticated: true,
        user: users::now().default_user().clone(),
        fd: 12,
        last_command_ms: NOW_MS - 30_000,
        last_command: ["ping", ""],
        commands: 3,
        ..Session::new(7, "127.0.0.1:50000".into(), "127.0.0.1:9221".into(), NOW_MS - 60_500)
    }
}
