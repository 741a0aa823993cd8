//! Asks the dashboard of a Codis which servers it uses.

use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::header::{ACCEPT, HOST};
use hyper::{Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// How long the dashboard may take to accept the connection, and to send each piece of its response.
const PATIENCE: Duration = Duration::from_secs(10);
const SILENT: &str = "it does not answer";
const ANSWER_MAX_BYTES: usize = 64 << 20;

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
        let socket = dial::stream::connect(host, port, PATIENCE)?;
        socket.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { get_stats(TcpStream::from_std(socket)?, dashboard).await })
    };
    exchange().map_err(|error| match error.downcast_ref::<hyper::Error>() {
        Some(error) if error.is_parse() || error.is_incomplete_message() => {
            "it does not speak HTTP".to_owned()
        }
        _ => error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")),
    })
}

async fn get_stats(socket: TcpStream, dashboard: &str) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // Its errors also reach the response and its body.
    tokio::spawn(connection);
    let request = Request::get("/topom/stats").version(Version::HTTP_10);
    let request =
        request.header(HOST, dashboard).header(ACCEPT, "application/json").body(Empty::<Bytes>::new())?;
    let response = timeout(PATIENCE, sender.send_request(request)).await.map_err(|_| SILENT)??;
    if response.status() != StatusCode::OK {
        return Err(format!("it answers \"{:?} {}\"", response.version(), response.status()).into());
    }
    let (mut body, mut stats) = (Limited::new(response.into_body(), ANSWER_MAX_BYTES), Vec::new());
    while let Some(frame) = timeout(PATIENCE, body.frame()).await.map_err(|_| SILENT)? {
        stats.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(stats)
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
    use std::io::{BufRead, BufReader, Write};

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

    /// What `ask` makes of a server that sends this response and closes the connection.
    fn ask_one_that_sends(response: &str) -> Result<Vec<u8>, String> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound").to_string();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut socket, _) = listener.accept().expect("the import connects");
                BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
                socket.write_all(response.as_bytes()).expect("the import reads");
            });
            ask(&address)
        })
    }

    #[test]
    fn only_the_body_of_a_successful_response_is_taken() {
        for (response, expected) in [
            ("HTTP/1.0 200 OK\r\n\r\n{}", Ok("{}")),
            ("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", Ok("{}")),
            ("HTTP/1.0 404 Not Found\r\n\r\n{}", Err("it answers \"HTTP/1.0 404 Not Found\"")),
            ("-ERR unknown command\r\n", Err("it does not speak HTTP")),
            ("", Err("it does not speak HTTP")),
        ] {
            assert_eq!(
                ask_one_that_sends(response),
                expected.map(Vec::from).map_err(String::from),
                "{response:?}"
            );
        }
    }
}
