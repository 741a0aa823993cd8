//! Tests of the admin port, as browsers, load balancers and Prometheus use it.

use haypile_tests::filling::fill;
use haypile_tests::harness::{Options, Server, Value, free_address, installed};
use haypile_tests::{args, repository};
use std::collections::HashSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Requests a page; returns the status line and the body.
fn get(address: SocketAddr, path: &str) -> std::io::Result<(String, String)> {
    get_with(address, path, "Host: x")
}

fn get_with(address: SocketAddr, path: &str, headers: &str) -> std::io::Result<(String, String)> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(20)))?;
    write!(stream, "GET {path} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n")?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    // Prometheus sends long answers in chunks, whose lengths and line ends must be removed.
    let chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
    Ok((
        head.lines().next().unwrap_or("").to_owned(),
        if chunked { unchunked(body) } else { body.to_owned() },
    ))
}

fn unchunked(mut body: &str) -> String {
    let mut text = String::new();
    while let Some((length, rest)) = body.split_once("\r\n") {
        let length = usize::from_str_radix(length.trim(), 16).unwrap_or(0);
        if length == 0 {
            break;
        }
        text.push_str(&rest[..length]);
        body = &rest[length + 2..];
    }
    text
}

fn page(server: &Server, path: &str) -> (String, String) {
    get(server.admin_address(), path).expect("the admin port answers")
}

fn sample(text: &str, name: &str) -> f64 {
    let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{name} in {text}"));
    line.rsplit_once(' ').and_then(|(_, value)| value.parse().ok()).expect("a number")
}

