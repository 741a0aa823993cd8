//! The Helm chart, and what it relies on: nodes named by DNS that come back at other addresses.
//!
//! Processes stand in for pods. Each gets the arguments, the environment and the configuration file of the rendered
//! chart, and a loopback address of its own. They look names up in a hosts file that only they see.
//!
//! Looks for: manifests that the API refuses; a node that gives up on a name, keeps an address, or stays connected to
//! the wrong node; a probe that passes too early or never; a rollout that takes the majority away.

mod values;

use crate::balance::is_balanced;
use haypile_tests::harness::{Client, Ports, Value, haypile_binary, place, prepared, reserve, signal};
use haypile_tests::nodes::eventually;
use haypile_tests::scripts::check;
use haypile_tests::{args, repository};
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const NAMESPACE: &str = "prod";
const PASSWORD: &str = "-a \"secret\" $(with) 'signs' \\ é\nand lines\n";
const MAJORITY: &str = "config.cluster_consistency=majority,";
const KEYS: usize = 60;
const YAML_TO_JSON: &str =
    "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(open(sys.argv[1])))))";
/// Runs a program for which the files in the directory `$0` replace those of the resolver. DNS is never asked.
const WITH_OWN_HOSTS: &str = r#"mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@""#;

/// None where `make test` could not install helm.
fn helm(words: &[&str]) -> Option<Output> {
    let program = place("HAYPILE_HELM", "helm/bin/helm");
    if !program.exists() {
        haypile_tests::left_out(format!("{} is not installed", program.display()));
        return None;
    }
    let mut command = Command::new(program);
    command.args(words).arg(repository().join("tuning/helm")).env("KUBECONFIG", "/dev/null");
    Some(command.output().expect("it runs"))
}

fn python() -> Command {
    Command::new(prepared("HAYPILE_PYTHON", "venv/bin/python"))
}

/// Renders the chart with these values into a file, and returns its objects.
fn render(values: &str, file: &Path) -> Option<Vec<Json>> {
    Some(objects_in(helm(&["template", "shop", "--namespace", NAMESPACE, "--set", values])?, file))
}

/// Saves what `helm template` has printed in a file, and returns its objects.
fn objects_in(output: Output, file: &Path) -> Vec<Json> {
    fs::write(file, &output.stdout).expect("the directory is writable");
    check(output, "helm template");
    let json = check(python().args(["-c", YAML_TO_JSON]).arg(file).output().expect("it runs"), "PyYAML");
    serde_json::from_str(&json).expect("it prints JSON")
}

/// All `count` objects of a file must fit the schemas of this version of Kubernetes.
fn validate(file: &Path, count: usize, version: &str) {
    let mut command = python();
    command.args(["-m", "kubernetes_validate", "--strict", "-k", version]).arg(file);
    let said = check(command.output().expect("it runs"), "kubernetes-validate");
    assert_eq!(said.matches(" passed for ").count(), count, "{said}");
}

fn object<'o>(objects: &'o [Json], kind: &str, name: &str) -> &'o Json {
    let found = objects.iter().find(|object| object["kind"] == kind && object["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("no {kind} {name}"))
}

fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no string"))
}

fn list(value: &Json) -> &[Json] {
    value.as_array().unwrap_or_else(|| panic!("{value} is no list"))
}

fn named<'j>(items: &'j Json, name: &Json) -> &'j Json {
    list(items).iter().find(|item| item["name"] == *name).unwrap_or_else(|| panic!("no {name} in {items}"))
}

