//! A registry in etcd, reached through its JSON gateway (`/v3`, since etcd 3.4).
//!
//! Each request uses a new connection, which is enough because a node sends about two a second.

mod gateway;

use super::{Answer, BULK, Found, Registry, servers_and_name};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use gateway::{Failure, Gateway};
use haypile_base::config::{Config, Password};
use haypile_base::util::locked;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A rejected password is not tried again for this long: each check costs etcd a tenth of a second of CPU.
const LOGIN_PAUSE: Duration = Duration::from_secs(5);

const WANTS_USER: &str = "this etcd has users: give a node etcd_user and etcd_password, and `haypile cluster` \
                          --etcd-user and HAYPILE_ETCD_PASSWORD";

/// The entries of one cluster.
pub struct Etcd {
    servers: Vec<Gateway>,
    /// The index of the server that answered last.
    good: AtomicUsize,
    /// The prefix of all keys: `/haypile/NAME/`.
    prefix: String,
    cluster: String,
    login: Mutex<Login>,
}

#[derive(Default)]
struct Login {
    /// Empty if no user is configured.
    user: String,
    password: Password,
    /// None until etcd asks for one, so that the password is only sent to a server that has answered like an
    /// etcd with users.
    token: Option<String>,
    /// When etcd has last refused this password.
    refused: Option<Instant>,
}

impl Etcd {
    /// Reads `etcd://HOST:PORT,HOST:PORT/NAME`, or `etcds://` for encrypted connections.
    pub fn parse(url: &str) -> Result<Etcd, String> {
        let wrong = || format!("{url:?} is not of the form etcd://HOST:PORT,HOST:PORT/NAME");
        let (scheme, rest) = url.split_once("://").ok_or_else(wrong)?;
        let encrypted = scheme == "etcds";
        let is_etcd = encrypted || scheme == "etcd";
        let (servers, cluster) = servers_and_name(rest).filter(|_| is_etcd).ok_or_else(wrong)?;
        let servers = servers.into_iter().map(|address| Gateway { address, encrypted }).collect();
        let prefix = format!("/haypile/{cluster}/");
        Ok(Etcd { servers, good: AtomicUsize::default(), prefix, cluster, login: Mutex::default() })
    }

    /// A key of this cluster, as the gateway takes it.
    fn key(&self, key: &str) -> String {
        BASE64.encode(format!("{}{key}", self.prefix))
    }

    /// The entries in the response to a range request.
    fn found(&self, range: &Value) -> impl Iterator<Item = io::Result<(String, Found)>> {
        let pair = |found: &Value| {
            let name = String::from_utf8(decoded(&found["key"])?).map_err(io::Error::other)?;
            let revision = found["mod_revision"].as_str().and_then(|number| number.parse().ok());
            let revision = revision.ok_or_else(|| io::Error::other("a key without a revision"))?;
            let name = name.strip_prefix(&self.prefix).unwrap_or(&name).to_owned();
            Ok((name, Found { value: decoded(&found["value"])?, revision }))
        };
        range["kvs"].as_array().map(Vec::as_slice).unwrap_or_default().iter().map(pair)
    }

