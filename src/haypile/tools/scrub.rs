//! `haypile scrub`: starts a scrub on a node or on all nodes of a cluster, and reports what remains wrong.
//!
//! It knows the nodes only by HAYPILE-DAMAGE and INFO damage.

use crate::failure::failed;
use crate::tools::top::snapshot::Snapshot;
use clap::Parser;
use dial::access::{Named, Server};
use dial::client::Failure;
use dial::connection::Connection;
use haypile_base::util::progress::Progress;
use haypile_cluster::cli::{ClusterArgs, EtcdLogin, is_confirmed};
use std::ffi::OsString;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(100);
const ANSWER_WAIT: Duration = Duration::from_secs(30);

/// Has a running node verify all its data now, and compare it with its replicas. Exits with 1 if damage or differing
/// copies remain, or if something could not be checked. The scrub goes on if this program is ended.
#[derive(Parser)]
#[command(bin_name = "haypile scrub", disable_help_flag = true)]
pub struct Options {
    #[command(flatten)]
    server: Named,
    /// Scrub all nodes of this cluster, named as for `haypile cluster`.
    #[arg(long, value_name = "URL", conflicts_with_all = ["host", "port", "uri", "recopy"])]
    cluster: Option<String>,
    #[command(flatten)]
    etcd: EtcdLogin,
    /// How long to wait at the end for damage to be healed.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    heal_wait: u64,
    /// Do not scrub, but have this replica discard these slots and copy them anew from their primary: like 0-9,20, or
    /// 2:0-9 for database 2.
    #[arg(long, value_name = "SLOTS")]
    recopy: Option<String>,
    /// Do not ask before that.
    #[arg(long, requires = "recopy")]
    yes: bool,
    #[arg(long, action = clap::ArgAction::Help, help = "Print this help")]
    help: Option<bool>,
}

/// Runs `haypile scrub` with these arguments.
pub fn main(args: impl Iterator<Item = OsString>) -> ExitCode {
    match run(Options::parse_from(args)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => failed(why),
    }
}

/// Returns whether all is well.
fn run(options: Options) -> Result<bool, String> {
    if let Some(slots) = &options.recopy {
        return recopy(&options.server.server()?, slots, options.yes);
    }
    let servers = match options.cluster {
        Some(url) => ClusterArgs::new(url, options.server.access().clone(), options.etcd).servers()?,
        None => vec![options.server.server()?],
    };
    let mut nodes: Vec<_> = servers.iter().map(Scrub::begin).collect();
    show_progress(&mut nodes);
    let (ended, heal_wait) = (Instant::now(), Duration::from_secs(options.heal_wait));
    // A replica may have been asked before its primary told it the result.
    look(&mut nodes);
    while ended.elapsed() < heal_wait
        && sum(&nodes, "damaged_slots") + sum(&nodes, "damaged_files_unreplaced") > 0
    {
        look(&mut nodes);
    }
    let mut is_well = true;
    for (server, node) in servers.iter().zip(&nodes) {
        node.iter().for_each(|node| println!("{server}: {}", node.summary()));
        for problem in node.as_ref().map_or_else(|why| vec![format!("not scrubbed: {why}")], Scrub::problems)
        {
            println!("{server}: {problem}");
            is_well = false;
        }
    }
    if sum(&nodes, "differing_slots") > 0 {
        println!(
            "Nothing was changed. Replace the copy that you distrust with `haypile scrub --recopy SLOTS` on its node."
        );
    }
    Ok(is_well)
}

fn recopy(server: &Server, slots: &str, yes: bool) -> Result<bool, String> {
    let warning =
        format!("{server} discards its copy of slots {slots}, and copies them anew from their primary.");
    if !is_confirmed(yes, &warning)? {
        return Ok(false);
    }
    let asked = server.ask_once(ANSWER_WAIT, &["HAYPILE-DAMAGE", "RECOPY", slots]);
    asked.map_err(|why| format!("{server}: {why}"))?;
    println!("The copy has begun. When it has ended, scrub the primary to see that the copies are equal.");
    Ok(true)
}

type Nodes = [Result<Scrub, Failure>];

/// Returns when all scrubs have ended.
fn show_progress(nodes: &mut Nodes) {
    let files = Progress::new("scrub", None);
    while nodes.iter().flatten().any(|node| !["idle", "comparing"].contains(&node.now.text("scrub_state"))) {
        files.set_total(sum(nodes, "scrub_total_bytes"));
        files.at(sum(nodes, "scrub_done_bytes"));
        look(nodes);
    }
    drop(files);
    let copies = Progress::new("comparing copies", None);
    while nodes.iter().flatten().any(|node| node.now.text("scrub_state") != "idle") {
        copies.at(sum(nodes, "compared_bytes"));
        look(nodes);
    }
}

fn look(nodes: &mut Nodes) {
    sleep(LOOK_EVERY);
    for node in nodes {
        if let Ok(Err(why)) = node.as_mut().map(Scrub::look) {
            *node = Err(why);
        }
    }
}

fn sum(nodes: &Nodes, field: &str) -> u64 {
    nodes.iter().flatten().map(|node| node.now.number(field) as u64).sum()
}

/// The scrub of one node, with its INFO damage from before and now.
struct Scrub {
    node: Connection,
    before: Snapshot,
    now: Snapshot,
}

impl Scrub {
    fn begin(server: &Server) -> Result<Scrub, Failure> {
        let mut node = Connection::to(server, ANSWER_WAIT);
        let before = Snapshot::parse(&node.read(&["INFO", "damage"])?.text());
        if before.text("scrub_state") == "?" {
            return Err(Failure::Refused("it is no haypile, or has an earlier version".into()));
        }
        node.run(0, &["HAYPILE-DAMAGE", "SCRUB"])?;
        let mut scrub = Scrub { node, before, now: Snapshot::default() };
        scrub.look().map(|()| scrub)
    }

    fn look(&mut self) -> Result<(), Failure> {
        self.now = Snapshot::parse(&self.node.read(&["INFO", "damage"])?.text());
        match self.now.text("scrub_last_error") {
            why if why.is_empty() || self.now.text("scrub_state") == "starting" => Ok(()),
            why => Err(Failure::Refused(format!("the scrub stands still: {why}"))),
        }
    }

    fn summary(&self) -> String {
        let found =
            (self.now.number("damaged_files_found") - self.before.number("damaged_files_found")).max(0.0);
        let compared = self.now.text("compared_slots");
        format!("{found} damaged files found, {compared} slots compared with its replicas")
    }

    fn problems(&self) -> Vec<String> {
        let (now, mut problems) = (&self.now, Vec::new());
        if now.number("damaged_slots") > 0.0 {
            let slots = now.text("damaged_slot_list");
            problems.push(format!(
                "slots {slots} are damaged. If no copy heals them, `haypile salvage` keeps what is readable"
            ));
        }
        if now.number("damaged_files_unreplaced") > 0.0 {
            problems.push("damaged files are not replaced yet".into());
        }
        if !problems.is_empty() && !now.text("heal_last_error").is_empty() {
            problems.push(format!("not healed: {}", now.text("heal_last_error")));
        }
        for at in (0..).take_while(|at| now.text(&format!("differing{at}_node")) != "?") {
            let [slots, node] =
                ["slot_list", "node"].map(|field| now.text(&format!("differing{at}_{field}")));
            problems.push(format!("slots {slots} differ from those of {node}"));
        }
        if now.number("uncompared_slots") > 0.0 {
            let (count, why) = (now.text("uncompared_slots"), now.text("compare_last_error"));
            problems.push(format!("{count} slots were not compared with all their copies: {why}"));
        }
        problems
    }
}
