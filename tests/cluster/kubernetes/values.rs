//! The chart's values as people write them.
//!
//! Looks for: a value that is rendered, and then refused or misread by the server or the API; a refusal that does not
//! name the value.

use super::{NAMESPACE, helm, list, object, objects_in, text, validate};
use haypile_tests::harness::{Options, Server, Value};
use serde_json::{Value as Json, json};
use std::fs;
use std::process::Output;
use tempfile::TempDir;

/// Renders the chart with this values file and these further arguments.
fn template(dir: &TempDir, release: &str, values: &str, arguments: &[&str]) -> Option<Output> {
    let file = dir.path().join("values.yaml");
    fs::write(&file, values).expect("the directory is writable");
    let words = ["template", release, "--namespace", NAMESPACE, "-f", file.to_str().expect("a plain path")];
    helm(&[&words, arguments].concat())
}

/// The objects, which the API takes.
fn rendered(release: &str, values: &str, arguments: &[&str]) -> Option<Vec<Json>> {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("objects.yaml");
    let objects = objects_in(template(&dir, release, values, arguments)?, &file);
    validate(&file, objects.len(), "1.37");
    Some(objects)
}

/// Starts a server with the rendered file, and compares its parameters.
fn assert_parameters(objects: &[Json], expected: &[(&str, &str)]) {
    let config = text(&object(objects, "ConfigMap", "shop-haypile")["data"]["haypile.toml"]);
    let file = tempfile::NamedTempFile::with_suffix(".toml").expect("a file");
    fs::write(&file, config).expect("it is writable");
    let path = file.path().to_str().expect("a plain path");
    let server = Server::start(Options::shards(1).with(&["--config", path, "--admin-bind", "127.0.0.1"]));
    for (name, value) in expected {
        let reply = server.client().ask(&format!("CONFIG GET {name}"));
        assert_eq!(reply.items().get(1), Some(&Value::bulk(value)), "{name} of\n{config}");
    }
}

const VALUES_FILE: &str = r#"
replicas: "5"
registryNodes: "3"
port: "7000"
terminationGracePeriodSeconds: 1000000
image: {tag: "1.10", pullPolicy: null, pullSecrets: [{name: mine}, yours]}
storage: {size: 20000000000, className: null}
resources:
  requests: {cpu: 500m, memory: 1.5Gi, ephemeral-storage: null}
  limits: {cpu: 1.5, memory: 3e9}
seccompProfile: null
serviceAccountName: backups
service: {annotations: {internal: true}}
podAnnotations: {prometheus.io/scrape: true, prometheus.io/port: 9321, large: 10000000, gone: null}
nodeSelector: {generation: 7}
tolerations: [{key: fast, value: true, effect: NoExecute, tolerationSeconds: 3600000}, {operator: Exists}]
config:
  cores: null
  archive: null
  bind: null
  max_disk_bytes: 2Gi
  copy_bytes_per_second: 500M
  reply_max_bytes: 1e+09
  proto_max_bulk_len: 500m
  client_query_buffer_limit: 1.5Gi
  archive_backlog_bytes: 1T
  binlog_retention_bytes: 64mb
  maxmemory_clients: 48Mi
  client_output_buffer_limit: pubsub 64Mi 16Mi 60
  tracking_table_max_keys: 10000000
  slowlog_log_slower_than_us: -1
  slowlog_max_len: "77"
  cluster_copies: "5"
  cluster_rack: 7
  cluster_rebalance: off
  direct_reads: no
  tls_auth_clients: "off"
  loglevel: WARNING
  protected_mode: on
  move_connections: "no"
  replica_skip_unsupported: "true"
  admin_hosts: [a.example, "*.example"]
  userblacklist: [flushall, keys]
  userpass: "007"
  dump_prefix: "a \"b\" <c> \\ é"
"#;

