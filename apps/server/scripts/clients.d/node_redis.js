const { createClient, createCluster, RESP_TYPES, WatchError } = require("redis");
const assert = require("node:assert/strict");
const { run } = require("./common.js");

const [task, options, ...addresses] = process.argv.slice(2);
const nodes = addresses.map((address) => ({ url: `redis://${address}` }));
const RESP = options.includes("resp3") ? 3 : 2;

function connect() {
  const settings = options.includes("once") ? { topologyRefreshOnReconnectionAttemptStrategy: 100 } : {};
  const client = options.includes("cluster")
    ? createCluster({ rootNodes: nodes, RESP, ...settings })
    : createClient({ ...nodes[0], RESP });
  return client.on("error", () => {}).connect();
}

const checks = {
  async values(client) {
    assert.equal(await client.set("{a}", "1"), "OK");
    assert.equal(await client.get("{a}"), "1");
    assert.equal(await client.incrBy("{a}", 4), 5);
  },
  async pipeline(client) {
    const numbers = Array.from({ length: 100 }, (_, n) => n);
    const replies = await Promise.all(numbers.map((n) => client.set(`{a}${n}`, n.toString())));
    assert(replies.every((reply) => reply === "OK"));
  },
  async transaction(client) {
    // A cluster client has no WATCH of its own.
    const node = client.masters ? await client.nodeClient(client.masters[0]) : client;
    await node.watch("{a}");
    assert.deepEqual(await node.multi().incr("{a}").incr("{a}").exec(), [6, 7]);
    await node.watch("{a}");
    await client.set("{a}", "8");
    await assert.rejects(node.multi().set("{a}", "9").exec(), WatchError);
    assert.equal(await client.get("{a}"), "8");
  },
  async scan(client) {
    const node = client.masters ? await client.nodeClient(client.masters[0]) : client;
    const found = new Set();
    for await (const keys of node.scanIterator({ MATCH: "{a}?*", COUNT: 7 })) keys.forEach((key) => found.add(key));
    assert.equal(found.size, 100);
  },
  async expiry(client) {
    await client.set("{a}", "1", { expiration: { type: "PX", value: 50 } });
    assert((await client.pTTL("{a}")) <= 50);
    while (await client.exists("{a}"));
  },
  async binary(client) {
    const every = Buffer.from(Array.from({ length: 256 }, (_, n) => n));
    await client.set(every, every);
    const buffers = client.withTypeMapping({ [RESP_TYPES.BLOB_STRING]: Buffer });
    assert.deepEqual(await buffers.get(every), every);
  },
  async errors(client) {
    await client.set("{a}", "text");
    await assert.rejects(client.incr("{a}"), /not an integer/);
  },
};

run(task, connect, checks);
