//! `haypile cluster config`: sets parameters for all nodes, and compares what the nodes have.
//!
//! A node makes the change, as it does for users. Passwords are neither sent nor asked for.

use crate::cli::{ClusterArgs, EtcdLogin, server_of, wait_for};
use crate::entries::{Entry, all_take_settings, entries, map_of, silent};
use crate::registry::Found;
use crate::shared::state::Head;
use dial::access::Access;
use haypile_base::config::shared::{is_identity, named, normalized};
use haypile_base::config::{Kind, PARAMS, Param};
use haypile_base::limits::SHARED_NODE_WAIT;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

/// Longer than a node may take for a change.
const CHANGE_WAIT: Duration = Duration::from_secs(40);

#[derive(clap::Subcommand)]
pub enum ConfigCommand {
    /// Sets parameters at all nodes or at none: NAME VALUE [NAME VALUE ...]. They win over the nodes' files and flags,
    /// also after a restart and at nodes that join.
    Set(Words),
    /// Gives each node its own values again: NAME [NAME ...].
    Unset(Words),
    /// Shows the parameters that are set for the cluster, or the nodes' values of those that you name.
    Get(Words),
    /// Shows the parameters in which nodes differ from each other or from the cluster, apart from passwords, addresses
    /// and paths. Exits with 1 if there are any, or if a node does not answer.
    Diff(ClusterArgs),
}

#[derive(clap::Args)]
pub struct Words {
    /// The parameters, and then the cluster, unless HAYPILE_CLUSTER names it.
    #[arg(allow_negative_numbers = true)]
    words: Vec<String>,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    etcd: EtcdLogin,
}

impl Words {
    /// Separates the cluster from the parameters, of which each takes this many words.
    fn split(mut self, each: usize) -> Result<(Vec<String>, ClusterArgs), String> {
        let is_value = each > 1 && self.words.len().is_multiple_of(each);
        let given = self.words.pop_if(|last| !is_value && last.contains("://"));
        let cluster = given.or_else(|| std::env::var("HAYPILE_CLUSTER").ok());
        let cluster = cluster.ok_or("name the cluster as the last argument, or in HAYPILE_CLUSTER")?;
        Ok((self.words, ClusterArgs::new(cluster, self.access, self.etcd)))
    }
}

pub fn run(what: ConfigCommand) -> Result<ExitCode, String> {
    match what {
        ConfigCommand::Set(words) => {
            let (words, of) = words.split(2)?;
            if words.is_empty() || !words.len().is_multiple_of(2) {
                return Err("give a name and a value for each parameter, such as `timeout 300`".into());
            }
            let pairs = words.as_chunks().0.iter().map(|[name, value]| normalized(name, value));
            let pairs = pairs.collect::<Result<Vec<_>, _>>()?;
            let nodes = Nodes::read(of)?;
            all_take_settings(&nodes.found, "the cluster's parameters")?;
            nodes.change("SET", &words)?;
            pairs.iter().for_each(|(key, value)| println!("{key} = {value:?}"));
        }
        ConfigCommand::Unset(words) => {
            let (names, of) = words.split(1)?;
            if names.is_empty() {
                return Err("name a parameter".into());
            }
            let key = |name: String| named(&name).map_or(name, |param| param.key.to_owned());
            let keys: Vec<String> = names.into_iter().map(key).collect();
            Nodes::read(of)?.change("UNSET", &keys)?;
            println!("each node has its own {}", keys.join(", "));
        }
        ConfigCommand::Get(words) => {
            let (names, of) = words.split(1)?;
            return get(&names, &Nodes::read(of)?);
        }
        ConfigCommand::Diff(of) => return diff(&Nodes::read(of)?),
    }
    Ok(ExitCode::SUCCESS)
}

/// What `haypile cluster status` says if a node of an earlier version has come since parameters were set.
pub(super) fn warning(found: &BTreeMap<String, Found>) -> Result<Option<String>, String> {
    let has_any = !Head::read(found)?.parameters.is_empty();
    Ok(all_take_settings(found, "the cluster's parameters").err().filter(|_| has_any))
}

fn may_show(param: &Param) -> bool {
    !param.is_secret() && param.kind != Kind::Lines
}

