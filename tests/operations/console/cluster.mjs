// Runs the command line, and finds ports for a cluster.

import { execFileSync } from "node:child_process";

export function timberline(args, input) {
  return execFileSync(process.env.TIMBERLINE, args, { input, encoding: "utf8", maxBuffer: 64 << 20, stdio: ["pipe", "pipe", "pipe"] });
}
export const told = (...args) => JSON.parse(timberline([...args, "-o", "json"]));

export const freeBase = () => Number(execFileSync("python3", ["tests/common/ports.py"], { encoding: "utf8" }));
