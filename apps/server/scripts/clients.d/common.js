// Carries out a task of apps/server/scripts/clients.
async function run(task, connect, checks) {
  const client = await connect();
  if (task === "basics") {
    for (const [name, check] of Object.entries(checks)) {
      await check(client).catch((e) => console.log(`${name}: ${e.name}: ${e.message.split("\n")[0]}`));
    }
    process.exit();
  }
  for (;;) {
    try {
      console.log(await client.incr("n"));
    } catch (e) {
      console.log(`${e.name}: ${e.message}`);
      await new Promise((resume) => setTimeout(resume, 50));
    }
  }
}

module.exports = { run };
