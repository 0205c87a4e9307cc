// The installed npm package. `run` checks that nothing remains.
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { test } from "node:test";
import { startBroker } from "timberline-testing";

test("errors have their cause, also for concurrent commands", async () => {
  await assert.rejects(startBroker({ settings: { "num.partitions": 1 } }), /kafka.partitions/);
  const broker = await startBroker({ settings: { "kafka.auto_create_topics": false } });
  await Promise.all([broker.kill(), assert.rejects(broker.kill(2), /no broker 2/), broker.restart()]);
  assert.equal((await fetch(`http://${broker.http}/readyz`)).status, 200);
  await broker.stop();
  await broker.stop();
  assert.ok(!existsSync(broker.dataDir));
  await assert.rejects(broker.restart(), /stopped/);
});

test("a program may end or be killed without stop()", () => {
  const run = (/** @type {string} */ then) =>
    spawnSync(process.execPath, ["-e", `require("timberline-testing").startBroker().then(() => ${then})`], { timeout: 60_000 });
  assert.equal(run("process.exitCode = 7").status, 7);
  assert.equal(run("process.kill(process.pid, 9)").signal, "SIGKILL");
});
