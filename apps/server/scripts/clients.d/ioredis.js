const { Cluster, Redis } = require("ioredis");
const assert = require("node:assert/strict");
const { run } = require("./common.js");

const [task, options, ...addresses] = process.argv.slice(2);

function connect() {
  const isOnce = options.includes("once");
  const protocol = options.includes("resp3") ? 3 : 2;
  const redisOptions = { protocol, ...(isOnce && { autoResendUnfulfilledCommands: false }) };
  const nodes = addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port }));
  const client = options.includes("cluster")
    ? new Cluster(nodes, { redisOptions, ...(isOnce && { retryDelayOnFailover: 0 }) })
    : new Redis({ ...nodes[0], ...redisOptions });
  return client.on("error", () => {});
}

const checks = {
  async values(client) {
    assert.equal(await client.set("{a}", "1"), "OK");
    assert.equal(await client.get("{a}"), "1");
    assert.equal(await client.incrby("{a}", 4), 5);
  },
  async pipeline(client) {
    const pipe = client.pipeline();
    for (let n = 0; n < 100; n++) pipe.set(`{a}${n}`, n);
    assert((await pipe.exec()).every(([error, reply]) => error === null && reply === "OK"));
  },
  async transaction(client) {
    await client.watch("{a}");
    assert.deepEqual(await client.multi().incr("{a}").incr("{a}").exec(), [[null, 6], [null, 7]]);
    await client.watch("{a}");
    await client.set("{a}", "8");
    assert.equal(await client.multi().set("{a}", "9").exec(), null);
    assert.equal(await client.get("{a}"), "8");
  },
  async scan(client) {
    const node = client.nodes ? client.nodes("master")[0] : client;
    const found = new Set();
    for await (const keys of node.scanStream({ match: "{a}?*", count: 7 })) keys.forEach((key) => found.add(key));
    assert.equal(found.size, 100);
  },
  async expiry(client) {
    await client.set("{a}", "1", "PX", 50);
    assert((await client.pttl("{a}")) <= 50);
    while (await client.exists("{a}"));
  },
  async binary(client) {
    const every = Buffer.from(Array.from({ length: 256 }, (_, n) => n));
    await client.set(every, every);
    assert.deepEqual(await client.getBuffer(every), every);
  },
  async errors(client) {
    await client.set("{a}", "text");
    await assert.rejects(client.incr("{a}"), /not an integer/);
  },
};

run(task, connect, checks);