#[test]
fn the_chart_passes_lint_and_the_schemas_of_the_api() {
    let Some(linted) = helm(&["lint", "--strict"]) else { return };
    check(linted, "helm lint");
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("objects.yaml");
    let all_options = "replicas=5,registryNodes=5,image.tag=v7,image.pullSecrets={mine},password.secretName=mine,\
        storage.className=fast,service.type=LoadBalancer,service.annotations.a=b,podAnnotations.a=b,nodeSelector.a=b,\
        tolerations[0].operator=Exists,affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=1,\
        affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference.matchFields[0].key=a,\
        affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference.matchFields[0].operator=Exists,\
        topologySpreadConstraints[0].maxSkew=1,topologySpreadConstraints[0].topologyKey=zone,\
        topologySpreadConstraints[0].whenUnsatisfiable=DoNotSchedule,\
        seccompProfile.type=Localhost,seccompProfile.localhostProfile=io-uring.json";
    for values in ["replicas=3", all_options] {
        let objects = render(values, &file).expect("helm is installed");
        for version in ["1.27", "1.37"] {
            validate(&file, objects.len(), version);
        }
        let set = &object(&objects, "StatefulSet", "shop-haypile")["spec"];
        let (names, labels) =
            (object(&objects, "Service", text(&set["serviceName"])), &set["selector"]["matchLabels"]);
        assert_eq!(set["podManagementPolicy"], "Parallel");
        assert!(names["spec"]["clusterIP"] == "None" && names["spec"]["publishNotReadyAddresses"] == true);
        assert_eq!(names["spec"]["selector"], *labels);
        assert_eq!(object(&objects, "Service", "shop-haypile")["spec"]["selector"], *labels);
        assert_eq!(
            object(&objects, "PodDisruptionBudget", "shop-haypile")["spec"]["selector"],
            set["selector"]
        );
    }
    let chart = fs::read_to_string(repository().join("tuning/helm/Chart.yaml")).expect("it is there");
    let version =
        check(Command::new(haypile_binary()).arg("--version").output().expect("it runs"), "--version");
    assert!(
        chart.contains(&format!("appVersion: {:?}", version.split_whitespace().last().expect("a version")))
    );
    for (values, why) in [
        ("replicas=2", "replicas must be at least 3"),
        ("config.cluster_copies=4,replicas=4", "replicas must be at least 5"),
        ("registryNodes=5", "at least registryNodes"),
        ("config.requirepass=x", "config.requirepass is set by the chart"),
        ("replica=4", "replica"),
    ] {
        let output = helm(&["template", "shop", "--set", values]).expect("helm is installed");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(why), "{values}: {said}");
    }
}

/// The pods of the chart's StatefulSet.
struct Pods {
    objects: Vec<Json>,
    /// The running pods, by their number.
    running: BTreeMap<usize, (Ipv4Addr, Child)>,
    dir: TempDir,
    ports: Ports,
}

impl Pods {
    /// No pod runs yet, and no name resolves. None if helm or mount namespaces are not available.
    fn new() -> Option<Pods> {
        Pods::with("")
    }

    /// `further` values each end with a comma.
    fn with(further: &str) -> Option<Pods> {
        let (dir, ports) = (tempfile::tempdir().expect("a directory"), reserve());
        let values = format!(
            "{further}port={},adminPort={},config.memory_budget=256MiB,config.io_backend=epoll,\
             config.cluster_rebalance_return_seconds=1,config.cluster_rebalance_join_seconds=1",
            ports.first,
            ports.first + 15
        );
        let objects = render(&values, &dir.path().join("objects.yaml"))?;
        let pods = Pods { objects, running: BTreeMap::new(), dir, ports };
        fs::write(pods.dir.path().join("nsswitch.conf"), "hosts: files\n")
            .expect("the directory is writable");
        pods.publish_names();
        if !pods.command(0, Path::new("true")).status().is_ok_and(|status| status.success()) {
            haypile_tests::left_out(
                "this user may not make a mount namespace (`unshare --map-root-user --mount`)",
            );
            return None;
        }
        Some(pods)
    }

    fn set(&self) -> &Json {
        &object(&self.objects, "StatefulSet", "shop-haypile")["spec"]
    }

    fn container(&self) -> &Json {
        &self.set()["template"]["spec"]["containers"][0]
    }

