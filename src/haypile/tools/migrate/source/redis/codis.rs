//! Asks the dashboard of a Codis which servers it uses.

use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(10);
const ANSWER_MAX_BYTES: u64 = 64 << 20;

#[derive(Deserialize)]
struct Stats {
    slots: Vec<Slot>,
    group: Groups,
}

#[derive(Deserialize)]
struct Slot {
    id: u32,
    group_id: u32,
    #[serde(default)]
    action: Action,
}

/// What the dashboard is doing with a slot or a group. The state is empty if it does nothing.
#[derive(Default, Deserialize)]
struct Action {
    #[serde(default)]
    state: String,
}

#[derive(Deserialize)]
struct Groups {
    models: Vec<Group>,
}

#[derive(Deserialize)]
struct Group {
    id: u32,
    /// The first one is the primary.
    servers: Vec<Server>,
    #[serde(default)]
    promoting: Action,
}

#[derive(Deserialize)]
struct Server {
    server: String,
}

/// The addresses of the primaries of all groups that have slots, and the group of each slot. `dashboard`: HOST:PORT of its
/// admin address.
///
/// # Errors
/// The dashboard does not answer, or is just moving slots or choosing primaries.
pub fn primaries(dashboard: &str) -> Result<(Vec<String>, BTreeMap<u32, u32>), String> {
    let asked = ask(dashboard).and_then(|text| of_stats(&text));
    asked.map_err(|why| format!("the dashboard at {dashboard}: {why}"))
}

fn ask(dashboard: &str) -> Result<Vec<u8>, String> {
    let wrong = || "not of the form HOST:PORT".to_owned();
    let (host, port) = dashboard.rsplit_once(':').ok_or_else(wrong)?;
    let port = port.parse().map_err(|_| wrong())?;
    let exchange = || {
        let mut stream = dial::stream::connect(host, port, PATIENCE)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let request =
            format!("GET /topom/stats HTTP/1.0\r\nHost: {dashboard}\r\nAccept: application/json\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut answer = Vec::new();
        stream.take(ANSWER_MAX_BYTES).read_to_end(&mut answer)?;
        Ok::<_, std::io::Error>(answer)
    };
    let answer = exchange().map_err(|error| error.to_string())?;
    let end = memchr::memmem::find(&answer, b"\r\n\r\n").ok_or("it does not speak HTTP")?;
    let head = String::from_utf8_lossy(&answer[..end]).into_owned();
    let status = head.lines().next().unwrap_or_default();
    match status.split(' ').nth(1) {
        Some("200") => Ok(answer[end + 4..].to_vec()),
        _ => Err(format!("it answers {status:?}")),
    }
}

fn of_stats(text: &[u8]) -> Result<(Vec<String>, BTreeMap<u32, u32>), String> {
    let stats: Stats = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    if let Some(slot) = stats.slots.iter().find(|slot| !slot.action.state.is_empty()) {
        let (id, state) = (slot.id, &slot.action.state);
        return Err(format!("slot {id} is on its way to another group ({state}): wait until none is"));
    }
    let used: BTreeSet<u32> = stats.slots.iter().map(|slot| slot.group_id).filter(|id| *id > 0).collect();
    let groups: Vec<&Group> = stats.group.models.iter().filter(|group| used.contains(&group.id)).collect();
    if let Some(group) = groups.iter().find(|group| !group.promoting.state.is_empty()) {
        return Err(format!("group {} is getting another primary: wait until it has it", group.id));
    }
    let primary = |id: &u32| {
        let group = groups.iter().find(|group| group.id == *id);
        let primary = group.and_then(|group| group.servers.first()).map(|primary| primary.server.clone());
        primary.ok_or_else(|| format!("group {id} has slots and no servers"))
    };
    match used.is_empty() {
        true => Err("no group has slots".into()),
        false => {
            let placed = stats.slots.iter().map(|slot| (slot.id, slot.group_id)).collect();
            Ok((used.iter().map(primary).collect::<Result<Vec<_>, _>>()?, placed))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Slots 0 and 1 are in group 1, slot 2 is in group 3; group 2 has none.
    fn stats() -> Value {
        let slot = |id: u32, group: u32| json!({"id": id, "group_id": group, "action": {}});
        let group = |id: u32, servers: &[&str]| {
            let servers: Vec<Value> = servers
                .iter()
                .map(|server| json!({"server": server, "datacenter": "", "action": {}}))
                .collect();
            json!({"id": id, "servers": servers, "promoting": {}, "out_of_sync": false})
        };
        let groups = [group(1, &["a:1", "b:1"]), group(2, &["c:1"]), group(3, &["d:1"])];
        json!({"closed": false, "slots": [slot(0, 1), slot(1, 1), slot(2, 3)], "group": {"models": groups, "stats": {}}})
    }

    fn primaries_of(stats: &Value) -> Result<Vec<String>, String> {
        of_stats(stats.to_string().as_bytes()).map(|(primaries, _)| primaries)
    }

    #[test]
    fn the_primaries_of_groups_with_slots_are_named() {
        assert_eq!(primaries_of(&stats()), Ok(vec!["a:1".into(), "d:1".into()]));
    }

    #[test]
    fn nothing_is_said_while_the_dashboard_moves_something() {
        let mut moving = stats();
        moving["slots"][1]["action"] = json!({"index": 1, "state": "migrating", "target_id": 3});
        assert!(primaries_of(&moving).is_err_and(|why| why.starts_with("slot 1 is on its way")));
        let mut promoting = stats();
        promoting["group"]["models"][2]["promoting"] = json!({"index": 1, "state": "preparing"});
        assert!(primaries_of(&promoting).is_err_and(|why| why.starts_with("group 3 is getting")));
        let mut empty = stats();
        empty["group"]["models"][0]["servers"] = json!([]);
        assert!(primaries_of(&empty).is_err_and(|why| why.contains("no servers")));
        assert!(of_stats(b"{}").is_err());
    }
}
