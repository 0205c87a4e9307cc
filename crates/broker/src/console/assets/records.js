// The record browser of a topic's page. It is created once and is not affected by live updates.

import { h, show } from "./dom.js";
import { many, moment } from "./format.js";
import { openRecord, preview, recordsPath, stateBadge } from "./record.js";
import { Scan } from "./search.js";

const FOLLOW_INTERVAL_MS = 1000;

const label = (text, field) => h("label", null, h("span", null, text), field);
const option = (value, text) => h("option", { value }, text);

function table(topic, records, context) {
  return h("table", { class: "stack records" },
    h("thead", null, h("tr", null, ["partition / offset", "time", "key", "value"].map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", null, records.map((row) => h("tr", { key: `${row.partition}/${row.offset}`, class: row.state },
      h("th", { scope: "row" }, h("button", { class: "link", onclick: () => openRecord(topic, row, context) }, `${row.partition} / ${row.offset}`), stateBadge(row)),
      h("td", { "data-label": "time" }, h("time", null, moment(row.timestamp_ms, true))),
      h("td", { "data-label": "key" }, preview(row.key)),
      h("td", { "data-label": "value" }, preview(row.value))))));
}

// Saves whole records in log order. Aborted and open ones are omitted, because producing the file would commit them.
async function download(topic, records, context, signal) {
  const committed = records.filter((row) => row.state === "committed").sort((a, b) => a.partition - b.partition || a.offset - b.offset);
  const lines = [];
  for (const { partition, offset } of committed) {
    lines.push(JSON.stringify(await context.get(`${recordsPath(topic)}/${partition}/${offset}`, signal)), "\n");
  }
  const href = URL.createObjectURL(new Blob(lines, { type: "application/x-ndjson" }));
  h("a", { href, download: `${topic}.jsonl` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
  const omitted = records.length - committed.length;
  return `Exported ${many(committed.length, "record")}${omitted > 0 ? `; omitted ${omitted} from aborted or open transactions` : ""}.`;
}

export function browser(data, context) {
  const topic = data.name;
  const result = h("div", { class: "result", "aria-live": "off" });
  const status = h("span", { class: "quiet", role: "status" });
  const numbers = [...Array(data.partitions_count).keys()];
  const partition = h("select", { name: "partition" }, option("", "all"), numbers.map((number) => option(number, number)));
  const from = h("select", { name: "from" }, option("tail", "newest"), option("start", "from beginning"), option("offset", "from offset"), option("time", "from time"));
  const offset = h("input", { name: "offset", type: "number", min: 0, value: 0, "aria-label": "offset" });
  const time = h("input", { name: "time", type: "datetime-local", step: 1, "aria-label": "time" });
  const limit = h("select", { name: "limit" }, [10, 50, 200].map((size) => h("option", { value: size, selected: size === 50 }, size)));
  const follow = h("input", { type: "checkbox", name: "follow" });
  const filters = [["key", "contains"], ["value", "contains"], ["header", "name=text"]].map(([name, placeholder]) =>
    h("input", { type: "search", name, placeholder, maxlength: 1000, autocomplete: "off" }));
  const [more, stop, save] = [["more", "Continue"], ["stop", "Stop"], ["export", "Export JSON lines"]].map(([name, text]) =>
    h("button", { type: "button", name, hidden: true }, text));
  let records = [];
  let scan, controller, timer;

  const filled = () => Object.fromEntries(filters.filter((input) => input.value !== "").map((input) => [input.name, input.value]));
  const updateFields = () => {
    offset.hidden = from.value !== "offset";
    time.hidden = from.value !== "time";
    if (from.value === "offset" && partition.value === "") partition.value = "0";
    if (from.value === "time" && time.value === "") {
      time.value = new Date(Date.now() - 900_000 - new Date().getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
    }
    if (from.value !== "tail") follow.checked = false;
  };
  const display = (found, errors) => {
    records = found;
    show(result, errors.slice(0, 5).map((text) => h("p", { class: "notice warn" }, text)),
      records.length === 0 ? h("p", { class: "quiet" }, "No records found.") : table(topic, records, context));
  };

  // Runs one task at a time. The task returns the status text.
  const run = async (task) => {
    clearTimeout(timer);
    controller?.abort();
    const { signal } = (controller = new AbortController());
    const get = (query) => {
      if (!result.isConnected) controller.abort();
      return context.get(`${recordsPath(topic)}?${new URLSearchParams(query)}`, signal);
    };
    [stop.hidden, more.hidden] = [follow.checked, true];
    const outcome = await task(get, signal).catch((error) => (signal.aborted ? `Stopped. ${status.textContent}` : h("b", { class: "bad" }, error.message)));
    if (signal !== controller.signal) return;
    show(status, outcome);
    [stop.hidden, more.hidden, save.hidden] = [true, !scan?.pending.length, records.length === 0];
    if (follow.checked && result.isConnected) timer = setTimeout(load, FOLLOW_INTERVAL_MS);
  };
  const list = (position) => async (get) => {
    const found = await get({ ...position, ...filled(), ...(partition.value !== "" && { partition: partition.value }), limit: limit.value });
    display(found.records, found.partitions.filter((range) => range.error).map((range) => `Partition ${range.partition}: ${range.error}`));
    const isPartial = partition.value === "" && found.partitions.length < found.partitions_count;
    return [isPartial && `Showing the first ${found.partitions.length} of ${found.partitions_count} partitions. `,
      Object.keys(filled()).length > 0 && `Searched the newest ${many(found.scanned, "record")}.`];
  };
  const search = async (get, signal) => {
    const progress = () => `Scanned ${many(scan.scanned, "record")}; ${scan.pending.length === 0 ? "reached the end" : `${many(scan.pending.length, "partition")} unfinished`}.`;
    show(status, progress());
    await scan.run(get, Number(limit.value), signal, (found) => {
      display(found, scan.errors);
      show(status, progress());
    });
    return progress();
  };
  function load() {
    const position = { tail: { tail: limit.value }, start: { start: true }, offset: { offset: offset.value || 0 }, time: { time_ms: new Date(time.value).getTime() || 0 } }[from.value];
    const isList = from.value === "tail" || (partition.value === "" && Object.keys(filled()).length === 0);
    scan = isList ? undefined : new Scan(partition.value === "" ? numbers : [partition.value], position, filled());
    if (!follow.checked) {
      records = [];
      show(result);
    }
    return run(isList ? list(position) : search);
  }

  from.onchange = partition.onchange = updateFields;
  follow.onchange = () => {
    if (follow.checked) from.value = "tail";
    updateFields();
    load();
  };
  for (const input of filters) {
    // A search covers the whole topic unless the user narrows it.
    input.oninput = () => {
      if (from.value === "tail" && !follow.checked) from.value = "start";
    };
  }
  more.onclick = () => run(search);
  stop.onclick = () => controller.abort();
  save.onclick = () => run((_, signal) => download(topic, records, context, signal));

  const isLinked = context.query.has("offset");
  if (isLinked) [from.value, partition.value, offset.value] = ["offset", context.query.get("partition"), context.query.get("offset")];
  updateFields();
  // Each live update builds a new browser, but only the first is added to the page.
  queueMicrotask(async () => {
    if (!result.isConnected) return;
    await load();
    const linked = isLinked && result.isConnected && records.find((row) => row.state !== "aborted");
    if (!linked) return;
    result.scrollIntoView();
    openRecord(topic, linked, context);
  });
  return h("section", { key: "records", keep: true, class: "browser" },
    h("h2", null, "Records"),
    h("form", { onsubmit: (event) => { event.preventDefault(); load(); } },
      h("div", { class: "strip" }, label("partition", partition), label("show", from), offset, time, label("at most", limit), h("label", { class: "check" }, follow, " follow")),
      h("div", { class: "strip" }, filters.map((input) => label(input.name, input))),
      h("div", { class: "strip" }, h("button", null, "Show"), more, stop, save, status)),
    result);
}