fn get(names: &[String], nodes: &Nodes) -> Result<ExitCode, String> {
    if names.is_empty() {
        nodes.shared.iter().for_each(|(key, value)| println!("{key} = {value:?}"));
        if nodes.shared.is_empty() {
            println!("no parameter is set for the cluster");
        }
        return Ok(ExitCode::SUCCESS);
    }
    let params = names.iter().map(|name| named(name)).collect::<Result<Vec<_>, _>>()?;
    if let Some(secret) = params.iter().find(|param| !may_show(param)) {
        return Err(format!("{} is secret", secret.key));
    }
    let answers = nodes.ask(&params);
    params.iter().for_each(|param| nodes.show(param, &answers));
    Ok(ExitCode::from(u8::from(answers.len() < nodes.all.len())))
}

fn diff(nodes: &Nodes) -> Result<ExitCode, String> {
    let mut params: Vec<&Param> =
        PARAMS.iter().filter(|param| may_show(param) && !is_identity(param)).collect();
    let answers = nodes.ask(&params);
    params.retain(|param| {
        let values = answers.values().map(|values| values.get(param.wire_names()[0]));
        let wanted = nodes.shared.get(param.key).or(values.clone().next().flatten());
        values.into_iter().any(|value| value != wanted)
    });
    params.iter().for_each(|param| nodes.show(param, &answers));
    if !params.is_empty() || answers.len() < nodes.all.len() {
        return Ok(ExitCode::FAILURE);
    }
    println!("all {} nodes have the same parameters", answers.len());
    Ok(ExitCode::SUCCESS)
}

/// What CONFIG GET has answered, by the address of the node.
type Answers = BTreeMap<String, BTreeMap<String, String>>;

struct Nodes {
    access: Access,
    found: BTreeMap<String, Found>,
    /// By address, each with whether it is silent.
    all: BTreeMap<String, (Entry, bool)>,
    shared: BTreeMap<String, String>,
}

impl Nodes {
    fn read(of: ClusterArgs) -> Result<Nodes, String> {
        let found = wait_for(of.open()?.read())?.map_err(|error| error.to_string())?;
        map_of(&found)?;
        let (silent, mut entries) = (silent(&found)?, entries(&found)?);
        // A node that has lost its directory has a silent entry, too.
        entries.sort_by_key(|(id, _)| !silent.contains_key(id));
        let all =
            entries.into_iter().map(|(id, entry)| (entry.address.clone(), (entry, silent.contains_key(&id))));
        let shared = Head::read(&found)?.all_parameters();
        Ok(Nodes { access: of.access, all: all.collect(), found, shared })
    }

    /// Has the first node that takes a connection make the change.
    fn change(&self, verb: &str, words: &[String]) -> Result<(), String> {
        let command = [&["HAYPILE-CLUSTER", "CONFIG", verb].map(str::to_owned), words].concat();
        let mut failure = "no node of this version answers".to_owned();
        for (entry, _) in self.all.values().filter(|(entry, is_silent)| entry.takes_settings && !is_silent) {
            match server_of(entry, &self.access)?.client(CHANGE_WAIT) {
                Ok(mut node) => {
                    node.ask(&command).map_err(|why| why.to_string())?;
                    for (entry, _) in self.all.values().filter(|(_, is_silent)| *is_silent) {
                        println!("{} is down, and gets the change when it comes back", entry.address);
                    }
                    return Ok(());
                }
                Err(why) => failure = format!("{}: {why}", entry.address),
            }
        }
        Err(failure)
    }

    /// Prints which nodes do not answer.
    fn ask(&self, params: &[&Param]) -> Answers {
        let names = params.iter().map(|param| param.wire_names()[0]);
        let command: Vec<&str> = ["CONFIG", "GET"].into_iter().chain(names).collect();
        let mut answers = Answers::new();
        for (address, (entry, _)) in &self.all {
            let reply = server_of(entry, &self.access).and_then(|server| {
                server.ask_once(SHARED_NODE_WAIT, &command).map_err(|why| why.to_string())
            });
            match reply {
                Ok(reply) => {
                    let pairs =
                        reply.items().as_chunks().0.iter().map(|[name, value]| (name.text(), value.text()));
                    answers.insert(address.clone(), pairs.collect());
                }
                Err(why) => println!("{address} does not answer: {why}"),
            }
        }
        answers
    }

    fn show(&self, param: &Param, answers: &Answers) {
        match self.shared.get(param.key) {
            Some(value) => println!("{} = {value:?}", param.key),
            None => println!("{} is not set for the cluster", param.key),
        }
        for (address, values) in answers {
            match values.get(param.wire_names()[0]) {
                Some(value) => println!("  {address:<28} {value:?}"),
                None => println!("  {address:<28} has no such parameter"),
            }
        }
    }
}