#[test]
fn a_values_file_means_what_it_says() {
    let Some(objects) = rendered("shop", VALUES_FILE, &[]) else { return };
    let parameters = [
        ("max-disk-bytes", "2147483648"),
        ("copy-bytes-per-second", "500000000"),
        ("reply-max-bytes", "1000000000"),
        ("proto-max-bulk-len", "500000000"),
        ("client-query-buffer-limit", "1610612736"),
        ("archive-backlog-bytes", "1000000000000"),
        ("binlog-retention-bytes", "67108864"),
        ("maxmemory-clients", "50331648"),
        (
            "client-output-buffer-limit",
            "normal 0 0 0 slave 268435456 67108864 60 pubsub 67108864 16777216 60",
        ),
        ("tracking-table-max-keys", "10000000"),
        ("slowlog-log-slower-than", "-1"),
        ("slowlog-max-len", "77"),
        ("cluster-copies", "5"),
        ("cluster-rack", "7"),
        ("cluster-rebalance", "no"),
        ("direct-reads", "no"),
        ("tls-auth-clients", "no"),
        ("loglevel", "warning"),
        ("protected-mode", "yes"),
        ("move-connections", "no"),
        ("replica-skip-unsupported", "yes"),
        ("admin-hosts", "a.example *.example"),
        ("userblacklist", "flushall,keys"),
        ("userpass", "007"),
        ("dump-prefix", "a \"b\" <c> \\ é"),
    ];
    assert_parameters(&objects, &parameters);
    let set = &object(&objects, "StatefulSet", "shop-haypile")["spec"];
    for (path, expected) in [
        ("/replicas", json!(5)),
        ("/updateStrategy/rollingUpdate/partition", json!(0)),
        ("/volumeClaimTemplates/0/spec/resources/requests/storage", json!("20000000000")),
        ("/template/metadata/annotations/large", json!("10000000")),
        ("/template/spec/terminationGracePeriodSeconds", json!(1_000_000)),
        ("/template/spec/imagePullSecrets", json!([{"name": "mine"}, {"name": "yours"}])),
        ("/template/spec/serviceAccountName", json!("backups")),
        ("/template/spec/nodeSelector", json!({"generation": "7"})),
        ("/template/spec/tolerations/0/tolerationSeconds", json!(3_600_000)),
        ("/template/spec/containers/0/image", json!("haypile:1.10")),
        ("/template/spec/containers/0/args/0", json!("--port=7000")),
        ("/template/spec/containers/0/args/6", json!("--cluster-stop-wait-seconds=999910")),
        ("/template/spec/containers/0/resources/requests", json!({"cpu": "500m", "memory": "1.5Gi"})),
        ("/template/spec/containers/0/resources/limits", json!({"cpu": "1.5", "memory": "3000000000"})),
    ] {
        assert_eq!(set.pointer(path), Some(&expected), "{path}");
    }
}

#[test]
fn set_and_set_string_mean_the_same() {
    let values = "replicas=4,adminPort=7001,image.tag=20261231,password.secretName=1,password.key=2,\
        config.userpass=12345678901234567,config.reply_max_bytes=1e9,config.max_disk_bytes=2Gi,config.maxclients=500,\
        config.unixsocketperm=770,config.protected_mode=true,config.direct_reads=off,config.admin_hosts={a,b}";
    let [plain, strings] = ["--set", "--set-string"].map(|flag| rendered("shop", "", &[flag, values]));
    assert_eq!(plain, strings);
    let Some(objects) = plain else { return };
    let parameters = [
        ("userpass", "12345678901234567"),
        ("reply-max-bytes", "1000000000"),
        ("unixsocketperm", "770"),
        ("protected-mode", "yes"),
        ("admin-hosts", "a b"),
    ];
    assert_parameters(&objects, &parameters);
}

#[test]
fn without_config_the_pods_can_still_be_reached() {
    let Some(objects) = rendered("shop", "config: null\nresources: null", &[]) else { return };
    let config = text(&object(&objects, "ConfigMap", "shop-haypile")["data"]["haypile.toml"]);
    assert!(config.contains("\nbind = \"*\"") && config.contains("\nadmin_bind = \"0.0.0.0\""), "{config}");
}

