//! The admin port: serves `/metrics`, `/healthz`, `/readyz` and the console over HTTP.
//!
//! Runs on a thread of its own, which has lanes to the cores like a core. It asks the cores and formats their
//! answers. It must not know how a command runs, and no core ever waits for it: a core is asked one question
//! at a time.

mod api;
mod clients;
mod cluster;
mod console;
mod cores;
mod damage;
mod disks;
mod health;
mod history;
mod hosts;
mod limited;
mod login;
mod meter;
mod metrics;
mod node;
mod orders;
mod page;
mod process;
mod readiness;
mod recent;
mod standby;
mod tolerance;
mod top;
mod totals;

pub use cores::Cores;
pub use hosts::Hosts;
pub use metrics::Facts;

use bytes::Bytes;
use haypile_base::error::Fault;
use haypile_base::limits;
use haypile_base::metrics::CoreReport;
use haypile_cluster::registry::AnyRegistry;
use haypile_engine::scheduler::messages::{CoreRequest, CoreResponse};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use login::{LoginThrottle, Refused, refused};
use serde_json::Value;
use std::cell::RefCell;
use std::convert::Infallible;
use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use tokio::runtime::LocalOptions;
use tokio::sync::Semaphore;

/// What the admin port needs once the cores serve.
pub struct Attached {
    pub cores: Cores,
    pub facts: Facts,
}

/// Starts the admin port. Until an `Attached` is sent through the returned channel, the node is reported as
/// alive and not ready.
pub fn start(listener: TcpListener) -> Result<Sender<Attached>, Fault> {
    start_for(listener, Hosts::default())
}

/// The same for a node that has these names.
pub fn start_for(listener: TcpListener, hosts: Hosts) -> Result<Sender<Attached>, Fault> {
    start_in(listener, hosts, None)
}

/// The same for a node with this data directory, whose disk the console shows.
pub(crate) fn start_in(
    listener: TcpListener,
    hosts: Hosts,
    data_dir: Option<PathBuf>,
) -> Result<Sender<Attached>, Fault> {
    let failed = |error: io::Error| Fault::new("starting the admin port", error);
    listener.set_nonblocking(true).map_err(failed)?;
    let (attach, attached) = channel();
    let run = move || {
        let (looked, in_cluster) = (api::Sampler::new(data_dir), readiness::ClusterReadiness::default());
        let pages = Pages { attached: None, waiting: attached, looked, in_cluster };
        if let Err(error) = serve(listener, hosts, pages) {
            tracing::error!(%error, "the admin port has ended");
        }
    };
    std::thread::Builder::new().name("admin".into()).spawn(run).map_err(failed)?;
    Ok(attach)
}

fn serve(listener: TcpListener, hosts: Hosts, pages: Pages) -> io::Result<()> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_io().enable_time().build_local(LocalOptions::default())?;
    let (pages, door) = (Rc::new(RefCell::new(pages)), Rc::new(LoginThrottle::default()));
    let hosts = Rc::new(hosts);
    let accept = async move {
        tokio::task::spawn_local(keep_history(pages.clone()));
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let capacity = Arc::new(Semaphore::new(limits::ADMIN_CONNECTIONS_MAX));
        loop {
            let permit = capacity.clone().acquire_owned().await.expect("the semaphore is never closed");
            let socket = match listener.accept().await {
                Ok((socket, _)) => socket,
                Err(error) => {
                    tracing::warn!(%error, "accepting on the admin port failed");
                    tokio::time::sleep(limits::ADMIN_ACCEPT_AGAIN).await;
                    continue;
                }
            };
            let (pages, door, hosts) = (pages.clone(), door.clone(), hosts.clone());
            let is_local =
                socket.local_addr().map_or(true, |address| address.ip().to_canonical().is_loopback());
            tokio::task::spawn_local(async move {
                let answer = service_fn(move |request| {
                    let (pages, door) = (pages.clone(), door.clone());
                    let refusal = hosts.refusal(&request, is_local);
                    async move {
                        Ok::<_, Infallible>(match refusal {
                            Some(why) => text(StatusCode::FORBIDDEN, why),
                            None => answer(&pages, &door, request, is_local).await,
                        })
                    }
                });
                let served = http1::Builder::new()
                    .timer(TokioTimer::new())
                    .header_read_timeout(limits::ADMIN_REQUEST_WAIT)
                    .serve_connection(TokioIo::new(socket), answer);
                if let Ok(Err(error)) = tokio::time::timeout(limits::ADMIN_CONNECTION_WAIT, served).await {
                    tracing::debug!(%error, "a connection to the admin port ended");
                }
                drop(permit);
            });
        }
    };
    runtime.block_on(accept)
}

