// The pages of the schema registry, and decoded records.

import assert from "node:assert/strict";

import { until } from "./browser.mjs";

export async function schemas(page, open, { timberline, ok, HOSTILE }) {
  const subject = `${HOSTILE}/a?b#c`;
  const register = (name, fields) => timberline(["schema", "register", name, "-"], JSON.stringify({ type: "record", name: "Note", doc: HOSTILE, fields }));
  const texts = (selector) => page.run((selector) => [...document.querySelectorAll(selector)].map((one) => one.textContent.replace(/\s+/g, " ").trim()), selector);

  await open("schemas");
  await page.shows("There are no subjects");
  register(subject, [{ name: "n", type: "int" }]);
  register(subject, [{ name: "n", type: "long" }]);
  register("notes-value", [{ name: "text", type: "string" }]);
  timberline(["topic", "create", "notes", "-p", "1"]);
  timberline(["produce", "notes", "--encode"], JSON.stringify({ text: HOSTILE }));
  timberline(["produce", "notes", "--file", "-"], "\0\0\0\0cdata");

  await open("topics/notes");
  await until("the form", () => page.run(() => document.querySelector(".browser form") !== null));
  await page.run(() => document.querySelector(".browser form").requestSubmit());
  await page.shows(JSON.stringify({ text: HOSTILE }));
  await page.shows("Not decoded: schema 99");

  await open("schemas");
  await page.shows("notes-value");
  await page.run(() => document.querySelector("main tbody a").click());
  await page.shows("compatibility BACKWARD");
  await page.run(() => document.querySelector("select[name=compare]").focus());
  await page.key("1");
  await until("the comparison", async () => (await texts("main del")).length > 0);
  assert.deepEqual(await texts("main h1, main del, main ins, main img"), [subject, '- "type": "int"', '+ "type": "long"']);
  ok("schemas: records are decoded, and versions are compared as text");
}