/// During an upgrade, pods with the earlier image have the new file as well.
#[test]
fn the_default_file_has_only_parameters_of_the_first_chart() {
    let Some(objects) = rendered("shop", "", &[]) else { return };
    let config = text(&object(&objects, "ConfigMap", "shop-haypile")["data"]["haypile.toml"]);
    let keys: Vec<_> = config.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(keys, ["data_dir", "admin_bind", "bind", "cluster_consistency", "cluster_copies", "cores"]);
}

#[test]
fn the_longest_release_name_gives_valid_names() {
    let Some(objects) = rendered(&format!("{}--a", "x".repeat(50)), "", &[]) else { return };
    for object in &objects {
        let name = text(&object["metadata"]["name"]);
        let most = if object["kind"] == "StatefulSet" { 52 } else { 63 };
        assert!(name.len() <= most && !name.ends_with('-'), "{name}");
    }
    let set = objects.iter().find(|object| object["kind"] == "StatefulSet").expect("it is there");
    let variables = list(&set["spec"]["template"]["spec"]["containers"][0]["env"]);
    let url = variables.iter().find(|variable| variable["name"] == "HAYPILE_CLUSTER").expect("it is there");
    assert!(text(&url["value"]).contains(&format!("//{}-0.", text(&set["metadata"]["name"]))), "{url}");
}

#[test]
fn what_cannot_be_meant_is_refused_by_name() {
    let dir = tempfile::tempdir().expect("a directory");
    for (release, values, why) in [
        ("shop", "config: {maxmemory: 1Gi}", "config.maxmemory is no parameter"),
        ("shop", "config: {cores: 500m}", "config.cores must be a whole number from 0 to"),
        ("shop", "config: {cores: 1.5}", "config.cores must be a whole number"),
        ("shop", "config: {cluster_copies: 7}", "config.cluster_copies must be a whole number from 1 to 5"),
        ("shop", "config: {memory_budget: 50%}", "config.memory_budget must be a size"),
        ("shop", "config: {max_disk_bytes: 1e30}", "config.max_disk_bytes must be a whole number"),
        ("shop", "config: {appendfsync: yes}", "config.appendfsync must be one of everysec, always, no"),
        ("shop", "config: {protected_mode: maybe}", "config.protected_mode must be one of yes, no"),
        ("shop", "config: {userpass: 0123}", "config.userpass needs quotes"),
        ("shop", "config: {unixsocketperm: 0770}", "config.unixsocketperm needs quotes"),
        ("shop", "config: {cluster_rack: no}", "config.cluster_rack needs quotes"),
        ("shop", "image: {tag: 1.10}", "image.tag needs quotes"),
        ("shop", "nodeSelector: {kernel: 6.10}", "kernel needs quotes"),
        ("shop", "resources: {limits: {memory: 500m}}", "resources.limits.memory is 500m"),
        ("shop", "storage: {size: 10GB}", "storage.size must be a quantity"),
        ("shop", "port: \"80\"", "port must be a whole number from 1024"),
        ("shop", "config: {cluster_backup: /data/backups}", "config.cluster_backup must begin with s3://"),
        ("shop", "port: 9321", "port and adminPort must differ"),
        ("shop", "password: 12345", "password"),
        ("shop", "replicas: null", "replicas"),
        ("7", "", "must begin with a letter"),
    ] {
        let Some(output) = template(&dir, release, values, &[]) else { return };
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(why), "{values}: {said}");
    }
}

#[test]
fn scheduled_backups_get_their_location_and_credentials() {
    let values =
        "{s3SecretName: store, config: {cluster_backup: 's3://bucket/shop', cluster_backup_keep: 14}}";
    let Some(objects) = rendered("shop", values, &[]) else { return };
    let config = text(&object(&objects, "ConfigMap", "shop-haypile")["data"]["haypile.toml"]);
    assert!(config.contains("cluster_backup = \"s3://bucket/shop\"\ncluster_backup_keep = 14"), "{config}");
    let pod = &object(&objects, "StatefulSet", "shop-haypile")["spec"]["template"]["spec"];
    assert_eq!(pod["containers"][0]["envFrom"], json!([{"secretRef": {"name": "store"}}]));
}