/// Runs until the process ends, so that the graphs are complete whenever a console is opened.
async fn keep_history(pages: Rc<RefCell<Pages>>) {
    loop {
        tokio::time::sleep(limits::CONSOLE_HISTORY_EVERY).await;
        pages.borrow_mut().note_history();
    }
}

/// `is_local`: the request has come to a loopback address.
async fn answer(
    pages: &RefCell<Pages>,
    door: &LoginThrottle,
    request: Request<Incoming>,
    is_local: bool,
) -> Page {
    if request.method() == Method::GET && request.uri().path() == "/api/clients" {
        return login::response(list_clients(pages, door, request.headers(), is_local).await);
    }
    if request.method() == Method::GET && request.uri().path() == "/api/top" {
        let begin = |of: &mut Attached| top::begin(&mut of.cores, of.facts.overview.clone());
        let source = pages.borrow_mut().admit(door, request.headers(), is_local).and_then(begin);
        return login::response(async { top::finish(source?).await }.await);
    }
    if request.method() == Method::POST && request.uri().path() == "/api/orders" {
        let registry = pages.borrow_mut().registry();
        return login::response(orders::answer(door, registry, request).await);
    }
    pages.borrow_mut().answer(&request)
}

async fn list_clients(
    pages: &RefCell<Pages>,
    door: &LoginThrottle,
    headers: &HeaderMap,
    is_local: bool,
) -> Result<Value, Refused> {
    let overview = {
        let mut pages = pages.borrow_mut();
        let Attached { cores, facts } = pages.admit(door, headers, is_local)?;
        match &facts.overview {
            Some(overview) => overview.clone(),
            None => return Ok(clients::of_node(cores, &facts.address)),
        }
    };
    clients::of_cluster(&overview).await
}

struct Pages {
    attached: Option<Attached>,
    waiting: Receiver<Attached>,
    looked: api::Sampler,
    in_cluster: readiness::ClusterReadiness,
}

type Page = Response<Full<Bytes>>;

const NOT_THERE: &str = "there are / (the console), /api/now, /api/history, /api/events, /api/clients, /api/top, /metrics, /healthz and /readyz, and POST /api/orders\n";
const RECOVERING: &str = "starting: recovering the logs\n";

impl Pages {
    fn attach(&mut self) {
        if self.attached.is_none() {
            self.attached = self.waiting.try_recv().ok();
        }
    }

    /// Checks that the sender may see the names of clients and keys.
    fn admit(
        &mut self,
        door: &LoginThrottle,
        headers: &HeaderMap,
        is_local: bool,
    ) -> Result<&mut Attached, Refused> {
        self.attach();
        // Until then the users may not be loaded.
        let Some(attached) = &mut self.attached else {
            return refused(StatusCode::SERVICE_UNAVAILABLE, "this node is starting");
        };
        clients::admit(door, headers, is_local).map(|()| attached)
    }

    fn note_history(&mut self) {
        self.attach();
        if let Some(attached) = &mut self.attached {
            self.looked.note_history(attached);
        }
    }

    /// Where orders for the cluster go, and the address of this node. None: there is no cluster, or the node is starting.
    fn registry(&mut self) -> Option<(AnyRegistry, String)> {
        self.attach();
        let facts = &self.attached.as_ref()?.facts;
        Some((facts.registry.clone()?, facts.address.clone()))
    }

