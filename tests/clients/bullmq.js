// BullMQ: results, retries, delays, priorities, schedules, rate limits, parents with children, and a worker that is
// killed. Arguments: host, port. PREFIX, if set, is that of its keys.
"use strict";
const assert = require("node:assert/strict");
const { fork } = require("node:child_process");
const { FlowProducer, Queue, QueueEvents, UnrecoverableError, Worker } = require("bullmq");

const connection = { host: process.argv[2], port: Number(process.argv[3]), maxRetriesPerRequest: null };
const shared = { connection, prefix: process.env.PREFIX ?? "bull" };
const LIMIT_MS = 60_000;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const open = [];

function opened(it) {
  it.on("error", (error) => assert.fail(error));
  open.push(it);
  return it;
}

// A queue whose jobs are done by `work`, and whose events are heard.
async function queue(name, work, options) {
  const made = opened(new Queue(name, shared));
  // By default it hears only what follows its first XREAD, and it is ready before it has sent that.
  const events = opened(new QueueEvents(name, { ...shared, lastEventId: "0-0" }));
  const worker = work && opened(new Worker(name, work, { ...shared, ...options }));
  await events.waitUntilReady();
  return { queue: made, worker, result: async (job) => (await job).waitUntilFinished(events, LIMIT_MS) };
}

async function until(holds) {
  for (const end = Date.now() + LIMIT_MS; !(await holds()); await sleep(10)) assert.ok(Date.now() < end, `${holds}`);
}

async function jobs() {
  const done = [];
  const { queue: all, worker, result } = await queue("jobs", async (job) => {
    if (job.name === "flaky" && job.attemptsMade < 2) throw new Error("again");
    if (job.name === "fails") throw new UnrecoverableError("never");
    await job.updateProgress(50);
    await job.log("a line");
    done.push(job.name);
    return job.data;
  });
  assert.equal(await result(all.add("one", 1)), 1);
  assert.equal(await result(all.add("flaky", 2, { attempts: 3, backoff: { type: "fixed", delay: 50 } })), 2);
  const failed = await all.add("fails", 3, { attempts: 3 });
  await assert.rejects(result(failed), /never/);
  assert.equal(await failed.getState(), "failed");
  const begun = Date.now();
  const delayed = await all.add("delayed", 4, { delay: 300 });
  const state = await delayed.getState();
  assert.ok(state === "delayed" || Date.now() - begun >= 300, state);
  assert.ok((await result(delayed)) === 4 && Date.now() - begun >= 300);
  assert.deepEqual((await all.getJobLogs(delayed.id)).logs, ["a line"]);

  await worker.pause();
  done.length = 0;
  for (const priority of [5, 1, 3]) await all.add(`priority ${priority}`, 0, { priority });
  await all.addBulk([{ name: "first", data: 0 }, { name: "second", data: 0 }]);
  await all.add("ahead", 0, { lifo: true });
  const counts = await all.getJobCounts("waiting", "prioritized", "completed", "failed");
  assert.deepEqual(counts, { waiting: 3, prioritized: 3, completed: 3, failed: 1 });
  worker.resume();
  await until(() => done.length === 6);
  assert.deepEqual(done, ["ahead", "first", "second", "priority 1", "priority 3", "priority 5"]);

  await all.upsertJobScheduler("often", { every: 100 }, { name: "tick", data: 0 });
  await until(() => done.filter((name) => name === "tick").length >= 3);
  assert.ok(await all.removeJobScheduler("often"));
  await worker.pause();
  await all.obliterate({ force: true });
  assert.equal(await all.count(), 0);
}

async function limits() {
  const times = [];
  const limiter = { max: 2, duration: 300 };
  const { queue: limited } = await queue("limited", async () => times.push(Date.now()), { limiter });
  // The first period begins in the server, any time before the first job reaches the worker.
  const begun = Date.now();
  await limited.addBulk([1, 2, 3, 4, 5].map((data) => ({ name: "x", data })));
  await until(() => times.length === 5);
  assert.ok(times[4] - begun >= 2 * limiter.duration - 50, `${begun}: ${times}`);
}

async function families() {
  const parents = await queue("parents", async (job) => Object.values(await job.getChildrenValues()).sort());
  await queue("children", async (job) => job.data * 10);
  const children = [1, 2, 3].map((data) => ({ name: "child", queueName: "children", data }));
  const flow = opened(new FlowProducer(shared));
  const { job } = await flow.add({ name: "parent", queueName: "parents", children });
  assert.deepEqual(await parents.result(job), [10, 20, 30]);
}

async function stalled() {
  const { queue: rescued, result } = await queue("stalled");
  const child = fork(__filename, [...process.argv.slice(2, 4), "hang"]);
  const job = await rescued.add("x", 0);
  await until(async () => (await job.getState()) === "active");
  child.kill("SIGKILL");
  opened(new Worker("stalled", async () => "rescued", { ...shared, stalledInterval: 300 }));
  assert.equal(await result(job), "rescued");
}

async function main() {
  for (const part of [jobs, limits, families, stalled]) await part();
  for (const one of open.reverse()) await one.close();
}

if (process.argv[4] === "hang") {
  // If it looked for stalled jobs, no other worker would do so for the next 30 seconds.
  new Worker("stalled", () => sleep(LIMIT_MS), { ...shared, lockDuration: 500, skipStalledCheck: true });
} else {
  main().catch((error) => {
    console.error(error);
    process.exit(1);
  });
}
