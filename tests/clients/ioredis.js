// ioredis, in both protocols: pipelines, transactions, scripts, pub/sub, streams, scans and what it asks a server
// when it connects. Arguments: host, port.
"use strict";
const assert = require("node:assert/strict");
const { once } = require("node:events");

const [host, port] = [process.argv[2], Number(process.argv[3])];
const turn = () => new Promise(setImmediate);

async function transactions(make) {
  const [redis, other] = [make(), make()];
  const set = await redis.multi().set("a", 1).incr("a").hset("h", { x: 1, y: 2 }).hgetall("h").exec();
  assert.deepEqual(set, [[null, "OK"], [null, 2], [null, 2], [null, { x: "1", y: "2" }]]);
  // One command fails, the others count.
  const [[none, one], [error]] = await redis.multi().set("text", "x").incr("text").exec();
  assert.deepEqual([none, one, error.message], [null, "OK", "ERR value is not an integer or out of range"]);
  await assert.rejects(redis.multi().set("a").get("a").exec(), /EXECABORT/);
  await redis.watch("a", "b");
  await other.set("b", 1);
  assert.equal(await redis.multi().set("a", 5).exec(), null);
  assert.equal(await redis.get("a"), "2");
  // Without a pipeline, each command is sent by itself.
  await redis.multi({ pipeline: false });
  assert.equal(await redis.set("a", 7), "QUEUED");
  assert.deepEqual(await redis.exec(), [[null, "OK"]]);
  const piped = redis.pipeline();
  for (let at = 0; at < 500; at++) piped.set(`p:${at}`, at).get(`p:${at}`);
  const replies = await piped.exec();
  assert.deepEqual(replies, Array.from({ length: 1000 }, (_, at) => [null, at % 2 ? `${(at - 1) / 2}` : "OK"]));
}

async function scripts(make) {
  const redis = make({ keyPrefix: "pre:" });
  const lua = `local function add(key) return redis.call('incrby', key, ARGV[1]) end
               return {KEYS[1], add(KEYS[1]), add(KEYS[2])}`;
  redis.defineCommand("add", { numberOfKeys: 2, lua });
  assert.deepEqual(await redis.add("n", "m", 3), ["pre:n", 3, 3]);
  // A pipeline must not fail because the server has forgotten the script.
  await redis.script("FLUSH");
  assert.deepEqual((await redis.pipeline().add("n", "m", 3).exec())[0][1], ["pre:n", 6, 6]);
  assert.deepEqual(await redis.multi().add("n", "m", 3).get("m").exec(), [[null, ["pre:n", 9, 9]], [null, "9"]]);
  await assert.rejects(redis.eval("return redis.error_reply('MINE no')", 0), { message: "MINE no" });
  const replies = await redis.evalBuffer("return {1, 'a', false, {ok = 'fine'}}", 0);
  assert.deepEqual(replies, [1, Buffer.from("a"), null, Buffer.from("fine")]);
}

async function subscribers(make) {
  const [sub, pub] = [make(), make()];
  const got = [];
  sub.on("message", (channel, message) => got.push([channel, message]));
  sub.on("pmessage", (pattern, channel, message) => got.push([pattern, channel, message]));
  assert.equal(await sub.subscribe("news", "other"), 2);
  assert.equal(await sub.psubscribe("n*"), 3);
  assert.equal(await pub.publish("news", "one"), 2);
  // A connection that was lost subscribes again.
  const id = (await pub.client("LIST")).match(/id=(\d+) .*sub=2 psub=1/)[1];
  // It may be back before all cores have answered CLIENT KILL.
  await Promise.all([once(sub, "ready"), pub.client("KILL", "ID", id)]);
  while ((await pub.pubsub("NUMSUB", "news"))[1] !== 1 || (await pub.pubsub("NUMPAT")) !== 1) await turn();
  await pub.publish("news", "two");
  while (got.length < 4) await turn();
  assert.deepEqual(got, [["news", "one"], ["n*", "news", "one"], ["news", "two"], ["n*", "news", "two"]]);
  await sub.unsubscribe("news", "other");
  await sub.punsubscribe("n*");
  assert.equal(await sub.get("none"), null);
}

async function waiting(make) {
  const [redis, other] = [make(), make()];
  const popped = redis.blpop("list", "list2", 5);
  const read = make().xread("BLOCK", 5000, "STREAMS", "stream", "$");
  while (!(await other.client("LIST")).includes("cmd=xread")) await turn();
  await other.rpush("list2", "x");
  assert.deepEqual(await popped, ["list2", "x"]);
  const id = await other.xadd("stream", "*", "f", "v");
  assert.deepEqual(await read, [["stream", [[id, ["f", "v"]]]]]);
  await other.xgroup("CREATE", "stream", "g", "0");
  const grouped = await other.xreadgroup("GROUP", "g", "c", "COUNT", 1, "STREAMS", "stream", ">");
  assert.deepEqual(grouped, [["stream", [[id, ["f", "v"]]]]]);
  assert.equal(await other.xack("stream", "g", id), 1);
}

async function scans(make) {
  const redis = make();
  const keys = new Set();
  for await (const found of redis.scanStream({ match: "p:*", count: 100 })) found.forEach((key) => keys.add(key));
  assert.equal(keys.size, 500);
  const fields = [];
  for await (const found of redis.hscanStream("h")) fields.push(...found);
  assert.deepEqual(fields.sort(), ["1", "2", "x", "y"]);
  await redis.zadd("z", 1.5, "a", "-inf", "b");
  assert.deepEqual(await redis.zrange("z", 0, -1, "WITHSCORES"), ["b", "-inf", "a", "1.5"]);
  assert.equal(await redis.zscore("z", "a"), "1.5");
}

async function others(make) {
  const redis = make({ db: 3, enableAutoPipelining: true, connectionName: "mine" });
  const together = [redis.set("a", 1), redis.get("a"), redis.mget("a", "b")];
  assert.deepEqual(await Promise.all(together), ["OK", "1", ["1", null]]);
  assert.equal(await redis.client("GETNAME"), "mine");
  // The monitor gets a connection of its own, and must not see the handshake of this one.
  const idle = make();
  await idle.ping();
  const monitor = await idle.monitor();
  const seen = once(monitor, "monitor");
  await redis.set("watched", "x");
  assert.deepEqual((await seen)[1], ["set", "watched", "x"]);
  monitor.disconnect();
  await assert.rejects(redis.call("NOSUCH", "a"), /ERR unknown command 'NOSUCH', with args beginning with: 'a' $/);
  await redis.flushdb();
  assert.equal(await redis.dbsize(), 0);
}

async function main() {
  for (const [name, options] of [["ioredis", { protocol: 3 }], ["ioredis", { protocol: 2 }], ["ioredis5", {}]]) {
    const Redis = require(name);
    const open = [];
    const make = (more) => {
      const redis = new Redis({ host, port, ...options, ...more });
      open.push(redis);
      return redis;
    };
    await make().flushall();
    for (const part of [transactions, scripts, subscribers, waiting, scans, others]) await part(make);
    for (const redis of open) redis.disconnect();
  }
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
