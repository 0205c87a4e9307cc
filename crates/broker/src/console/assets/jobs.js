// A queue's unfinished records. The list is loaded on request, so that its rows stay in place.

import { alterJob } from "./actions.js";
import { h, show } from "./dom.js";
import { clock, span } from "./format.js";
import { label, notices, select } from "./parts.js";
import { sortable, table } from "./table.js";

const STATES = ["retrying", "locked", "blocked", "ready", "unread", "dead"];

export const reloadJobs = () => document.querySelector(".jobs form")?.requestSubmit();

/** @param {string} state */
export function showJobs(state) {
  const { elements } = document.querySelector(".jobs form");
  elements.state.value = state;
  elements.state.focus();
  reloadJobs();
}

/**
 * @param {{ id: string, may_change: boolean }} queue
 * @param {import("./parts.js").Context} context
 */
export function jobs({ id, may_change }, context) {
  const state = select("state", [["", "any"], ...STATES.map((name) => [name, name])]);
  const key = h("input", { type: "search", name: "key", placeholder: "equals", "data-filter": true, autocomplete: "off" });
  const result = h("div", { class: "result" });
  const hasActions = may_change && context.visitor.write;
  const cells = (job) => [
    h("a", { href: `${context.href("topics", job.topic)}?partition=${job.partition}&offset=${job.offset}` }, `${job.topic} / ${job.partition} / ${job.offset}`),
    job.problem || job.key, [job.state, job.holder && ` by ${job.holder}`], job.attempts, span(job.remaining_ms),
    ...(hasActions ? [alterJob(context, id, job, () => showJobs(state.value))] : []),
  ];
  let requests = 0;
  async function load(position) {
    const request = (requests += 1);
    const query = new URLSearchParams({ ...(state.value && { state: state.value }), ...(key.value && { key: key.value }), ...position });
    const found = await context.get(`queues/${encodeURIComponent(id)}/records?${query}`).catch((error) => ({ records: [], errors: [error.message] }));
    if (request !== requests) return;
    const columns = ["record", "key", "state", "attempts", "time left", ...(hasActions ? ["actions"] : [])];
    const isEmpty = found.records.length === 0 && found.errors.length === 0 && !found.next;
    show(result, notices("warn", found.errors), found.records.length > 0 && sortable(h("div", null, table(columns, found.records, cells))),
      h("p", { class: "strip" }, found.next && h("button", { onclick: () => load(found.next) }, "Continue"),
        h("span", { class: "quiet", role: "status" }, `${isEmpty ? "None found" : "Listed"} at ${clock(Date.now())}.`)));
  }
  const onsubmit = (event) => {
    event.preventDefault();
    load();
  };
  queueMicrotask(() => result.isConnected && load());
  return h("section", { key: "jobs", keep: true, class: "jobs" }, h("h2", null, "Unfinished jobs"),
    h("form", { class: "strip", onsubmit }, label("state", state), label("key", key), h("button", null, "Show")), result);
}