    fn environment(&self, pod: usize) -> Vec<(String, String)> {
        let variable = |variable: &Json| {
            let value = match &variable["valueFrom"] {
                Json::Null => text(&variable["value"]).to_owned(),
                from if from["fieldRef"]["fieldPath"] == "metadata.name" => format!("shop-haypile-{pod}"),
                from if from["secretKeyRef"]["name"] == "shop-haypile" => PASSWORD.to_owned(),
                from => panic!("the test does not know {from}"),
            };
            (text(&variable["name"]).to_owned(), value)
        };
        list(&self.container()["env"]).iter().map(variable).collect()
    }

    /// Runs a program in a pod, like `kubectl exec`.
    fn command(&self, pod: usize, program: &Path) -> Command {
        let mut command = Command::new("unshare");
        command
            .args(["--map-root-user", "--mount", "sh", "-c", WITH_OWN_HOSTS])
            .arg(self.dir.path())
            .arg(program);
        command.envs(self.environment(pod)).stdin(Stdio::null());
        command
    }

    /// The pod's configuration file. The pod's address stands for all of its network, and a directory for its volume.
    fn config(&self, pod: usize, address: Ipv4Addr) -> PathBuf {
        let (spec, mounts) = (&self.set()["template"]["spec"], list(&self.container()["volumeMounts"]));
        let mounted =
            |path: &str| &mounts.iter().find(|mount| mount["mountPath"] == path).expect("a volume")["name"];
        assert_eq!(*mounted("/data"), self.set()["volumeClaimTemplates"][0]["metadata"]["name"]);
        let name = text(&named(&spec["volumes"], mounted("/etc/haypile"))["configMap"]["name"]);
        let mut config = text(&object(&self.objects, "ConfigMap", name)["data"]["haypile.toml"]).to_owned();
        let volume = self.dir.path().join(format!("volume{pod}"));
        fs::create_dir_all(volume.join("lost+found")).expect("the directory is writable");
        let (own, data) = (format!("\"{address}\""), format!("\"{}/", volume.display()));
        for (from, to) in [("\"*\"", &own), ("\"0.0.0.0\"", &own), ("\"/data/", &data)] {
            assert!(config.contains(from), "{config}");
            config = config.replace(from, to);
        }
        let file = self.dir.path().join(format!("haypile{pod}.toml"));
        fs::write(&file, config).expect("the directory is writable");
        file
    }

    /// Starts a pod at the address 127.0.1.`host`, as `tuning/container-start` does.
    fn start(&mut self, pod: usize, host: u8) {
        let (address, environment) = (Ipv4Addr::new(127, 0, 1, host), self.environment(pod));
        let expanded = |argument: &Json| {
            let expand =
                |text: String, (name, value): &(String, String)| text.replace(&format!("$({name})"), value);
            environment.iter().fold(text(argument).to_owned(), expand)
        };
        assert!(self.container()["command"].is_null(), "the image's entrypoint runs");
        let mut command = self.command(pod, &haypile_binary());
        command.args(["server", "--config"]).arg(self.config(pod, address));
        command.args(list(&self.container()["args"]).iter().map(expanded));
        let log =
            File::options().create(true).append(true).open(self.log(pod)).expect("the directory is writable");
        let child = command.stdout(Stdio::null()).stderr(log).spawn().expect("unshare is installed");
        self.running.insert(pod, (address, child));
        eventually("the pod is alive", || self.passes(pod, "livenessProbe"));
    }

    fn log(&self, pod: usize) -> PathBuf {
        self.dir.path().join(format!("{pod}.log"))
    }

    /// Sends a signal to all these pods at once, and waits for their end.
    fn stop(&mut self, pods: &[usize], name: &str) {
        pods.iter().for_each(|pod| self.signal(*pod, name));
        pods.iter().for_each(|pod| self.await_end(*pod));
    }

    fn signal(&self, pod: usize, name: &str) {
        signal(self.running[&pod].1.id(), name);
    }

    fn has_ended(&mut self, pod: usize) -> bool {
        self.running.get_mut(&pod).expect("it ran").1.try_wait().expect("it is our child").is_some()
    }

    fn await_end(&mut self, pod: usize) {
        eventually("the pod ends", || self.has_ended(pod));
        self.running.remove(&pod);
    }

