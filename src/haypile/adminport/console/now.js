// Now: the cluster in a few figures, and what the node that answers does.
import { OLD_MS, ago, bytes, duration, figures, get, micros, number, say, table } from "./base.js";

// The line of the load shows what this page has seen for so long.
const LOAD_MS = 5 * 60 * 1000;
// Where it has seen nothing for so long, the line is broken.
const GAP_MS = 10 * 1000;

// Commands a second: [when, how many].
let load = [];

export function note(node) {
  const at = performance.now();
  if (node) load.push([at, node.ops_per_second]);
  load = load.filter(([then]) => at - then < LOAD_MS);
}

function showLoad() {
  const at = performance.now();
  const most = Math.max(1, ...load.map(([, ops]) => ops));
  const since = load.length ? at - load[0][0] : 0;
  let before = -Infinity;
  const steps = load.map(([then, ops]) => {
    const [x, y] = [100 - (100 * (at - then)) / Math.max(since, 1), 39 - (37 * ops) / most];
    const step = `${then - before > GAP_MS ? "M" : "L"}${x.toFixed(1)} ${y.toFixed(1)}`;
    before = then;
    return step;
  });
  get("load").firstElementChild.setAttribute("d", steps.join(""));
  const minutes = Math.ceil(since / 60000);
  say(get("load-hint"), `Commands/s in the last ${minutes > 1 ? `${minutes} minutes` : "minute"}, at most ${number(most)}`);
}

function showCluster({ nodes, slots, moves }) {
  const there = nodes.filter((node) => node.there).length;
  const sum = (of) => slots.filter(of).reduce((all, range) => all + range.count, 0);
  const lacking = sum((range) => range.missing);
  const copied = moves.filter((move) => move.copies).reduce((sum, move) => sum + move.count, 0);
  const free = nodes.filter((node) => node.there && node.actual).map((node) => node.actual.free_bytes);
  figures(get("cluster-figures"), {
    "Nodes there": [`${there} of ${nodes.length}`, "#nodes"],
    "Slots that lack a copy": [lacking ? number(lacking) : "none", "#slots"],
    "Slots being copied": [copied ? number(copied) : "none", "#moves"],
    "Least free on a disk": [free.length ? bytes(Math.min(...free)) : "?", "#nodes"],
  });
}

function showFigures(node, age) {
  const { backup, archive, follows } = node;
  const made = backup.under_way ? "under way" : backup.ago_ms === null ? "none since the start" : ago(backup.ago_ms + age);
  const all = {
    "Commands/s": number(node.ops_per_second),
    Clients: number(node.clients),
    "Data in files": bytes(node.data_bytes),
    Log: bytes(node.log_bytes),
    "Last backup": made,
    "Up for": duration(node.up_ms + age),
  };
  if (archive) all["Archived up to"] = archive.ago_ms === null ? "nothing yet" : ago(archive.ago_ms + age);
  if (follows) all["Replica of"] = `${follows.address} (${follows.state}, ${number(follows.behind)} behind)`;
  figures(get("figures"), all);
}

function showCommands({ latency, slow }, age) {
  const over = latency.over_ms === null ? "Since the start" : `In the last ${duration(latency.over_ms)}`;
  say(get("latency-hint"), `${over}, the commands that took most time in all.`);
  const commands = latency.commands.map((of) => [of.name, number(of.calls), micros(of.p50_us), micros(of.p99_us)]);
  const columns = [["Command"], ["Calls", "number"], ["Half within", "number"], ["99 % within", "number"]];
  table(get("latency"), "latency-title", columns, commands, "There were no commands.");
  const where = {
    run: "on its core", wait: "waiting", hop: "another core", gather: "several shards", giant: "very long", ask: "all cores",
  };
  const rows = slow.map((of) => [of.name, micros(of.took_us), where[of.where] ?? of.where, ago(of.ago_ms + age)]);
  table(get("slow"), "slow-title", [["Command"], ["Took", "number"], ["Where"], ["When", "number"]], rows, "There were none.");
}

function showSpace({ memory, tables }) {
  say(get("memory-hint"), `${bytes(memory.resident_bytes ?? 0)} in use; the budget is ${bytes(memory.budget_bytes)}.`);
  const lines = memory.used.map((line) => [line.name.replaceAll("_", " "), bytes(line.bytes)]);
  table(get("memory"), "memory-title", [["For"], ["Used", "number"]], lines, "");
  const rows = tables.map((of) => [String(of.table), number(of.keys), bytes(of.bytes)]);
  table(get("space"), "space-title", [["Table"], ["Keys", "number"], ["Files", "number"]], rows, "There is no data.");
}

export function show({ cluster = null, node = null }, age) {
  get("cluster").hidden = !cluster;
  if (cluster) showCluster(cluster);
  get("node").hidden = !node;
  if (!node) return;
  showLoad();
  showFigures(node, age);
  showCommands(node, age);
  showSpace(node);
  const followers = node.followers.map((of) => {
    const heard = of.heard_ms + age;
    return [of.address, of.state, number(of.behind), { text: ago(heard), kind: heard >= OLD_MS ? "old" : "" }];
  });
  const columns = [["Replica"], ["State"], ["Records behind", "number"], ["Heard", "number"]];
  table(get("followers"), "followers-title", columns, followers, "This node has no replicas.");
}
