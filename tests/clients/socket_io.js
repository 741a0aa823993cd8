// Two Socket.IO servers that share their clients through the Redis adapter, on its defaults. Arguments: host, port.
// OTHER_PORT, if set, is the port that the second server uses.
"use strict";
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const { createClient } = require("redis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

// A server, and a client of it that is in the room of this name.
async function pair(port, room) {
  const publisher = await createClient({ url: `redis://${process.argv[2]}:${port}` }).connect();
  const subscriber = await publisher.duplicate().connect();
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on("connection", (socket) => socket.join(room));
  server.on("name", (answer) => answer(room));
  const client = io(`http://127.0.0.1:${http.address().port}`);
  client.on("name", (answer) => answer(room));
  await once(client, "connect");
  // The reply comes after those to the adapter's subscriptions.
  await subscriber.ping();
  return { server, client };
}

async function main() {
  const first = await pair(process.argv[3], "first");
  const second = await pair(process.env.OTHER_PORT ?? process.argv[3], "second");
  for (const [one, other, room] of [[first, second, "second"], [second, first, "first"]]) {
    assert.equal(await one.server.sockets.adapter.serverCount(), 2);
    const sockets = await one.server.fetchSockets();
    assert.deepEqual(sockets.map((socket) => socket.id).sort(), [first.client.id, second.client.id].sort());
    const heard = once(other.client, "news");
    one.server.to(room).emit("news", Buffer.from([0, 255]));
    assert.deepEqual([...(await heard)[0]], [0, 255]);
    assert.deepEqual((await one.server.timeout(60_000).emitWithAck("name")).sort(), ["first", "second"]);
    assert.deepEqual(await one.server.serverSideEmitWithAck("name"), [room]);
  }
  const gone = once(second.client, "disconnect");
  first.server.in("second").disconnectSockets();
  await gone;
}

setTimeout(() => assert.fail("it takes too long"), 120_000);
main().then(() => process.exit(0));
