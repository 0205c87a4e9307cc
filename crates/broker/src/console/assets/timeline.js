// What happened, in incidents: events that came together, with how long each partition had no leader.

import { h } from "./dom.js";
import { clock, count, list, many, moment, rack, span } from "./format.js";

export const title = () => "Timeline";

// Events further apart than this are different incidents.
const APART_MS = 4000;
const ROWS_MAX = 60;

const partitionOf = (event) => (event.topic === "" ? "metadata" : `${event.topic} / ${event.partition}`);

export function say(event) {
  switch (event.kind) {
    case "elected":
      return [h("b", null, partitionOf(event)), ` is led by broker ${event.leader}`,
        event.previous !== null && event.previous !== event.leader && `, previously by ${event.previous}`,
        event.unavailable_ms !== null && [", ", h("b", null, span(event.unavailable_ms)), " without a leader"]];
    case "broker":
      return [h("b", null, `broker ${event.broker}`), { down: " was lost", up: " is connected again", draining: " is draining",
        decommissioning: " is being decommissioned", active: " is active again", removed: " was removed from the cluster" }[event.state]];
    default:
      return [h("b", null, event.operation), event.broker !== null && ` of broker ${event.broker}`, ` ${event.state === "running" ? "began" : event.state}`];
  }
}

// Newest first, each with its events oldest first.
export function incidents(events) {
  const found = [];
  for (const event of [...events].reverse()) {
    const current = found.at(-1);
    if (current && event.at_ms - current.at(-1).at_ms <= APART_MS) current.push(event);
    else found.push([event]);
  }
  return found.reverse();
}

function heading(events, racks) {
  const brokers = (state) => [...new Set(events.filter((one) => one.kind === "broker" && one.state === state).map((one) => one.broker))];
  const name = (id) => `broker ${id} (${rack(racks.get(id) ?? "")})`;
  const parts = [];
  const tell = (state, one, more) => {
    const ids = brokers(state);
    if (ids.length > 0) parts.push(`${list(ids.map(name))} ${ids.length === 1 ? one : more}`);
  };
  tell("down", "was lost", "were lost");
  tell("up", "came back", "came back");
  tell("draining", "was drained", "were drained");
  tell("decommissioning", "is being decommissioned", "are being decommissioned");
  tell("active", "is active again", "are active again");
  tell("removed", "was removed", "were removed");
  if (parts.length > 0) return parts.join("; ");
  const elected = events.filter((one) => one.kind === "elected");
  if (elected.length === 0) return "an operation";
  if (elected.every((one) => one.reason === "startup")) return "partitions came up";
  if (elected.every((one) => one.reason === "transfer")) return "leadership was transferred";
  return "leaders were elected";
}

function summary(elected) {
  const spans = elected.map((one) => one.unavailable_ms).filter((ms) => ms !== null).sort((a, b) => a - b);
  const moved = elected.length;
  if (moved === 0) return "No partition changed its leader.";
  const text = `${many(moved, "leader")} elected`;
  if (spans.length === 0) return `${text}.`;
  return [`${text}; without a leader for `, h("b", null, span(spans[Math.floor((spans.length - 1) / 2)])), " (median), ",
    h("b", { class: "worst" }, span(spans.at(-1))), " (maximum)."];
}

function rows(events, context) {
  const elected = events.filter((one) => one.kind === "elected");
  const begins = events.map((one) => one.at_ms - (one.unavailable_ms ?? 0));
  const first = Math.min(...begins);
  const width = Math.max(Math.max(...events.map((one) => one.at_ms)) - first, 1);
  const percent = (ms) => `${((ms / width) * 100).toFixed(2)}%`;
  return h("table", { class: "gantt stack" },
    h("thead", null, h("tr", null, ["time", "what", "reason", "unavailable", "course"].map((name) => h("th", { scope: "col" }, name)))),
    h("tbody", null, events.slice(0, ROWS_MAX).map((event) => {
      const ms = event.kind === "elected" ? event.unavailable_ms : null;
      const bar = ms === null
        ? h("i", { class: "tick", style: { left: percent(event.at_ms - first) } })
        : h("i", { class: "bar", style: { left: percent(event.at_ms - ms - first), width: percent(ms) } });
      return h("tr", { class: event.kind === "broker" && event.state === "down" ? "down" : "" },
        h("td", { "data-label": "time" }, h("time", null, clock(event.at_ms, true))),
        h("td", { "data-label": "what" }, event.kind === "elected"
          ? [h("a", { href: event.topic === "" ? context.href("brokers", String(event.leader)) : context.href("topics", event.topic) }, partitionOf(event)),
            h("span", { class: "quiet" }, event.previous === null || event.previous === event.leader ? ` → broker ${event.leader}` : ` broker ${event.previous} → ${event.leader}`, `, term ${event.term}`)]
          : h("span", null, say(event))),
        h("td", { "data-label": "reason" }, event.kind === "elected" ? event.reason : h("span", { class: "quiet" }, `seen by ${event.by}`)),
        h("td", { "data-label": "unavailable", class: "number" }, ms === null ? "–" : span(ms)),
        h("td", { class: "lane", "aria-hidden": "true" }, h("span", null, bar)));
    })),
    events.length > ROWS_MAX && h("tfoot", null, h("tr", null, h("td", { colspan: 5, class: "quiet" }, `and ${many(events.length - ROWS_MAX, "more event")} (${count(elected.length)} elections in all)`))));
}

export function render(data, context) {
  const racks = new Map(data.brokers);
  const all = incidents(data.events);
  return [
    h("h1", null, "Timeline"),
    all.length === 0 && h("p", { class: "quiet" }, "No events since these brokers started."),
    all.map((events, at) => {
      const elected = events.filter((one) => one.kind === "elected");
      const text = heading(events, racks);
      const lost = events.some((one) => one.kind === "broker" && one.state === "down");
      return h("details", { class: lost ? "incident lost" : "incident", key: events[0].at_ms, open: at === 0 },
        h("summary", null, h("time", null, moment(events[0].at_ms)), h("strong", null, lost && h("span", { class: "sign", "aria-hidden": "true" }, "× "), text.charAt(0).toUpperCase() + text.slice(1)),
          h("span", { class: "quiet" }, summary(elected))),
        rows(events, context));
    }),
    h("p", { class: "quiet" }, "Each broker reports events since its last start. “Unavailable” is an upper bound, measured from the last contact with the old leader to the first commit by the new leader."),
  ];
}
