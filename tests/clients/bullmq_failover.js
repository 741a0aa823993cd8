// BullMQ while its server fails over: every job that was accepted is done. Arguments: host, port. It prints a line
// when jobs are flowing, and ends some jobs after its standard input has ended.
"use strict";
const assert = require("node:assert/strict");
const { Queue, Worker } = require("bullmq");

const connection = { host: process.argv[2], port: Number(process.argv[3]) };
const JOBS = 100;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const [accepted, done] = [[], new Set()];
let [next, enough] = [0, Infinity];
process.stdin.on("end", () => (enough = accepted.length + JOBS)).resume();

async function produce(queue) {
  while (accepted.length < enough) {
    const number = next++;
    try {
      await queue.add("job", number);
    } catch (error) {
      // It was under way when the primary was killed, or the election has taken long.
      assert.match(error.message, /may have run there or not|CLUSTERDOWN/);
      continue;
    }
    if (accepted.push(number) === JOBS) console.log("jobs are flowing");
  }
}

async function main() {
  // A job that the worker took as the primary died counts as stalled. By default that takes a minute.
  const options = { connection, concurrency: 8, lockDuration: 2000, stalledInterval: 1000, maxStalledCount: 100 };
  const worker = new Worker("jobs", async (job) => void done.add(job.data), options);
  worker.on("error", (error) => console.error(error.message));
  const queue = new Queue("jobs", { connection });
  await Promise.all([1, 2, 3, 4].map(() => produce(queue)));
  const missing = () => accepted.filter((number) => !done.has(number));
  for (const end = Date.now() + 90_000; missing().length > 0; await sleep(50)) {
    assert.ok(Date.now() < end, `accepted and not done: ${missing()}`);
  }
}

setTimeout(() => assert.fail("it takes too long"), 200_000);
main().then(() => process.exit(0));
