//! `haypile cluster users`: shows how the users of the nodes differ, and makes those of one node the users of
//! the cluster.

use crate::cli::{ClusterArgs, is_confirmed, read_answer, server_of, wait_for};
use crate::entries::{earlier_members, entries, from_json, map_of, silent};
use crate::shared::messages::{Request, Response};
use crate::shared::state::Head;
use dial::access::Server;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

/// Longer than a node may take for a change.
const ANSWER_WAIT: Duration = Duration::from_secs(40);
/// So many digits of a password's hash are shown: enough to tell passwords apart.
const DIGITS_SHOWN: usize = 8;

#[derive(clap::Subcommand)]
pub enum UsersCommand {
    /// Shows how the users of the nodes differ, and gives all nodes the users of one. From then on, ACL SETUSER at any
    /// node holds at all. Only a cluster that an earlier version has created needs this.
    Share {
        /// The node whose users the cluster takes. Without it, the command asks if the nodes differ.
        #[arg(long, value_name = "HOST:PORT")]
        from: Option<String>,
        /// Only shows the differences.
        #[arg(long)]
        plan: bool,
        /// Does not ask whether to go on.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        of: ClusterArgs,
    },
}

struct Node {
    address: String,
    server: Server,
    /// Those of ACL LIST.
    lines: Vec<String>,
}

impl Node {
    /// The rules of each user, by name.
    fn users(&self) -> BTreeMap<&str, &str> {
        self.lines.iter().filter_map(|line| line.strip_prefix("user ")?.split_once(' ')).collect()
    }
}

pub fn run(UsersCommand::Share { from, plan, yes, of }: UsersCommand) -> Result<ExitCode, String> {
    let Some(nodes) = nodes(&of)? else {
        println!("the nodes share their users already");
        return Ok(ExitCode::SUCCESS);
    };
    print!("{}", differences(&nodes));
    if plan {
        return Ok(ExitCode::SUCCESS);
    }
    let first = nodes.first().ok_or("no node answers")?;
    let from = match from {
        Some(from) => from,
        None if nodes.iter().all(|node| node.lines == first.lines) => first.address.clone(),
        None if yes => return Err("the users differ: say with --from which node's users to take".into()),
        None => {
            println!("Type the address of the node whose users the cluster is to take:");
            read_answer()?
        }
    };
    let chosen = nodes.iter().find(|node| node.address == from);
    let chosen = chosen.ok_or_else(|| format!("{from:?} is no running node of the cluster"))?;
    let warning = format!("All nodes get the users of {from}, and lose any others.");
    if !is_confirmed(yes, &warning)? {
        return Ok(ExitCode::FAILURE);
    }
    let with_password = nodes.iter().any(|node| node.users().get("default") != chosen.users().get("default"));
    ask(&chosen.server, &Request::ShareUsers { lines: chosen.lines.clone(), with_password })?;
    println!("the nodes share their users now");
    Ok(ExitCode::SUCCESS)
}

/// The running nodes with their users. None if the cluster shares its users.
fn nodes(of: &ClusterArgs) -> Result<Option<Vec<Node>>, String> {
    let found = wait_for(of.open()?.read())?.map_err(|error| error.to_string())?;
    map_of(&found)?;
    let (entries, silent) = (entries(&found)?, silent(&found)?);
    let old = earlier_members(&found)?;
    if !old.is_empty() {
        return Err(format!(
            "nodes of an earlier version cannot share users. First upgrade {}",
            old.join(", ")
        ));
    }
    if Head::read(&found)?.shares_users {
        return Ok(None);
    }
    let mut nodes = Vec::new();
    for (id, entry) in entries.into_iter().filter(|(_, entry)| !entry.is_earlier_version()) {
        let (server, address) = (server_of(&entry, &of.access)?, entry.address);
        if silent.contains_key(&id) {
            println!("{address} is down. Its users are not shown, and it loses them when it comes back.");
            continue;
        }
        match ask(&server, &Request::Users)? {
            Response::Users(lines) => nodes.push(Node { address, server, lines }),
            _ => return Err(format!("{address} answers something else")),
        }
    }
    nodes.sort_by(|one, other| one.address.cmp(&other.address));
    Ok(Some(nodes))
}

fn ask(server: &Server, request: &Request) -> Result<Response, String> {
    let answer = server.ask_once(ANSWER_WAIT, &request.words());
    from_json("its answer", answer.map_err(|why| format!("{server}: {why}"))?.text().as_bytes())
}

fn differences(nodes: &[Node]) -> String {
    let users: Vec<_> = nodes.iter().map(Node::users).collect();
    let names: BTreeSet<&str> = users.iter().flat_map(|of| of.keys().copied()).collect();
    let (mut text, mut same) = (String::new(), Vec::new());
    for name in names {
        if users.iter().all(|of| of.get(name) == users[0].get(name)) {
            same.push(printable(name));
            continue;
        }
        text += &format!("user {} differs:\n", printable(name));
        for (node, of) in nodes.iter().zip(&users) {
            let rules = of.get(name).map_or_else(|| "(no such user)".to_owned(), |rules| shown(rules));
            text += &format!("  {:<28} {rules}\n", node.address);
        }
    }
    if !same.is_empty() {
        text += &format!("the same on all nodes: {}\n", same.join(" "));
    }
    text
}

fn shown(rules: &str) -> String {
    let short = |rule: &str| match rule.starts_with('#') {
        true => rule.chars().take(1 + DIGITS_SHOWN).chain(['…']).collect(),
        false => printable(rule),
    };
    rules.split(' ').map(short).collect::<Vec<String>>().join(" ")
}

/// Names and patterns must not control the terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, "?")
}
