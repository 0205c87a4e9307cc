// Runs the command line, and finds ports for a cluster.

import { execFileSync } from "node:child_process";
import net from "node:net";

export function timberline(args, input) {
  return execFileSync(process.env.TIMBERLINE, args, { input, encoding: "utf8", maxBuffer: 64 << 20, stdio: ["pipe", "pipe", "pipe"] });
}
export const told = (...args) => JSON.parse(timberline([...args, "-o", "json"]));

export async function freeBase() {
  const free = (port) => new Promise((resolve) => {
    const server = net.createServer().once("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
  for (;;) {
    const base = 15_000 + Math.floor(Math.random() * 250) * 50;
    const ports = Array.from({ length: 33 }, (_, at) => free(base + at));
    if ((await Promise.all(ports)).every(Boolean)) return base;
  }
}
