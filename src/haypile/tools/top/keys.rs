//! Formats the busiest keys, clients, users and tables for a terminal. Pure.

use super::screen::{count, micros};
use haypile_base::metrics::ranking::{Ranking, Rankings};
use haypile_base::util::progress::size;

const NAMES_SHOWN: usize = 10;

/// A ranking's title, and how its amounts are written.
fn style(ranking: Ranking) -> (&'static str, fn(f64) -> String) {
    let nanos = |nanos: f64| micros(nanos / 1000.0);
    match ranking {
        Ranking::KeyCalls => ("keys by calls", count),
        Ranking::KeyNanos => ("keys by CPU", nanos),
        Ranking::KeyBytes => ("keys by bytes", size),
        Ranking::ValueBytes => ("longest values", size),
        Ranking::ValueElements => ("most elements", count),
        Ranking::ClientCalls => ("clients by calls", count),
        Ranking::ClientBytes => ("clients by bytes", size),
        Ranking::UserCalls => ("users by calls", count),
        Ranking::UserBytes => ("users by bytes", size),
        Ranking::TableCalls => ("tables by calls", count),
        Ranking::TableNanos => ("tables by CPU", nanos),
        Ranking::TableBytes => ("tables by bytes", size),
    }
}

/// Shows as many names of each ranking as fit into `height` lines, and at least one.
pub fn draw(address: &str, rankings: &Rankings, seconds: f64, height: usize) -> String {
    let mut lines = vec![format!("The busiest within {seconds} s, seen from {address}")];
    lines.extend(
        rankings.missing.iter().map(|(node, why)| format!("{node} is left out: {}", why.escape_debug())),
    );
    if rankings.lists.is_empty() {
        lines.push("No commands.".into());
    }
    let needed = |most: usize| rankings.lists.values().map(|of| of.names.len().min(most)).sum::<usize>();
    let most = (1..=NAMES_SHOWN).rfind(|most| lines.len() + needed(*most) <= height).unwrap_or(1);
    for (ranking, list) in &rankings.lists {
        let (mut title, written) = style(*ranking);
        for (name, amount) in list.names.iter().take(most) {
            let amount = *amount as f64;
            let (amount, share) = match ranking.is_size() {
                true => (written(amount), String::new()),
                false => {
                    (written(amount / seconds) + "/s", format!("{:.0} %", 100.0 * amount / list.total as f64))
                }
            };
            let table = name.table.map(|table| format!("db{table} ")).unwrap_or_default();
            lines.push(format!(
                "{:<16} {amount:>12} {share:>5}  {table}{}",
                std::mem::take(&mut title),
                name.text()
            ));
        }
    }
    lines.join("\n") + "\n"
}