    fn answer<B>(&mut self, request: &Request<B>) -> Page {
        self.attach();
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return text(StatusCode::METHOD_NOT_ALLOWED, "only GET\n".into());
        }
        match request.uri().path() {
            "/metrics" => self.metrics().unwrap_or_else(unavailable),
            "/healthz" => self.health(),
            "/readyz" => self.readiness(request.uri().query()).unwrap_or_else(unavailable),
            "/api/now" => self.looked.now(self.attached.as_mut()),
            "/api/history" => self.looked.history(),
            "/api/events" => api::events(self.attached.as_ref()),
            path => console::file(path).unwrap_or_else(|| text(StatusCode::NOT_FOUND, NOT_THERE.into())),
        }
    }

    /// `/healthz`: the node is starting, or every core answers.
    fn health(&mut self) -> Page {
        match &mut self.attached {
            None => text(StatusCode::OK, "starting\n".into()),
            Some(attached) => match attached.cores.reports(CoreRequest::Stats) {
                Ok(_) => text(StatusCode::OK, "ok\n".into()),
                Err(why) => unavailable(why),
            },
        }
    }

    /// `/readyz`: every core answers clients, and every shard accepts writes. With `?cluster`, a node of a cluster
    /// must have caught up instead, and may have a full disk: it still serves reads, and the others' may be full too.
    ///
    /// Damage is named, but fails only `?strict`: all other keys are served, and every node may have a bad block.
    fn readiness(&mut self, query: Option<&str>) -> Result<Page, String> {
        let attached = self.attached.as_mut().ok_or(RECOVERING)?;
        let reports = attached.cores.reports(CoreRequest::Stats)?;
        let status = attached.facts.replication.snapshot();
        if status.is_loading {
            return Err("loading: asking replicas for records that were lost in a power failure\n".into());
        }
        if status.incomplete.is_node() {
            return Err("loading: a full sync has not ended\n".into());
        }
        let has = |word| query.is_some_and(|query| query.split('&').any(|one| one == word));
        let ready = match damage::degraded(&attached.facts.replication.damage()) {
            None => text(StatusCode::OK, "ready\n".into()),
            Some(why) if has("strict") => unavailable(why),
            Some(why) => text(StatusCode::OK, why),
        };
        if let Some(overview) = attached.facts.overview.as_ref().filter(|_| has("cluster")) {
            let checked = self.in_cluster.check(overview.look().as_deref(), status.slots.as_ref());
            return checked.map(|()| ready).map_err(|why| format!("starting: {why}\n"));
        }
        let shards = reports.iter().flat_map(|report| &report.stats.shards);
        let full: String = shards
            .filter(|shard| shard.full)
            .map(|shard| format!("shard {} refuses writes: its disk is full\n", shard.shard))
            .collect();
        if full.is_empty() { Ok(ready) } else { Err(full) }
    }

    fn metrics(&mut self) -> Result<Page, String> {
        let attached = self.attached.as_mut().ok_or(RECOVERING)?;
        let reports = attached.cores.reports(CoreRequest::Report)?;
        Ok(text(StatusCode::OK, metrics::page(&attached.facts, &reports)))
    }
}

impl Cores {
    /// The reports of all cores, in order. The error names the cores that do not answer.
    fn reports(&mut self, ask: CoreRequest) -> Result<Vec<CoreReport>, String> {
        let report = |tell| match tell {
            CoreResponse::Report(report) => *report,
            CoreResponse::Stats(stats) => CoreReport { stats: *stats, ..CoreReport::default() },
            _ => unreachable!("a core answers with the variant its question calls for"),
        };
        Ok(self.ask(&ask)?.into_iter().map(report).collect())
    }
}

fn text(status: StatusCode, body: String) -> Page {
    let mut page = Response::new(Full::new(Bytes::from(body)));
    *page.status_mut() = status;
    let kind = hyper::header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    page.headers_mut().insert(hyper::header::CONTENT_TYPE, kind);
    page
}

fn unavailable(why: String) -> Page {
    text(StatusCode::SERVICE_UNAVAILABLE, why)
}