fn check_metrics(text: &str) {
    let series = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    let mut seen = HashSet::new();
    series.for_each(|(series, _)| assert!(seen.insert(series), "{series} is there twice"));
    if installed("promtool") {
        let mut child = Command::new("promtool")
            .args(["check", "metrics"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it is installed");
        child.stdin.take().expect("piped").write_all(text.as_bytes()).expect("it reads");
        let done = child.wait_with_output().expect("it ends");
        let said = [done.stdout, done.stderr].concat();
        assert!(done.status.success() && said.is_empty(), "{}", String::from_utf8_lossy(&said));
    }
}

#[test]
fn the_pages_tell_what_the_server_does() {
    for shards in [1, 4] {
        let mut server = Server::start(Options::shards(shards));
        let mut client = server.client();
        client.ask("CONFIG RESETSTAT");
        for n in 0..100 {
            assert_eq!(client.ask(&format!("SET key:{n} value")), Value::ok());
        }
        client.ask("GET key:1");
        client.ask("INCR key:1");
        assert_eq!(page(&server, "/healthz"), ("HTTP/1.1 200 OK".into(), "ok\n".into()));
        assert_eq!(page(&server, "/readyz"), ("HTTP/1.1 200 OK".into(), "ready\n".into()));
        assert!(page(&server, "/nothing").0.contains("404"));
        let (status, text) = page(&server, "/metrics");
        assert!(status.contains("200"));
        let sum = |name: &str| -> f64 {
            text.lines()
                .filter(|line| line.starts_with(name))
                .filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
                .sum()
        };
        let of_command = |name: &str, command: &str| -> f64 {
            let wanted = format!("command=\"{command}\"}}");
            text.lines()
                .filter(|line| line.starts_with(name) && line.contains(&wanted))
                .filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
                .sum()
        };
        assert_eq!(of_command("haypile_command_seconds_count", "set"), 100.0);
        assert_eq!(of_command("haypile_command_failed_total", "incr"), 1.0);
        assert_eq!(sum("haypile_log_frames_total{"), 100.0);
        assert!(sum("haypile_log_written_lsn{") >= 100.0 && sum("haypile_input_bytes_total{") > 0.0);
        assert_eq!(sum("haypile_connections{"), 1.0);
        assert!(sample(&text, "process_resident_memory_bytes") > 1e6);
        assert!(text.contains("haypile_thread_cpu_seconds_total{kind=\"core\"}"), "{text}");
        assert!(
            text.contains("haypile_turn_stage_seconds_bucket{core=\"0\",stage=\"commit\",le=\"0.000001\"}")
        );
        assert_eq!(sum("haypile_memory_limit_bytes{"), f64::from(256 << 20), "the lines are the budget");
        check_metrics(&text);
        client.ask("CONFIG RESETSTAT");
        let again = page(&server, "/metrics").1;
        assert!(!again.contains("command=\"incr\""), "the counts have begun again");
        let started = |text: &str| sample(text, "process_start_time_seconds");
        assert!(started(&text) > 1.7e9 && started(&text) == started(&again), "only a start is a start");
        server.terminate();
    }
}

#[test]
fn the_bytes_written_to_disk_are_shown_for_each_byte_from_clients() {
    let server = Server::start(Options { appendfsync: "always", ..Options::shards(1) });
    let mut client = server.client();
    let by_kernel = || -> f64 {
        let counts = fs::read_to_string(format!("/proc/{}/io", server.pid())).unwrap();
        counts.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
    };
    let before_reset = by_kernel();
    assert_eq!(client.ask("CONFIG RESETSTAT"), Value::ok());
    let after_reset = by_kernel();
    fill(&mut client, "k", 0..200, 10_000, &[]);
    let least = by_kernel() - after_reset;
    let (info, metrics) = (client.info_text(), page(&server, "/metrics").1);
    let now: serde_json::Value = serde_json::from_str(&page(&server, "/api/now").1).unwrap();
    let most = by_kernel() - before_reset;
    let field = |name: &str| -> f64 {
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).expect(name).parse().unwrap()
    };
    let shown = |name: &str| now["node"]["disk_writes"][name].as_f64().expect(name);
    for (bytes, amplification) in [
        (field("total_disk_written_bytes"), field("write_amplification")),
        (
            sample(&metrics, "haypile_disk_written_bytes_total"),
            sample(&metrics, "haypile_write_amplification"),
        ),
        (shown("bytes"), shown("amplification")),
    ] {
        assert!((least..=most).contains(&bytes), "{bytes} is not within {least} and {most}");
        assert!(
            (amplification - bytes / 2e6).abs() <= 0.01 + amplification / 50.0,
            "{amplification}, {bytes}"
        );
    }
}

#[test]
fn text_of_others_stays_text_in_metrics_info_and_the_log() {
    let server = Server::start(Options::shards(1).with(&["--loglevel", "debug"]));
    let _replicas = ["a\"b\\", "twice", "twice"].map(|host| {
        let mut replica = server.client();
        assert_eq!(replica.must(&args!["REPLCONF", "ip-address", host, "listening-port", "1"]), Value::ok());
        replica.write_raw(b"PSYNC ? -1\r\n").expect("it is connected");
        replica
    });
    let deadline = Instant::now() + Duration::from_secs(20);
    // The admin port learns that the start has ended a moment after clients are served.
    let has_all = |text: &str| !text.starts_with("starting") && sample(text, "haypile_followers ") >= 3.0;
    while !has_all(&page(&server, "/metrics").1) {
        assert!(Instant::now() < deadline, "{}", server.log_tail());
        std::thread::sleep(Duration::from_millis(20));
    }
    let text = page(&server, "/metrics").1;
    assert!(text.contains(r#"haypile_follower_online{ip="a\"b\\",port="1"}"#), "{text}");
    check_metrics(&text);

    let mut client = server.client();
    let forged = "x\r\nforged:1\u{2028}\x1b[2J";
    client.must(&args!["EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", "0", forged]);
    client.must(&args!["EVAL", "return redis.error_reply('A:count=7,b# c')", "0"]);
    assert_eq!(client.must(&args!["REPLICAOF", forged, "1"]), Value::ok());
    let info = client.ask("INFO everything").said();
    assert!(info.contains("\r\nmaster_host:x  forged:1  [2J\r\n"), "{info}");
    assert!(info.contains("\r\nerrorstat_A_count=7,b_:count=1\r\n"), "{info}");
    let log = server.log_tail();
    assert!(log.contains("forged") && !log.contains("\nforged") && !log.contains(['\r', '\x1b']), "{log}");
}

#[test]
fn a_node_that_answers_clients_is_ready() {
    let mut server = Server::start(Options::shards(1));
    for _ in 0..40 {
        server.kill9();
        server.restart();
        let page = haypile_tests::nodes::admin_page(&server, "/readyz");
        assert!(page.contains(" 200 "), "{page}");
    }
}

#[test]
fn a_web_page_whose_name_points_here_reads_nothing() {
    let named =
        ["--admin-hosts", "Console.example *.pods.example", "--replica-announce-ip", "replica.example"];
    let server = Server::start(Options::shards(1).with(&named));
    let ask = |path: &str, host: &str, headers: &str| {
        get_with(server.admin_address(), path, &format!("Host: {host}\r\n{headers}")).expect("it answers")
    };
    let browser = "User-Agent: Mozilla/5.0\r\nAccept-Language: en";
    let prometheus = "User-Agent: Prometheus/3.0.0";
    let disguised = "User-Agent: Prometheus/3.0.0\r\nAccept-Language: ";
    for host in ["other.example:9321", "127.0.0.1.other.example", "localhost.example.", "xconsole.example"] {
        for (path, headers) in [
            ("/", browser),
            ("/api/now", browser),
            ("/api/events", prometheus),
            ("/metrics", browser),
            ("/metrics", disguised),
        ] {
            let (status, why) = ask(path, host, headers);
            assert!(status.contains("403") && why.contains("admin_hosts"), "{host}{path}: {status} {why}");
        }
        for (path, headers) in
            [("/metrics", prometheus), ("/healthz", browser), ("/readyz", "User-Agent: kube-probe/1.33")]
        {
            assert!(ask(path, host, headers).0.contains("200"), "{host}{path}");
        }
    }
    let machine = fs::read_to_string("/proc/sys/kernel/hostname").expect("every machine has one");
    let own = ["127.0.0.1:1", "[::1]:9321", "localhost", "haypile.default.svc.cluster.local", machine.trim()];
    for host in own.into_iter().chain(["console.EXAMPLE.:80", "a.pods.example", "replica.example"]) {
        assert!(ask("/api/now", host, browser).0.contains("200"), "{host}");
    }
}

#[test]
fn alerts_see_what_was_counted_before_the_first_scrape() {
    if !installed("promtool") {
        return;
    }
    let cases = repository().join("tests/fixtures/alerts.yml");
    let tested =
        Command::new("promtool").args(["test", "rules"]).arg(cases).output().expect("it is installed");
    assert!(tested.status.success(), "{}", String::from_utf8_lossy(&[tested.stdout, tested.stderr].concat()));
}

/// As when another server's port is this one's and 100.
#[test]
fn a_taken_admin_port_is_told_with_the_options_that_choose_another() {
    let mut server = Server::start(Options::shards(1));
    server.terminate();
    let taken = TcpListener::bind(server.admin_address()).expect("it was this server's");
    let said = server.refused_restart();
    let port = server.admin_address().to_string();
    assert!(said.contains(&port) && said.contains("--admin-port, --admin-bind"), "{said}");
    drop(taken);
    server.restart();
}

/// Opens more connections than the port accepts, each with half a request. The admin thread is found by its
/// name.
#[test]
fn half_requests_hurt_nobody() {
    let server = Server::start(Options::shards(1));
    let idle: Vec<TcpStream> =
        (0..64).filter_map(|_| TcpStream::connect(server.admin_address()).ok()).collect();
    for mut stream in &idle {
        stream.write_all(b"GET /metr").expect("it is open");
    }
    assert_eq!(server.client().ask("PING"), Value::Simple("PONG".into()));
    drop(idle);
    let deadline = Instant::now() + Duration::from_secs(60);
    while !get(server.admin_address(), "/healthz").is_ok_and(|(status, _)| status.contains("200")) {
        assert!(Instant::now() < deadline, "its connections are free again");
        std::thread::sleep(Duration::from_millis(100));
    }
    fs::read_dir(format!("/proc/{}/task", server.pid()))
        .expect("it runs")
        .flatten()
        .find(|task| fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.trim() == "core-0"))
        .expect("a core's thread has its name");
}

/// A child process that is killed when the test ends.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().expect("it is our child");
        self.0.wait().expect("it is our child");
    }
}