    /// Tries the servers in turn until one answers, beginning with the one that answered last.
    async fn ask(&self, what: &str, body: &Value) -> io::Result<Value> {
        let (good, mut failed) = (self.good.load(Ordering::Relaxed), BTreeMap::new());
        for at in (0..self.servers.len()).map(|next| (good + next) % self.servers.len()) {
            match self.ask_one(&self.servers[at], what, body).await {
                Ok(answer) => {
                    self.good.store(at, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(failure) => drop(failed.insert(at, failure)),
            }
        }
        let mut causes = Vec::new();
        for (at, failure) in failed {
            let server = &self.servers[at];
            causes.push(format!("{}: {}", server.address, server.explain(failure).await));
        }
        Err(io::Error::other(causes.join("; ")))
    }

    /// A request that etcd refuses for its token has had no effect, so it can be sent again.
    async fn ask_one(&self, server: &Gateway, what: &str, body: &Value) -> Result<Value, Failure> {
        let token = locked(&self.login).token.clone();
        let mut answer = server.post(what, body, token.as_deref()).await;
        if let Err(Failure::Refused(why)) = &answer
            && wants_login(why, token.is_some())
        {
            let token = self.log_in(server).await?;
            answer = server.post(what, body, token.as_deref()).await;
        }
        answer.map_err(|failure| match failure {
            Failure::Refused(why) if why.contains("permission denied") => Failure::Refused(format!(
                "the user {:?} lacks a permission: `etcdctl role grant-permission ROLE --prefix readwrite {}` gives it",
                locked(&self.login).user,
                self.prefix
            )),
            failure => failure,
        })
    }

    /// Gets a new token. None if this etcd has authentication turned off.
    async fn log_in(&self, server: &Gateway) -> Result<Option<String>, Failure> {
        let (user, password, refused) = {
            let mut login = locked(&self.login);
            login.token = None;
            (login.user.clone(), login.password.clone(), login.refused)
        };
        let wrong =
            || Failure::Refused(format!("the password of {user:?} is wrong, or there is no such user"));
        if refused.is_some_and(|at| at.elapsed() < LOGIN_PAUSE) {
            return Err(wrong());
        }
        if user.is_empty() {
            return Err(Failure::Refused(WANTS_USER.into()));
        }
        let body = json!({"name": user, "password": String::from_utf8_lossy(password.as_bytes())});
        let answer = server.post("auth/authenticate", &body, None).await;
        let mut login = locked(&self.login);
        // CONFIG SET may have come meanwhile.
        let is_current = login.user == user && login.password == password;
        match answer {
            Ok(answer) => {
                let token = answer["token"].as_str().map(str::to_owned);
                login.token = token.clone().filter(|_| is_current);
                Ok(token)
            }
            Err(Failure::Refused(why)) if why.contains("authentication is not enabled") => Ok(None),
            Err(Failure::Refused(why)) if why.contains("authentication failed") => {
                login.refused = is_current.then(Instant::now);
                Err(wrong())
            }
            Err(failure) => Err(failure),
        }
    }
}

/// Whether etcd needs a new token: there was none, it has expired, or users and roles have changed.
fn wants_login(why: &str, has_token: bool) -> bool {
    let causes = [
        "user name is empty",
        "invalid auth token",
        "revision of auth store is old",
        "revision in header is old",
    ];
    causes.iter().any(|cause| why.contains(cause)) || !has_token && why.contains("permission denied")
}

impl Registry for Etcd {
    fn cluster(&self) -> &str {
        &self.cluster
    }

    fn read(&self) -> Answer<'_, BTreeMap<String, Found>> {
        Box::pin(async move {
            let range = json!({"key": self.key(""), "range_end": self.key(BULK)});
            self.found(&self.ask("kv/range", &range).await?).collect()
        })
    }

    fn get<'r>(&'r self, keys: &'r [String]) -> Answer<'r, BTreeMap<String, Found>> {
        let range = |key: &String| json!({"request_range": {"key": self.key(key)}});
        let ranges: Vec<Value> = keys.iter().map(range).collect();
        Box::pin(async move {
            let answer = self.ask("kv/txn", &json!({"success": ranges})).await?;
            let responses = answer["responses"].as_array().map(Vec::as_slice).unwrap_or_default();
            responses.iter().flat_map(|response| self.found(&response["response_range"])).collect()
        })
    }

    fn swap<'r>(
        &'r self,
        unchanged: &'r [(&'r str, u64)],
        entries: &'r [(&'r str, &'r str)],
        lease: Option<&'r str>,
    ) -> Answer<'r, bool> {
        let is_unchanged = |(key, revision): &(&str, u64)| {
            let key = self.key(key);
            json!({"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": revision.to_string()})
        };
        let put = |(key, value): &(&str, &str)| {
            let mut entry = json!({"key": self.key(key), "value": BASE64.encode(value)});
            if let Some(lease) = lease {
                entry["lease"] = lease.into();
            }
            json!({"request_put": entry})
        };
        let compare: Vec<Value> = unchanged.iter().map(is_unchanged).collect();
        let success: Vec<Value> = entries.iter().map(put).collect();
        Box::pin(async move {
            let answer = self.ask("kv/txn", &json!({"compare": compare, "success": success})).await?;
            Ok(answer["succeeded"] == true)
        })
    }

    fn remove<'r>(&'r self, key: &'r str) -> Answer<'r, ()> {
        Box::pin(async move { self.ask("kv/deleterange", &json!({"key": self.key(key)})).await.map(drop) })
    }

    fn lease(&self, seconds: u32) -> Answer<'_, String> {
        Box::pin(async move {
            let answer = self.ask("lease/grant", &json!({"TTL": seconds.to_string()})).await?;
            answer["ID"].as_str().map(str::to_owned).ok_or_else(|| io::Error::other("a lease without a name"))
        })
    }

    fn keep_alive<'r>(&'r self, lease: &'r str) -> Answer<'r, bool> {
        Box::pin(async move {
            let answer = self.ask("lease/keepalive", &json!({"ID": lease})).await?;
            Ok(answer["result"]["TTL"].as_str().is_some_and(|seconds| seconds != "0"))
        })
    }

    fn configure(&self, config: &Arc<Config>) {
        let (mut login, user, password) = (locked(&self.login), &config.etcd_user, &config.etcd_password);
        if login.user != *user || login.password != *password {
            *login = Login { user: user.clone(), password: password.clone(), ..Login::default() };
        }
    }
}

/// etcd leaves out what is empty.
fn decoded(value: &Value) -> io::Result<Vec<u8>> {
    BASE64.decode(value.as_str().unwrap_or_default()).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_servers_and_a_cluster() {
        let etcd = Etcd::parse("etcd://10.0.0.1:2379,b.example:2379/shop").expect("it is one");
        let addresses: Vec<&str> = etcd.servers.iter().map(|server| &*server.address).collect();
        assert_eq!(addresses, ["10.0.0.1:2379", "b.example:2379"]);
        assert_eq!((&*etcd.prefix, &*etcd.cluster), ("/haypile/shop/", "shop"));
        assert!(!etcd.servers[0].encrypted);
        assert!(Etcd::parse("etcds://h:1/shop").is_ok_and(|etcd| etcd.servers[0].encrypted));
        for url in [
            "",
            "http://h:1/shop",
            "etcd://h:1",
            "etcd://h:1/",
            "etcd://h/shop",
            "etcd://u:p@h:1/shop",
            "etcd://h:1/a/b",
        ] {
            assert!(Etcd::parse(url).is_err_and(|why| why.contains("etcd://HOST:PORT")), "{url}");
        }
    }
}
