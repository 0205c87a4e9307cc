// The diagnosis at the top of a group's page.

import { h } from "./dom.js";

export function recordLink({ topic, partition, offset }, context) {
  const query = offset === null ? "" : `?partition=${partition}&offset=${offset}`;
  return h("a", { href: context.href("topics", topic) + query }, `${topic} / ${partition}`);
}

export function explanation({ status, summary, findings, notes }, context, label = "First unread record") {
  const finding = (found) => h("div", { class: "verdict warn", "data-cause": found.cause },
    h("h2", null, found.summary),
    h("ul", { class: "plain quiet" }, found.evidence.map((line) => h("li", null, line))),
    found.partitions.length > 0 && h("p", null, `${label}: `, found.partitions.map((at, index) => [index > 0 && ", ", recordLink(at, context)])),
    h("p", null, found.advice),
    h("p", null, "Next: ", h("code", null, found.command)));
  return h("section", { class: "explanation", "data-status": status },
    findings.length > 0 ? findings.map(finding)
      : h("p", { class: status === "healthy" ? "verdict" : "verdict warn" }, h("b", null, status === "healthy" ? "Healthy. " : "Unknown. "), summary),
    notes.map((note) => h("p", { class: "quiet" }, note)));
}
