"use strict";

const { spawn } = require("node:child_process");
const { join } = require("node:path");
const { createInterface } = require("node:readline");

/** @type {typeof import("./index").startBroker} */
async function startBroker({ brokers = 1, settings = {} } = {}) {
  const flags = Object.entries(settings).map(([key, value]) => `--set=${key}=${typeof value === "string" ? value : JSON.stringify(value)}`);
  // In a session of its own, the process survives a kill of the runner's process group and can clean up.
  const child = spawn(join(__dirname, "timberline"), ["server", "--ephemeral", `--brokers=${brokers}`, ...flags], { detached: true });
  let errors = "";
  child.on("error", (error) => (errors += error.message));
  child.stderr.on("data", (text) => (errors += text));
  // A failed write is reported as a missing response.
  child.stdin.on("error", () => {});
  const closed = new Promise((resolve) => child.on("close", resolve));
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();

  // The child keeps Node running only while a call waits for it, so a test that omits stop() still ends.
  const handles = [child, .../** @type {import("node:net").Socket[]} */ ([child.stdin, child.stdout, child.stderr])];
  let waiting = 0;
  /** @type {<T>(promise: Promise<T>) => Promise<T>} */
  const wait = (promise) => {
    if (waiting++ === 0) handles.forEach((handle) => handle.ref());
    return promise.finally(() => {
      if (--waiting === 0) handles.forEach((handle) => handle.unref());
    });
  };

  async function response() {
    const line = await wait(lines.next());
    if (!line.done) return JSON.parse(line.value);
    await wait(closed);
    throw new Error(errors.trim() || "the brokers are stopped");
  }

  /** @param {string} text */
  async function command(text) {
    child.stdin.write(`${text}\n`);
    const { ok, error } = await response();
    if (!ok) throw new Error(error);
  }

  const ready = await response();
  return {
    brokers: ready.kafka.split(","),
    bootstrapServers: ready.kafka,
    grpc: ready.grpc,
    http: ready.http,
    registryUrl: ready.registry_url,
    restUrl: ready.rest_url,
    dataDir: ready.data_dir,
    kill: (id = 1) => command(`kill ${Number(id)}`),
    restart: (id = 1) => command(`restart ${Number(id)}`),
    async stop() {
      child.kill();
      await wait(closed);
    },
  };
}

module.exports = { startBroker };
