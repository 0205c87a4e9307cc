// Displays one record. Its content only ever becomes text nodes.

import { h, show } from "./dom.js";
import { bytes, count, many, moment } from "./format.js";

const WHOLE_BYTES = 65536;
const INDENT_MAX = 20;

export const recordsPath = (topic) => `topics/${encodeURIComponent(topic)}/records`;

export function stateBadge(record) {
  if (record.state === "aborted") return h("span", { class: "badge bad", title: "The record's transaction was aborted" }, "aborted");
  return record.state === "open" && h("span", { class: "badge warn", title: "The record's transaction is still open" }, "open");
}

// Without a decoded form, splits off a schema registry's prefix: a zero byte and a 32-bit schema ID. Only JSON after it is certain enough.
function content(part) {
  if (part.decoded) return { text: part.decoded.json, kind: "text", schema: part.decoded.schema_id };
  const plain = { text: part.text ?? part.hex, kind: part.hex === undefined ? "text" : "hex" };
  if (!plain.text.startsWith(part.hex === undefined ? "\0" : "00")) return plain;
  const raw = part.hex === undefined ? new TextEncoder().encode(part.text) : Uint8Array.from(part.hex.match(/../g), (byte) => parseInt(byte, 16));
  const text = new TextDecoder().decode(raw.subarray(5));
  return /^(\{\s*"|\[\s*\{)/.test(text) ? { text, kind: "text", schema: new DataView(raw.buffer).getUint32(1) } : plain;
}

const schemaBadge = (schema) => schema !== undefined && h("span", { class: "badge" }, `schema ${schema}`);
const decodingError = (part) => part.decoding_error && h("div", { class: "quiet explanation" }, `Not decoded: ${part.decoding_error}`);

export function preview(part) {
  if (part === null) return h("span", { class: "null" }, "null");
  const { text, kind, schema } = content(part);
  const shown = part.text === undefined ? part.hex.length / 2 : new Blob([part.text]).size;
  return [h("div", { class: "bytes" }, h("span", { class: kind }, text)), schemaBadge(schema),
    (part.decoded ?? part).cut && h("span", { class: "badge" }, part.decoded ? "truncated" : `first ${bytes(shown)} of ${bytes(part.size)}`),
    decodingError(part)];
}

// Indents valid JSON token by token. Serializing the parsed value would round large numbers and drop duplicate keys.
export function indented(text) {
  try {
    if (typeof JSON.parse(text) !== "object") return text;
  } catch {
    return text;
  }
  let depth = 0;
  const newline = (change) => `\n${"  ".repeat(Math.min((depth += change), INDENT_MAX))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    return token === ":" ? ": " : token.trim();
  });
}

function section(name, part) {
  if (part === null) return h("section", null, h("h3", null, name), h("p", { class: "null" }, "null"));
  const { text, kind, schema } = content(part);
  return h("section", null,
    h("h3", null, name, h("span", { class: "quiet" }, ` ${bytes(part.size)}${kind === "hex" ? ", not UTF-8" : ""}`), schemaBadge(schema)),
    h("pre", { class: kind }, kind === "hex" ? text.replace(/(..)/g, "$1 ") : indented(text)),
    decodingError(part),
    part.decoded?.cut && h("p", { class: "quiet" }, "The JSON is truncated. Use timberline consume --decode for the full value."),
    !part.decoded && part.cut && h("p", { class: "quiet" }, `Showing the first ${bytes(WHOLE_BYTES)} of ${bytes(part.size)}. Use the export or timberline consume for the full value.`));
}

export async function openRecord(topic, row, context) {
  const dialog = h("dialog", { class: "record", "aria-label": `Record ${row.partition} / ${row.offset}` });
  const fill = (record, ...body) => show(dialog, h("h2", null, `${topic} ${row.partition} / ${count(row.offset)}`, stateBadge(record)), body,
    h("form", { method: "dialog", key: "close" }, h("button", { autofocus: true }, "Close")));
  dialog.addEventListener("close", () => dialog.remove());
  window.addEventListener("hashchange", () => dialog.close(), { once: true });
  document.body.append(dialog);
  fill(row);
  dialog.showModal();
  try {
    const found = await context.get(`${recordsPath(topic)}?partition=${row.partition}&offset=${row.offset}&limit=1&bytes=${WHOLE_BYTES}`);
    const record = found.records[0];
    if (record?.offset !== row.offset) throw new Error("the record no longer exists");
    fill(record, h("p", { class: "quiet" }, moment(record.timestamp_ms, true)), section("Key", record.key), section("Value", record.value),
      record.headers_count > 0 && h("section", null, h("h3", null, many(record.headers_count, "header")),
        h("dl", { class: "headers" }, record.headers.map(([key, value]) => [h("dt", null, preview(key)), h("dd", null, preview(value))]))));
  } catch (error) {
    fill(row, h("p", { class: "notice bad" }, error.message));
  }
  dialog.querySelector("button").focus();
}
