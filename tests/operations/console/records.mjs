// The record browser, the group diagnosis and the layout with long names.

import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { join } from "node:path";

import { until } from "./browser.mjs";

const TOPIC = "billing-application-KSTREAM-AGGREGATE-STATE-STORE-0000000003-repartition-with-a-long-name";

export async function recordBrowser(page, open, { timberline, load, ok, HOSTILE }) {
  const rows = () => page.run(() => [...document.querySelectorAll(".records tbody tr")].map((row) => `${row.querySelector("button").textContent} ${row.className}`));
  const click = (name) => page.run((name) => document.querySelector(`.browser [name=${name}]`).click(), name);
  const submit = (fields, stops = false) => page.run((fields, stops) => {
    const form = document.querySelector(".browser form");
    for (const [name, value] of Object.entries({ key: "", value: "", header: "", from: "start", ...fields })) form.elements[name].value = value;
    form.requestSubmit();
    if (stops) form.elements.stop.click();
  }, fields, stops);
  const search = async (fields) => {
    await submit(fields);
    await page.shows("reached the end");
    return rows();
  };

  timberline(["topic", "create", TOPIC, "--partitions", "1", "--config", "cleanup.policy=compact"]);
  const records = [
    { key: "needle-json", value: `{"id":9007199254740993,"html":${JSON.stringify(HOSTILE)},"none":[]}`, headers: [{ key: "trace", value: "abc" }] },
    { key: "needle-large", value: `${"x".repeat(100_000)}at-the-end` },
    { key: "needle-binary", value_base64: "/wD+" },
    ...Array.from({ length: 15_000 }, (_, at) => ({ key: `k${at}`, value: "hay" })),
  ];
  timberline(["produce", TOPIC, "--format", "json"], records.map((record) => JSON.stringify(record)).join("\n"));
  for (const id of ["undone", "pending"]) {
    load("produce", TOPIC, "--key", `needle-${id}`, "--transactional-id", id).stdin.write(`${id}\n`);
    await until("the record", () => timberline(["consume", TOPIC, "--tail", "1", "--until-end", "--uncommitted"]).includes(id));
    if (id === "undone") timberline(["transaction", "abort", id, "--yes"]);
  }

  await open(`topics/${TOPIC}`);
  await until("the newest records without a click", async () => (await rows()).length === 50);
  assert.deepEqual((await rows()).slice(0, 3), ["0 / 15005 open", "0 / 15003 aborted", "0 / 15002 committed"]);
  assert.deepEqual(await search({ value: "at-the-end" }), ["0 / 1 committed"]);
  assert.deepEqual(await search({ header: "trace=ab", value: "<img" }), ["0 / 0 committed"]);
  assert.deepEqual(await search({ header: "trace=x" }), []);
  await submit({ key: "needle" }, true);
  await page.shows("Stopped.");
  await click("more");
  await page.shows("Scanned 15,005 records; reached the end");
  ok("records: search by key, value and header; stop and continue; aborted and open records are marked");

  const file = join(process.env.WORK, `${TOPIC}.jsonl`);
  await page.send("Page.setDownloadBehavior", { behavior: "allow", downloadPath: process.env.WORK });
  await click("export");
  await page.shows("Exported 3 records; omitted 2");
  await until("the download", () => existsSync(file) && readFileSync(file).length > 0);
  const parse = (text) => text.trim().split("\n").map((line) => JSON.parse(line));
  assert.deepEqual(parse(readFileSync(file, "utf8")), parse(timberline(["consume", TOPIC, "--count", "3", "--uncommitted", "-o", "jsonl"])));
  ok("records: the export equals `consume -o jsonl`");

  const group = `${TOPIC}-readers`;
  timberline(["group", "seek", group, "--topic", TOPIC, "--to", "beginning"]);
  await open(`groups/${group}`);
  await page.shows("The group has no members to read", ".explanation");
  await page.run(() => document.querySelector(".explanation a").click());
  await page.shows('{\n  "id": 9007199254740993,\n  "html": "<img', "dialog");
  assert.equal(await page.run(() => document.querySelectorAll("dialog img, main img").length), 0);
  await page.key("Escape");
  ok("group: the diagnosis links to the record, whose JSON is formatted without rounding");

  await open("topics");
  for (const text of ["15,006", "compacted", "KiB", group]) await page.shows(text);
  const wrapped = await page.run(() => [...document.querySelectorAll("td[data-label=offsets], td[data-label=size]")].filter((cell) => {
    const range = document.createRange();
    range.selectNodeContents(cell);
    return range.getClientRects().length > 1;
  }).length);
  assert.equal(wrapped, 0);
  assert.ok(await page.run(() => document.documentElement.scrollWidth <= innerWidth));
  ok("topics: numbers stay on one line beside long names");
  timberline(["topic", "delete", TOPIC, "--yes"]);
}