    /// Starts three pods, and waits until they are a cluster with some keys.
    fn form(&mut self) {
        (0..3).for_each(|pod| self.start(pod, 1 + pod as u8));
        self.publish_names();
        eventually("the cluster has formed", || is_balanced(&self.status(), 3));
        self.await_ready();
        self.write_to_all_copies();
    }

    /// Writes the keys so that no crash loses them. WAIT fails if their slots have moved meanwhile.
    fn write_to_all_copies(&self) {
        let mut client = self.client(0);
        eventually("all copies have the keys", || {
            write_keys(&mut client);
            client.ask("WAIT 2 5000") == Value::Int(2)
        });
    }

    /// Kills a pod, and waits until the others serve its slots. Only with `MAJORITY` do they have its last writes.
    fn lose(&mut self, pod: usize) {
        self.stop(&[pod], "KILL");
        self.publish_names();
        self.await_data();
    }

    fn has_logged(&self, pod: usize, words: &str) -> bool {
        fs::read_to_string(self.log(pod)).expect("it has a log").contains(words)
    }

    /// Makes the names of the running pods, and only those, resolve to their present addresses.
    fn publish_names(&self) {
        let domain = format!("{}.{NAMESPACE}.svc", text(&self.set()["serviceName"]));
        let line = |(pod, (address, _)): (&usize, &(Ipv4Addr, Child))| {
            format!("{address} shop-haypile-{pod}.{domain}\n")
        };
        let hosts: String = self.running.iter().map(line).collect();
        fs::write(self.dir.path().join("hosts"), hosts).expect("the directory is writable");
    }

    fn address(&self, pod: usize, port: &Json) -> SocketAddr {
        let port = named(&self.container()["ports"], port)["containerPort"].as_u64().expect("a port");
        SocketAddr::from((self.running[&pod].0, port as u16))
    }

    fn passes(&self, pod: usize, probe: &str) -> bool {
        let get = &self.container()[probe]["httpGet"];
        let address = self.address(pod, &get["port"]);
        let ask = || -> io::Result<String> {
            let (mut stream, mut page) = (TcpStream::connect(address)?, String::new());
            let request = format!("GET {} HTTP/1.0\r\nHost: {address}\r\n\r\n", text(&get["path"]));
            stream.write_all(request.as_bytes())?;
            stream.read_to_string(&mut page).map(|_| page)
        };
        ask().is_ok_and(|page| page.split(' ').nth(1) == Some("200"))
    }

    fn await_ready(&self) {
        eventually("all pods are ready", || {
            self.running.keys().all(|pod| self.passes(*pod, "readinessProbe"))
        });
    }

    /// A client whose connection the Service has sent to this pod.
    fn client(&self, pod: usize) -> Client {
        let port = &object(&self.objects, "Service", "shop-haypile")["spec"]["ports"][0];
        assert_eq!(port["port"], self.ports.first);
        let mut client = Client::connect(self.address(pod, &port["targetPort"])).expect("the pod listens");
        eventually("it has started", || !client.ask("PING").error_text().starts_with("LOADING"));
        assert!(client.ask("PING").error_text().starts_with("NOAUTH"));
        assert_eq!(client.must(&args!["AUTH", PASSWORD]), Value::ok());
        client
    }

