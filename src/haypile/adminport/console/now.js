// Now: the totals, the cluster in a few figures, and what the node that answers does.
import { OLD_MS, ago, bytes, duration, figures, get, localTimes, micros, number, say, sentence, table } from "./base.js";
import * as totals from "./totals.js";

function transactions({ distributed_transactions: all, distributed_retries: retries, distributed_in_doubt: inDoubt }) {
  return { "Transactions over nodes": `${number(all)} (retries: ${number(retries)}; in doubt: ${number(inDoubt)})` };
}

function showCluster({ nodes, slots, moves, reports, registry, tables }, sums) {
  // That it is switched off is no news, and is said under Moves only.
  const balancing = reports.filter((line) => /^automatic rebalancing (?!is off)/.test(line));
  say(get("balancing"), balancing.map((line) => sentence(localTimes(line))).join(" "));
  const there = nodes.filter((node) => node.there).length;
  const sum = (of) => slots.filter(of).reduce((all, range) => all + range.count, 0);
  const lacking = sum((range) => range.missing);
  const copied = moves.filter((move) => move.copies).reduce((sum, move) => sum + move.count, 0);
  const [weakest] = tables.flatMap((of) => of.may_fail ?? []).sort((a, b) => a.nodes - b.nodes || a.racks - b.racks);
  figures(get("cluster-figures"), {
    "Nodes there": [`${there} of ${nodes.length}`, "#nodes"],
    ...(registry.may_fail && { "For the registry": [registry.may_fail.text, "#nodes"] }),
    ...(weakest && { "For the weakest table": [weakest.text, "#tables"] }),
    "Slots that lack a copy": [lacking ? number(lacking) : "none", "#slots"],
    "Slots being copied": [copied ? number(copied) : "none", "#moves"],
    ...(sums && transactions(sums)),
  });
}

function showFigures(node, age) {
  const { backup, archive, follows, damage, disk_writes: written } = node;
  const since = (ms, none) => (ms === null ? none : ago(ms + age));
  const made = backup.under_way ? "under way" : since(damage.good_backup_ago_ms, "none so far");
  const all = { "Up for": duration(node.up_ms + age), "Last backup": made };
  all["Last scrub"] = since(damage.scrub_ago_ms, "not yet") + (damage.scrub_state === "idle" ? "" : `, now ${damage.scrub_state}`);
  if (written) {
    const each = written.amplification === null ? "" : ` (${written.amplification.toFixed(1)} for each byte from clients)`;
    all["Written to disk"] = bytes(written.bytes) + each;
  }
  if (archive) all["Archived up to"] = archive.ago_ms === null ? "nothing yet" : ago(archive.ago_ms + age);
  if (follows) all["Replica of"] = `${follows.address} (${follows.state}, ${number(follows.behind)} behind)`;
  figures(get("figures"), all);
}

function showCommands({ latency, slow }, age, cluster) {
  const over = latency.over_ms === null ? "Since the start" : `In the last ${duration(latency.over_ms)}`;
  say(get("latency-hint"), `${over}, the commands that took most time in all.`);
  const commands = latency.commands.map((of) => [of.name, number(of.calls), micros(of.p50_us), micros(of.p99_us)]);
  const columns = [["Command"], ["Calls", "number"], ["Half within", "number"], ["99 % within", "number"]];
  table(get("latency"), "latency-title", columns, commands, "There were no commands.");
  const hop = cluster ? "another core or node" : "another core";
  const where = {
    run: "on its core", wait: "waiting", hop, gather: "several shards", giant: "very long", ask: "all cores",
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

function showDisks({ disks, disks_activity }) {
  get("disks-section").hidden = disks.length === 0;
  say(get("disks-hint"), disks_activity ? sentence(disks_activity) : "Nothing is being moved.");
  const rows = disks.map((of) => {
    const state = { text: of.state, kind: of.state === "ok" ? "" : "differs" };
    return [of.path, state, number(of.shards), ...[of.file_bytes, of.log_bytes, of.free_bytes, of.size_bytes].map((size) => bytes(size))];
  });
  const numbers = ["Shards", "Data files", "Log", "Free", "Size"].map((title) => [title, "number"]);
  table(get("disks"), "disks-title", [["Disk"], ["State"], ...numbers], rows, "");
}

export function show({ totals: sums = null, cluster = null, node = null }, age, about) {
  get("totals").hidden = !sums;
  say(get("totals-title"), cluster ? "The cluster" : "This node");
  get("cluster-figures").hidden = !cluster;
  if (cluster) showCluster(cluster, sums);
  if (sums) totals.show({ totals: sums, cluster, node }, about);
  get("node").hidden = !node;
  get("node-title").hidden = Boolean(sums) && !cluster;
  if (!node) return;
  say(get("space-hint"), `Estimates. The files lack what is still in memory and in the log${cluster ? ", and include this node's replicas; the keys are those of which it is the primary" : ""}.`);
  showFigures(node, age);
  showCommands(node, age, cluster);
  showSpace(node);
  showDisks(node);
  const followers = node.followers.map((of) => {
    const heard = of.heard_ms + age;
    return [of.address, of.state, number(of.behind), { text: ago(heard), kind: heard >= OLD_MS ? "old" : "" }];
  });
  const columns = [["Replica"], ["State"], ["Records behind", "number"], ["Heard", "number"]];
  table(get("followers"), "followers-title", columns, followers, "This node has no replicas.");
}
