// The browser of a topic's records, and the form that produces one. Both are made once and look after themselves.

import { h, show } from "./dom.js";
import { bytes, count, many, moment } from "./format.js";

const FOLLOW_EVERY_MS = 1000;
const WHOLE_BYTES = 65536;

function preview(part) {
  if (part === null) return h("span", { class: "null" }, "null");
  return [h("div", { class: "bytes" }, h("span", { class: part.hex === undefined ? "text" : "hex" }, part.text ?? part.hex)),
    part.cut && h("span", { class: "badge" }, `first ${bytes(part.text === undefined ? part.hex.length / 2 : new Blob([part.text]).size)} of ${bytes(part.size)}`)];
}

// JSON is easier to read in lines. Only what is there as a whole is tried.
function pretty(part) {
  if (part === null || part.cut || part.text === undefined || !/^\s*[[{]/.test(part.text)) return undefined;
  try {
    return JSON.stringify(JSON.parse(part.text), null, 2);
  } catch {
    return undefined;
  }
}

function part(name, value) {
  const lines = value && pretty(value);
  return h("section", null,
    h("h3", null, name, h("span", { class: "quiet" }, value === null ? "" : ` ${bytes(value.size)}${value.hex === undefined ? "" : ", not UTF-8"}`)),
    value === null ? h("p", { class: "null" }, "null") : h("pre", { class: value.hex === undefined ? "" : "hex" }, lines ?? value.text ?? value.hex.replace(/(..)/g, "$1 ")),
    value?.cut && h("p", { class: "quiet" }, `Showing the first ${bytes(WHOLE_BYTES)} of ${bytes(value.size)}. Use timberline consume to read the full value.`));
}

async function open(topic, row, context) {
  const dialog = h("dialog", { class: "record", "aria-label": `Record ${row.partition} / ${row.offset}` });
  const close = h("form", { method: "dialog" }, h("button", { autofocus: true }, "Close"));
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  show(dialog, h("h2", null, `${topic} ${row.partition} / ${row.offset}`), close);
  dialog.showModal();
  try {
    const found = await context.get(`topics/${encodeURIComponent(topic)}/records?partition=${row.partition}&offset=${row.offset}&limit=1&bytes=${WHOLE_BYTES}`);
    const record = found.records[0];
    if (!record || record.offset !== row.offset) throw new Error("the record no longer exists");
    show(dialog, h("h2", null, `${topic} ${row.partition} / ${count(row.offset)}`), h("p", { class: "quiet" }, moment(record.timestamp_ms, true)),
      part("Key", record.key), part("Value", record.value),
      record.headers_count > 0 && h("section", null, h("h3", null, many(record.headers_count, "header")),
        h("dl", { class: "headers" }, record.headers.map(([key, value]) => [h("dt", null, preview(key)), h("dd", null, preview(value))]))),
      close);
  } catch (error) {
    show(dialog, h("h2", null, `${topic} ${row.partition} / ${row.offset}`), h("p", { class: "notice bad" }, error.message), close);
  }
  close.querySelector("button").focus();
}

export function browser(data, context) {
  const topic = data.name;
  const result = h("div", { class: "result", "aria-live": "off" });
  const numbers = Array.from({ length: data.partitions_count }, (_, number) => h("option", { value: number }, number));
  const partition = h("select", { name: "partition" }, h("option", { value: "" }, "all"), numbers);
  const from = h("select", { name: "from" }, h("option", { value: "tail" }, "newest"), h("option", { value: "offset" }, "from offset"), h("option", { value: "time" }, "from time"));
  const offset = h("input", { name: "offset", type: "number", min: 0, value: 0, "aria-label": "offset" });
  const time = h("input", { name: "time", type: "datetime-local", step: 1, "aria-label": "time" });
  const limit = h("select", { name: "limit" }, [10, 50, 200].map((size) => h("option", { value: size, selected: size === 50 }, size)));
  const follow = h("input", { type: "checkbox", name: "follow" });
  const further = h("button", { type: "button", hidden: true }, "further");
  let timer;
  let next;

  const fields = () => {
    offset.hidden = from.value !== "offset";
    time.hidden = from.value !== "time";
    if (from.value === "offset" && partition.value === "") partition.value = "0";
    if (from.value === "time" && time.value === "") {
      const then = new Date(Date.now() - 900_000 - new Date().getTimezoneOffset() * 60_000);
      time.value = then.toISOString().slice(0, 19);
    }
    if (from.value !== "tail") follow.checked = false;
  };

  const rows = (found) => h("table", { class: "stack records" },
    h("thead", null, h("tr", null, ["partition / offset", "time", "key", "value"].map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", null, found.records.map((row) => h("tr", { key: `${row.partition}/${row.offset}` },
      h("th", { scope: "row" }, h("button", { class: "link", onclick: () => open(topic, row, context) }, `${row.partition} / ${row.offset}`)),
      h("td", { "data-label": "time" }, h("time", null, moment(row.timestamp_ms, true))),
      h("td", { "data-label": "key" }, preview(row.key)),
      h("td", { "data-label": "value" }, preview(row.value))))));

  const load = async (start) => {
    clearTimeout(timer);
    const query = new URLSearchParams({ limit: limit.value });
    if (partition.value !== "") query.set("partition", partition.value);
    if (start !== undefined) query.set("offset", start);
    else if (from.value === "offset") query.set("offset", offset.value || "0");
    else if (from.value === "time") query.set("time_ms", String(new Date(time.value).getTime() || 0));
    else query.set("tail", limit.value);
    try {
      const found = await context.get(`topics/${encodeURIComponent(topic)}/records?${query}`);
      const failed = found.partitions.filter((one) => one.error);
      next = partition.value !== "" && from.value !== "tail" && found.partitions[0]?.next < found.partitions[0]?.end ? found.partitions[0].next : undefined;
      further.hidden = next === undefined;
      show(result,
        failed.map((one) => h("p", { class: "notice warn" }, `Partition ${one.partition}: ${one.error}`)),
        found.partitions.length < found.partitions_count && partition.value === "" && h("p", { class: "quiet" }, `Showing the first ${found.partitions.length} of ${found.partitions_count} partitions.`),
        found.records.length === 0 ? h("p", { class: "quiet" }, "No records at this position.") : rows(found));
    } catch (error) {
      further.hidden = true;
      show(result, h("p", { class: "notice bad" }, error.message));
    }
    if (follow.checked && result.isConnected) timer = setTimeout(load, FOLLOW_EVERY_MS);
  };

  from.onchange = fields;
  partition.onchange = fields;
  follow.onchange = () => {
    if (follow.checked) from.value = "tail";
    fields();
    load();
  };
  further.onclick = () => load(next);
  fields();
  const label = (text, field) => h("label", null, h("span", null, text), field);
  return h("section", { key: "records", keep: true, class: "browser" },
    h("h2", null, "Records"),
    h("form", { class: "strip", onsubmit: (event) => { event.preventDefault(); load(); } },
      label("partition", partition), label("show", from), offset, time, label("at most", limit),
      h("label", { class: "check" }, follow, " follow"), h("button", null, "Show"), further),
    result);
}

export function form(data, context) {
  const key = h("input", { name: "key", autocomplete: "off", "aria-label": "key", placeholder: "no key" });
  const value = h("textarea", { name: "value", rows: 3, "aria-label": "value", spellcheck: "false" });
  const partition = h("input", { name: "partition", type: "number", min: 0, max: data.partitions_count - 1, placeholder: "by key", "aria-label": "partition" });
  const outcome = h("p", { role: "status", class: "quiet" });
  const send = async (event) => {
    event.preventDefault();
    const body = { value: value.value };
    if (key.value !== "") body.key = key.value;
    if (partition.value !== "") body.partition = Number(partition.value);
    try {
      const done = await context.post(`topics/${encodeURIComponent(data.name)}/records`, body);
      show(outcome, `Written: partition ${done.partition}, offset ${count(done.offset)}.`);
      value.value = "";
    } catch (error) {
      show(outcome, h("b", { class: "bad" }, error.message));
    }
  };
  const label = (text, field) => h("label", null, h("span", null, text), field);
  return h("section", { key: "produce", keep: true, class: "produce" },
    h("h2", null, "Produce a record"),
    h("form", { onsubmit: send }, h("div", { class: "strip" }, label("key", key), label("partition", partition)), label("value", value), h("div", { class: "strip" }, h("button", null, "Produce"), outcome)));
}