    fn status(&self) -> String {
        let output =
            self.command(0, &haypile_binary()).args(["cluster", "status"]).output().expect("it runs");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Waits until each pod has all that was written.
    fn await_data(&self) {
        let (reads, values): (Vec<_>, Vec<_>) =
            (0..KEYS).map(|key| (args!["GET", format!("key{key}")], Value::bulk(key.to_string()))).unzip();
        for pod in self.running.keys() {
            let mut client = self.client(*pod);
            eventually("the pod serves all keys", || client.must_all(&reads) == values);
        }
    }

    fn write(&self, pod: usize) {
        write_keys(&mut self.client(pod));
    }
}

fn write_keys(client: &mut Client) {
    for key in 0..KEYS {
        assert_eq!(client.must(&args!["SET", format!("key{key}"), key.to_string()]), Value::ok());
    }
}

impl Drop for Pods {
    fn drop(&mut self) {
        for (_, child) in self.running.values_mut() {
            // The process may have ended already.
            let _ended = (child.kill(), child.wait());
        }
        for pod in self.running.keys() {
            let log = fs::read(self.log(*pod)).unwrap_or_default();
            if std::thread::panicking() {
                let tail = &log[log.len().saturating_sub(5_000)..];
                eprintln!("--- pod {pod}:\n{}", String::from_utf8_lossy(tail));
            }
            haypile_tests::harness::assert_no_panic(&format!("pod {pod}"), &String::from_utf8_lossy(&log));
        }
    }
}

#[test]
#[ignore = "slow: make test-long"]
fn pods_start_before_their_names_resolve_and_come_back_at_other_addresses() {
    let Some(mut pods) = Pods::new() else { return };
    let start_unnamed = |pods: &mut Pods, first: u8| {
        pods.publish_names();
        (0..3).for_each(|pod| pods.start(pod, first + pod as u8));
        (0..3).for_each(|pod| drop(pods.client(pod)));
        sleep(Duration::from_secs(1));
        assert!((0..3).all(|pod| pods.passes(pod, "livenessProbe") && !pods.passes(pod, "readinessProbe")));
        pods.publish_names();
        pods.await_ready();
    };
    start_unnamed(&mut pods, 1);
    (0..3).for_each(|pod| pods.write(pod));

    pods.stop(&[0, 1, 2], "TERM");
    start_unnamed(&mut pods, 11);
    pods.await_data();

    // One step of a rolling update. The pods that stay must stay in the Service.
    pods.stop(&[2], "TERM");
    pods.publish_names();
    pods.write(0);
    assert!((0..2).all(|pod| pods.passes(pod, "readinessProbe")));
    pods.start(2, 23);
    // And one more replica.
    pods.start(3, 24);
    pods.publish_names();
    pods.await_ready();
    eventually("the pods have their shares", || is_balanced(&pods.status(), 4));
    pods.await_data();
    let arguments =
        fs::read_to_string(format!("/proc/{}/cmdline", pods.running[&0].1.id())).expect("it runs");
    assert!(arguments.contains("--cluster=") && !arguments.contains("secret"), "{arguments}");
    assert!(!pods.has_logged(0, "secret"));
}

#[test]
fn names_that_lead_to_the_wrong_pod_for_a_while_do_no_harm() {
    let Some(mut pods) = Pods::new() else { return };
    pods.form();

    // Two pods get each other's addresses, while resolvers still have the old ones.
    pods.stop(&[1, 2], "KILL");
    pods.start(1, 3);
    pods.start(2, 2);
    let mut clients: Vec<Client> =
        (0..3).flat_map(|pod| (0..12).map(move |_| pod)).map(|pod| pods.client(pod)).collect();
    for (at, client) in clients.iter_mut().enumerate() {
        client.send(&args!["GET", format!("key{}", at % 12)]).expect("it is connected");
    }
    for (at, client) in clients.iter_mut().enumerate() {
        let reply = client.read().expect("it answers");
        assert!(reply == Value::bulk((at % 12).to_string()) || !reply.error_text().is_empty(), "{reply:?}");
    }
    pods.publish_names();
    pods.await_ready();
    pods.await_data();
    eventually("the pods have their shares", || is_balanced(&pods.status(), 3));

    // The registry has all its members at their own names, so it can lose any one.
    pods.stop(&[1], "KILL");
    pods.await_data();
}

/// Under the policy `Parallel`, Kubernetes deletes the last pod of an outdated revision without looking at those before
/// it. A pod that terminates keeps its name.
#[test]
#[ignore = "slow: make test-long"]
fn a_rollout_takes_no_second_pod_away() {
    let Some(mut pods) = Pods::with(MAJORITY) else { return };
    pods.form();
    pods.lose(0);
    pods.signal(2, "TERM");
    // Longer than a stop and a lease take.
    let until = Instant::now() + Duration::from_secs(12);
    while Instant::now() < until {
        pods.write(1);
        assert!(!pods.has_ended(2));
        sleep(Duration::from_millis(200));
    }
    assert!(pods.has_logged(2, "shop-haypile-0.shop-haypile-nodes.prod.svc"), "it says whom it waits for");
    assert!(pods.set()["template"]["spec"]["terminationGracePeriodSeconds"].as_u64() > Some(86_400));

    pods.start(0, 11);
    pods.publish_names();
    eventually("the rollout goes on", || {
        pods.write(1);
        pods.has_ended(2)
    });
    pods.await_end(2);
    pods.publish_names();
    pods.write(1);

    // helm uninstall, with a pod that is down.
    pods.stop(&[0, 1], "TERM");
}

#[test]
fn of_two_pods_that_are_deleted_at_once_one_stays_until_a_second_signal() {
    let Some(mut pods) = Pods::new() else { return };
    pods.form();
    [1, 2].into_iter().for_each(|pod| pods.signal(pod, "TERM"));
    eventually("one ends", || pods.has_ended(1) || pods.has_ended(2));
    let stays = if pods.has_ended(1) { 2 } else { 1 };
    eventually("the other misses it", || pods.has_logged(stays, " is down\""));
    pods.write(0);
    pods.stop(&[stays], "TERM");
}

#[test]
fn a_pod_stops_cleanly_before_its_grace_period_ends() {
    let Some(mut pods) = Pods::with(&format!("{MAJORITY}terminationGracePeriodSeconds=92,")) else { return };
    pods.form();
    pods.lose(0);
    pods.stop(&[2], "TERM");
    assert!(pods.has_logged(2, "stops anyway") && pods.has_logged(2, " stopped"));
}

#[test]
fn a_lower_number_of_replicas_drains_the_last_pods_first() {
    scale_down(&[]);
}

#[test]
fn a_lower_number_of_replicas_removes_a_dead_pod() {
    scale_down(&[4]);
}

fn scale_down(dead: &[usize]) {
    let Some(mut pods) = Pods::with("config.default_slot_num=20,") else { return };
    (0..5).rev().for_each(|pod| pods.start(pod, 1 + pod as u8));
    pods.publish_names();
    pods.await_ready();
    pods.write_to_all_copies();
    eventually("all vote", || pods.status().contains("for the registry, 2 nodes may fail"));
    if !dead.is_empty() {
        pods.stop(dead, "KILL");
        // Of a node that has no slots yet, only the loss of its vote shows.
        let is_missed = |line: &str| {
            line.contains("silent")
                || line.split_once("its voters are ").is_some_and(|(_, all)| all.split(' ').count() < 5)
        };
        eventually("it is missed", || pods.status().lines().any(is_missed));
    }

    let (values, file) =
        (format!("replicas=3,port={}", pods.ports.first), pods.dir.path().join("upgrade.yaml"));
    let upgrade = helm(&["template", "shop", "--is-upgrade", "--namespace", NAMESPACE, "--set", &values]);
    let objects = objects_in(upgrade.expect("helm is installed"), &file);
    validate(&file, objects.len(), "1.27");
    let job = &object(&objects, "Job", "shop-haypile-drain")["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(list(&job["env"]), &list(&pods.container()["env"])[1..]);
    std::os::unix::fs::symlink(haypile_binary(), pods.dir.path().join("haypile")).expect("it is writable");
    let mut command = pods.command(0, Path::new("env"));
    command
        .arg(format!("PATH={}:/usr/bin:/bin", pods.dir.path().display()))
        .args(list(&job["command"]).iter().map(text));
    let mut run =
        || check(command.output().expect("it runs"), "the job").matches("it can be stopped").count();
    assert_eq!(run(), 2);
    pods.stop(&[3, 4][..2 - dead.len()], "KILL");
    eventually("nothing is missed", || pods.status().contains("for table 0, 1 node may fail"));
    pods.await_data();
    // The cluster forgets a node that it has replaced.
    eventually("only the drained are listed", || {
        pods.status().matches("can be stopped").count() == 2 - dead.len()
    });
    assert_eq!(run(), 2 - dead.len(), "it can be repeated");
}
