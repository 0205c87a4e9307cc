// A headless Chromium, driven by the DevTools protocol: as little of it as the test needs.

import { spawn } from "node:child_process";
import { mkdtempSync, readFileSync, existsSync } from "node:fs";
import { join } from "node:path";

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export async function until(what, look, patienceMs = 30_000) {
  const deadline = Date.now() + patienceMs;
  for (;;) {
    const seen = await look();
    if (seen) return seen;
    if (Date.now() > deadline) throw new Error(`waited in vain: ${what}`);
    await sleep(50);
  }
}

export class Browser {
  static async start(work) {
    const profile = mkdtempSync(join(work, "chromium-"));
    const root = process.getuid?.() === 0 ? ["--no-sandbox"] : [];
    const child = spawn(process.env.CHROMIUM, ["--headless=new", "--remote-debugging-port=0", `--user-data-dir=${profile}`, "--disable-gpu",
      "--disable-dev-shm-usage", "--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run", "--hide-scrollbars", ...root, "about:blank"], { stdio: "ignore" });
    const file = join(profile, "DevToolsActivePort");
    await until("chromium starts", () => existsSync(file) && readFileSync(file, "utf8").includes("/"), 60_000);
    const [port, path] = readFileSync(file, "utf8").trim().split("\n");
    const socket = new WebSocket(`ws://127.0.0.1:${port}${path}`);
    await new Promise((resolve, reject) => { socket.onopen = resolve; socket.onerror = reject; });
    return new Browser(child, socket);
  }

  constructor(child, socket) {
    Object.assign(this, { child, socket, next: 1, waiting: new Map(), listeners: [] });
    socket.onmessage = ({ data }) => {
      const message = JSON.parse(data);
      if (message.id === undefined) return this.listeners.forEach((hear) => hear(message));
      const { resolve, reject } = this.waiting.get(message.id);
      this.waiting.delete(message.id);
      if (message.error) reject(new Error(message.error.message));
      else resolve(message.result);
    };
  }

  send(method, params = {}, sessionId) {
    const id = this.next++;
    this.socket.send(JSON.stringify({ id, method, params, sessionId }));
    return new Promise((resolve, reject) => this.waiting.set(id, { resolve, reject }));
  }

  async page() {
    const { targetId } = await this.send("Target.createTarget", { url: "about:blank" });
    const { sessionId } = await this.send("Target.attachToTarget", { targetId, flatten: true });
    const page = new Page(this, sessionId, targetId);
    await page.prepare();
    return page;
  }

  stop() {
    this.socket.close();
    this.child.kill();
  }
}

export class Page {
  constructor(browser, session, target) {
    Object.assign(this, { browser, session, target, requests: [], problems: [] });
    browser.listeners.push((message) => {
      if (message.sessionId !== session) return;
      const { method, params } = message;
      if (method === "Network.requestWillBeSent") this.requests.push(params.request.url);
      if (method === "Runtime.exceptionThrown") this.problems.push(params.exceptionDetails.exception?.description ?? params.exceptionDetails.text);
      if (method === "Runtime.consoleAPICalled" && params.type === "error") this.problems.push(JSON.stringify(params.args));
      if (method === "Log.entryAdded" && params.entry.level === "error") this.problems.push(`${params.entry.text} ${params.entry.url ?? ""}`);
      if (method === "Page.javascriptDialogOpening") this.problems.push(`a dialog of script: ${params.message}`);
    });
  }

  send(method, params) {
    return this.browser.send(method, params, this.session);
  }

  async prepare() {
    for (const domain of ["Page", "Runtime", "Network", "Log"]) await this.send(`${domain}.enable`);
  }

  size(width, height) {
    return this.send("Emulation.setDeviceMetricsOverride", { width, height, deviceScaleFactor: 1, mobile: false });
  }

  scheme(value) {
    return this.send("Emulation.setEmulatedMedia", { features: [{ name: "prefers-color-scheme", value }, { name: "prefers-reduced-motion", value: "reduce" }] });
  }

  go(url) {
    return this.send("Page.navigate", { url });
  }

  // Runs a function in the page, with arguments that JSON can hold.
  async run(what, ...args) {
    const expression = `(${what})(...${JSON.stringify(args)})`;
    const { result, exceptionDetails } = await this.send("Runtime.evaluate", { expression, awaitPromise: true, returnByValue: true });
    if (exceptionDetails) throw new Error(exceptionDetails.exception?.description ?? exceptionDetails.text);
    return result.value;
  }

  text(selector = "main") {
    return this.run((selector) => document.querySelector(selector)?.innerText ?? "", selector);
  }

  shows(text, selector = "main", patienceMs) {
    return until(`the page shows ${text}`, async () => (await this.text(selector)).includes(text), patienceMs);
  }

  async key(key) {
    const text = key.length === 1 ? key : undefined;
    const code = { Enter: 13, Tab: 9, Escape: 27 }[key] ?? key.charCodeAt(0);
    const event = { key, text: key === "Enter" ? "\r" : text, windowsVirtualKeyCode: code };
    await this.send("Input.dispatchKeyEvent", { type: "keyDown", ...event });
    await this.send("Input.dispatchKeyEvent", { type: "keyUp", key, windowsVirtualKeyCode: code });
  }

  async picture() {
    const { data } = await this.send("Page.captureScreenshot", { format: "png" });
    return Buffer.from(data, "base64");
  }
}