/// Every query of the dashboard, with its panel's title.
fn queries(dashboard: &serde_json::Value) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for panel in dashboard["panels"].as_array().expect("panels") {
        let title = panel["title"].as_str().expect("a title").to_owned();
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().expect("a query").replace("$__rate_interval", "10s");
            found.push((title.clone(), query));
        }
    }
    found
}

#[test]
fn every_query_of_the_dashboard_finds_data_and_the_alerts_are_rules() {
    if !installed("prometheus") {
        return;
    }
    let tuning = repository().join("tuning");
    let alerts = tuning.join("prometheus-alerts.yml");
    let checked =
        Command::new("promtool").args(["check", "rules"]).arg(&alerts).output().expect("it comes along");
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));

    let server = Server::start(Options::shards(2));
    let dir = tempfile::tempdir().expect("the temporary directory is writable");
    let config = format!(
        "global:\n  scrape_interval: 1s\n  evaluation_interval: 1s\nrule_files: [\"{}\"]\nscrape_configs:\n\
         - job_name: haypile\n  static_configs:\n  - targets: [\"{}\"]\n",
        alerts.display(),
        server.admin_address()
    );
    fs::write(dir.path().join("prometheus.yml"), config).expect("it can be written");
    let port = free_address().port();
    let child = Command::new("prometheus")
        .arg(format!("--config.file={}", dir.path().join("prometheus.yml").display()))
        .arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()))
        .arg(format!("--web.listen-address=127.0.0.1:{port}"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("it is installed");
    let prometheus = Running(child);
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let ask = |query: &str| -> Option<serde_json::Value> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let (_, body) = get(address, &format!("/api/v1/query?query={encoded}")).ok()?;
        serde_json::from_str(&body).ok()
    };
    let text = fs::read_to_string(tuning.join("grafana-dashboard.json")).expect("it is there");
    let mut open = queries(&serde_json::from_str(&text).expect("JSON"));
    assert!(open.len() > 20);
    let mut client = server.client();
    let deadline = Instant::now() + Duration::from_secs(120);
    while !open.is_empty() {
        for n in 0..200 {
            client.ask(&format!("SET key:{n} value"));
            client.ask(&format!("GET key:{n}"));
        }
        client.ask("INCR key:1");
        open.retain(|(title, query)| {
            let answer = ask(query);
            let failed = answer.as_ref().and_then(|answer| answer["error"].as_str());
            assert!(failed.is_none(), "{title}: {query}: {failed:?}");
            answer.is_none_or(|answer| answer["data"]["result"].as_array().is_none_or(Vec::is_empty))
        });
        assert!(Instant::now() < deadline, "without data: {open:#?}");
        std::thread::sleep(Duration::from_millis(500));
    }
    let rules = get(address, "/api/v1/rules").expect("it answers").1;
    let rules: serde_json::Value = serde_json::from_str(&rules).expect("JSON");
    let states: Vec<(String, String)> = rules["data"]["groups"]
        .as_array()
        .expect("groups")
        .iter()
        .flat_map(|group| group["rules"].as_array().expect("rules").clone())
        .map(|rule| (rule["name"].to_string(), rule["health"].to_string()))
        .collect();
    assert!(states.len() >= 8 && states.iter().all(|(_, health)| !health.contains("err")), "{states:?}");
    drop(prometheus);
}
