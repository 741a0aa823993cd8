// ioredis's Cluster on a cluster of several nodes. Arguments: host, port, and `check` or `work`.
//
// `check` counts, scans and flushes keys, and reads from replicas. `work` writes and reads until its input ends. For
// each line of its input, it waits until all works, and prints how many errors it has had since the line before.
"use strict";
const assert = require("node:assert/strict");
const { once } = require("node:events");
const readline = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { isDeepStrictEqual } = require("node:util");

const [host, port, task] = [process.argv[2], Number(process.argv[3]), process.argv[4]];
const KEYS = Array.from({ length: 30 }, (_, at) => `js:${at}`).sort();
const PATIENCE_MS = 60_000;
const READS = 12;

async function connect(Redis, options) {
  const cluster = new Redis.Cluster([{ host, port }], options);
  // It tries again by itself, as when a busy machine takes over a second for CLUSTER SLOTS.
  cluster.on("error", (error) => console.error(error.message));
  await new Promise((resolve) => cluster.once("ready", resolve));
  return cluster;
}

const ofMasters = async (cluster, ask) => (await Promise.all(cluster.nodes("master").map(ask))).flat();

async function findsEachKeyOnce(cluster) {
  const scan = async (master) => (await master.scanStream({ match: "js:*", count: 1000 }).toArray()).flat();
  const found = [await ofMasters(cluster, scan), await ofMasters(cluster, (master) => master.keys("js:*"))];
  return found.every((keys) => isDeepStrictEqual(keys.sort(), KEYS));
}

// Reads a key, and says how often its primary has served it, and how often its replicas have.
async function served(Redis, cluster, key) {
  const addresses = cluster.slots[await cluster.cluster("KEYSLOT", key)];
  const nodes = addresses.map((address) => new Redis(address));
  const hits = () => Promise.all(nodes.map(async (node) => /keyspace_hits:(\d+)/.exec(await node.info("stats"))[1]));
  const before = await hits();
  // A replica that lacks the key counts no hit.
  for (let read = 0; read < READS; read++) assert.ok([key, null].includes(await cluster.get(key)));
  const [primary, ...replicas] = (await hits()).map((now, at) => now - before[at]);
  for (const node of nodes) node.disconnect();
  return [primary, replicas.reduce((sum, count) => sum + count, 0)];
}

async function check(Redis) {
  const [cluster, replicas] = [await connect(Redis), await connect(Redis, { scaleReads: "slave" })];
  for (const key of KEYS) assert.equal(await cluster.set(key, key), "OK");
  const sizes = await ofMasters(cluster, (master) => master.dbsize());
  assert.equal(sizes.reduce((sum, size) => sum + size), KEYS.length);
  assert.ok(await findsEachKeyOnce(cluster));
  for (const key of KEYS.slice(0, 6)) {
    assert.deepEqual(await served(Redis, cluster, key), [READS, 0]);
    // The replicas need a moment for the key, and after a start for their first sync.
    const deadline = Date.now() + PATIENCE_MS;
    while (!isDeepStrictEqual(await served(Redis, replicas, key), [0, READS])) assert.ok(Date.now() < deadline, key);
  }
  await ofMasters(cluster, (master) => master.flushall());
  const ordinary = new Redis({ host, port });
  assert.equal(await ordinary.dbsize(), 0);
  for (const client of [cluster, replicas, ordinary]) client.disconnect();
}

async function work(Redis) {
  const cluster = await connect(Redis);
  let [errors, deadline, hasEnded] = [0, null, false];
  const input = readline.createInterface({ input: process.stdin });
  input.on("line", () => (deadline = Date.now() + PATIENCE_MS));
  once(input, "close").then(() => (hasEnded = true));
  while (!hasEnded) {
    const isAsked = deadline !== null;
    assert.ok(!isAsked || Date.now() < deadline, "it does not find each key once");
    try {
      for (const key of KEYS) {
        const value = `${process.hrtime.bigint()}`;
        await cluster.set(key, value);
        // A primary that is killed may take its last writes with it.
        if ((await cluster.get(key)) !== value) errors++;
      }
      // The client does not retry a scan, which fails at a master that is dead or may not serve its slots.
      if (isAsked && (await findsEachKeyOnce(cluster).catch((error) => console.error(error.message)))) {
        console.log(`${errors}`);
        [errors, deadline] = [0, null];
      }
    } catch (error) {
      console.error(error.message);
      errors++;
    }
    await sleep(50);
  }
  cluster.disconnect();
}

async function main() {
  if (task === "work") return work(require("ioredis"));
  for (const name of ["ioredis", "ioredis5"]) await check(require(name));
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
