// A user of the console who has only a keyboard.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";

import { until } from "./browser.mjs";

const TABS_MAX = 120;

export class User {
  static async logIn(browser, address, name, password) {
    const page = await browser.page();
    await page.send("Security.setIgnoreCertificateErrors", { ignore: true });
    await page.send("Emulation.setFocusEmulationEnabled", { enabled: true });
    await page.scheme("light");
    // The browser remembers these credentials, as after its prompt.
    await page.go(`https://${name}:${password}@${address}/console/api/visitor`);
    await page.go(`https://${address}/console/`);
    await page.shows(name, "#user");
    return Object.assign(new User(), { page, url: `https://${address}/console/` });
  }

  // Presses Tab until the control with this text or label has the focus.
  async reach(name) {
    await this.page.shows(name, "body");
    const focused = () => this.page.run(() => (document.activeElement.labels?.[0]?.querySelector("span") ?? document.activeElement).textContent);
    for (let presses = 0; (await focused()) !== name; presses += 1) {
      assert.ok(presses < TABS_MAX, `Tab does not reach ${name}`);
      await this.page.key("Tab");
    }
  }

  async press(name) {
    await this.reach(name);
    await this.page.key("Enter");
  }

  async type(name, text) {
    await this.reach(name);
    await this.page.send("Input.insertText", { text });
  }

  async choose(name, letter) {
    await this.reach(name);
    await this.page.key(letter);
  }

  async open(digit, title, item) {
    await this.page.key("Escape");
    await this.page.key(digit);
    await this.page.shows(title, "h1");
    if (item === undefined) return;
    await this.press(item);
    await this.page.shows(item, "h1");
  }

  // Checks the layout. SCREENSHOTS names a directory for a picture.
  async look(name) {
    const overflowing = await this.page.run(() => [...document.querySelectorAll("html, dialog")].filter((one) => one.scrollWidth > one.clientWidth).length);
    assert.equal(overflowing, 0, `${name} scrolls sideways`);
    assert.equal(await this.page.run(() => document.querySelectorAll("main img, dialog img").length), 0);
    if (process.env.SCREENSHOTS) writeFileSync(`${process.env.SCREENSHOTS}/${await this.page.run(() => innerWidth)}-${name}.png`, await this.page.picture());
  }

  // Fills in an action's form, and returns the command of its preview.
  async preview(button, fields, expected) {
    await this.press(button);
    for (const [name, text] of Object.entries(fields ?? {})) await this.type(name, text);
    if (fields) await this.press("Preview");
    await this.page.shows(expected, "dialog");
    await this.look(button);
    return this.page.text(".command");
  }

  async confirm(expected) {
    await this.press("Confirm");
    await this.page.shows(expected, "dialog");
    await this.page.key("Escape");
    await until("the dialog closes", () => this.page.run(() => !document.querySelector("dialog")));
  }

  // Returns the status and the body of a request to the console's API.
  request(path, body) {
    return this.page.run(async (path, body) => {
      const headers = { "content-type": "application/json", "x-timberline-console": "write" };
      const response = await fetch(`/console/api/${path}`, body && { method: "POST", headers, body: JSON.stringify(body) });
      return [response.status, await response.json()];
    }, path, body);
  }
}
