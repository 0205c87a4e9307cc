// The form that produces one record.

import { h, show } from "./dom.js";
import { count } from "./format.js";
import { reloadRecords } from "./records.js";

export function form(data, context) {
  const key = h("input", { name: "key", autocomplete: "off", "aria-label": "key", placeholder: "no key" });
  const value = h("textarea", { name: "value", rows: 3, "aria-label": "value", spellcheck: "false" });
  const partition = h("input", { name: "partition", type: "number", min: 0, max: data.partitions_count - 1, placeholder: "by key", "aria-label": "partition" });
  const outcome = h("p", { role: "status", class: "quiet" });
  // Set from a submission until the next edit, so that a repeated Enter writes nothing.
  let isSent = false;
  const send = async (event) => {
    event.preventDefault();
    if (isSent) return;
    isSent = true;
    const body = { value: value.value };
    if (key.value !== "") body.key = key.value;
    if (partition.value !== "") body.partition = Number(partition.value);
    try {
      const done = await context.post(`topics/${encodeURIComponent(data.name)}/records`, body);
      show(outcome, `Written: partition ${done.partition}, offset ${count(done.offset)}. Edit the record to write another.`);
      reloadRecords();
    } catch (error) {
      isSent = false;
      show(outcome, h("b", { class: "bad" }, error.message));
    }
  };
  const label = (text, field) => h("label", null, h("span", null, text), field);
  return h("section", { key: "produce", keep: true, class: "produce" },
    h("h2", null, "Produce a record"),
    h("form", { onsubmit: send, oninput: () => (isSent = false) }, h("div", { class: "strip" }, label("key", key), label("partition", partition)), label("value", value), h("div", { class: "strip" }, h("button", null, "Produce"), outcome)));
}
