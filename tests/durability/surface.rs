//! What programs and scripts can rely on: names of commands, flags, parameters, INFO fields and metrics.

use haypile_tests::harness::{Server, Value, haypile_binary};
use haypile_tests::nodes::metrics;
use std::collections::BTreeSet;
use std::process::Command;

/// All names, a line each, beginning with what it is the name of.
pub fn surface(primary: &Server, replica: &Server) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    commands(primary, &mut lines);
    parameters(primary, &mut lines);
    flags(&[], &mut lines);
    for server in [primary, replica] {
        info_fields(server, &mut lines);
        metric_names(server, &mut lines);
    }
    lines
}

fn commands(server: &Server, lines: &mut BTreeSet<String>) {
    let listed = server.client().ask("COMMAND");
    for command in listed.items() {
        lines.insert(format!("command {}", command.items()[0].said()));
        let subcommands = command.items().get(9).map(Value::items).unwrap_or_default();
        lines.extend(subcommands.iter().map(|one| format!("command {}", one.items()[0].said())));
    }
}

fn parameters(server: &Server, lines: &mut BTreeSet<String>) {
    let all = server.client().ask("CONFIG GET *");
    lines.extend(all.items().chunks(2).map(|pair| format!("parameter {}", pair[0].said())));
}

/// The flags of a subcommand and of its own subcommands, as its help tells them.
fn flags(subcommand: &[&str], lines: &mut BTreeSet<String>) {
    let output = Command::new(haypile_binary()).args(subcommand).arg("--help").output();
    let output = output.expect("the program can be run");
    let help = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{subcommand:?} --help: {help}");
    let name = subcommand.join(" ");
    let is_name = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_lowercase());
    for line in help.lines() {
        let flag = line.split_whitespace().take(2).find(|word| word.starts_with("--"));
        lines.extend(flag.map(|flag| format!("flag {name} {flag}")));
        // A subcommand is indented by two blanks, and its description follows.
        let Some(word) = line.strip_prefix("  ").and_then(|line| line.split(' ').next()) else { continue };
        if word != "help" && word.split('-').all(is_name) {
            let inner = [subcommand, &[word]].concat();
            lines.insert(format!("subcommand {}", inner.join(" ")));
            flags(&inner, lines);
        }
    }
}

/// The fields of INFO, also those within a line like `db0:keys=1,expires=0`. PING stands for all commands.
fn info_fields(server: &Server, lines: &mut BTreeSet<String>) {
    let mut client = server.client();
    assert_eq!(client.ask("PING"), Value::Simple(b"PONG".to_vec()));
    let text = client.ask("INFO everything").said();
    let of_command = |name: &str| {
        let is_counter = name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
        is_counter || name.starts_with("cmdstat_") || name.starts_with("latency_percentiles_")
    };
    let fields = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(':'));
    for (name, value) in fields.filter(|(name, _)| !of_command(name) || name.to_lowercase().ends_with("ping"))
    {
        lines.insert(format!("info {name}"));
        let inner = value.split(',').filter_map(|pair| pair.split_once('='));
        lines.extend(inner.map(|(inner, _)| format!("info {name} {inner}")));
    }
}

/// The metrics and their labels.
fn metric_names(server: &Server, lines: &mut BTreeSet<String>) {
    let answer = metrics(server);
    let (_, page) = answer.split_once("\r\n\r\n").expect("HTTP headers end with an empty line");
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let (name, labels) = line.split_once('{').unwrap_or((line, ""));
        let name = name.split(' ').next().expect("split gives at least one");
        lines.insert(format!("metric {name}"));
        // Names stand before the values, which are quoted.
        let labels = labels.split('"').step_by(2).filter_map(|text| text.strip_suffix('='));
        lines.extend(labels.map(|label| format!("metric {name} {}", label.trim_start_matches(','))));
    }
}
