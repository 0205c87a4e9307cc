// Brokers: how each is; one broker's roles, configuration, and drain.

import { chart, spark } from "./chart.js";
import { h } from "./dom.js";
import { bytes, count, list, many, moment, span } from "./format.js";
import { fact } from "./parts.js";
import { badges } from "./racks.js";
import { settings } from "./topic.js";

export const title = () => "Brokers";
export const titleOne = (id) => `Broker ${id}`;

const perSecond = (value) => `${bytes(value)}/s`;

export function render(data, context) {
  const cell = (label, ...content) => h("td", { "data-label": label }, content);
  return [
    h("h1", null, "Brokers"),
    h("table", { class: "stack" },
      h("thead", null, h("tr", null, ["broker", "rack", "Kafka", "in", "out", "sync p99", "disk free", "log", "since"].map((name) => h("th", { scope: "col" }, name)))),
      h("tbody", null, data.brokers.map((one) => h("tr", { key: one.id },
        h("th", { scope: "row" }, h("a", { href: context.href("brokers", String(one.id)) }, `Broker ${one.id}`), badges(one)),
        cell("rack", one.rack || "–"),
        cell("Kafka", one.kafka.join(", ") || "–"),
        cell("in", one.bytes_in === undefined ? "–" : perSecond(one.bytes_in), spark(one.charts.bytes_in, "bytes in")),
        cell("out", one.bytes_out === undefined ? "–" : perSecond(one.bytes_out), spark(one.charts.bytes_out, "bytes out")),
        cell("sync p99", span(one.sync_p99_ms)),
        cell("disk free", bytes(one.disk_free_bytes), one.disk_total_bytes && h("span", { class: "quiet" }, ` of ${bytes(one.disk_total_bytes)}`)),
        cell("log", bytes(one.log_bytes)),
        cell("since", moment(one.started_at_ms)))))),
  ];
}

function drain(data, context) {
  const { broker } = data;
  const outcome = h("p", { role: "status", class: "quiet" });
  const ask = (change, words) => h("button", {
    onclick: async (event) => {
      const button = event.target;
      // The first press asks, the second one does it.
      if (button.dataset.sure === undefined) {
        button.dataset.sure = "";
        button.textContent = `Really ${words}?`;
        setTimeout(() => { delete button.dataset.sure; button.textContent = words; }, 4000);
        return;
      }
      try {
        await context.post(`brokers/${broker.id}/${change}`, {});
        outcome.textContent = "The operation has started.";
      } catch (error) {
        outcome.textContent = error.message;
      }
    },
  }, words);
  return h("div", { class: "strip", key: `drain ${broker.state}`, keep: true }, broker.state === "active" ? ask("drain", "drain this broker") : ask("undrain", "end the drain"),
    h("code", null, `timberline broker ${broker.state === "active" ? "drain" : "undrain"} ${broker.id}`), outcome);
}

function roles(data, context) {
  return h("details", { class: "section", key: "roles", open: true },
    h("summary", null, h("h2", null, "Roles"), h("span", { class: "quiet" }, `leads ${count(data.roles.filter((one) => one.leads).length)} of ${many(data.roles_count, "replica")}`)),
    data.roles.length < data.roles_count && h("p", { class: "quiet" }, `Showing the first ${count(data.roles.length)}.`),
    h("table", { class: "stack" },
      h("thead", null, h("tr", null, ["partition", "role", "term", "committed / last index", "offsets", "size"].map((name) => h("th", { scope: "col" }, name)))),
      h("tbody", null, data.roles.map((one) => h("tr", { key: `${one.topic}/${one.partition}` },
        h("th", { scope: "row" }, h("a", { href: `${context.href("topics", one.topic)}?tab=partitions` }, `${one.topic} / ${one.partition}`)),
        h("td", { "data-label": "role" }, one.leads ? h("b", null, "leader") : one.leader === null ? h("span", { class: "badge bad" }, "? no leader") : h("span", { class: "quiet" }, `follows ${one.leader}`)),
        h("td", { "data-label": "term" }, count(one.term)),
        h("td", { "data-label": "committed / last index" }, `${count(one.commit_index)} / ${count(one.last_index)}`),
        h("td", { "data-label": "offsets" }, `${count(one.start)} to ${count(one.end)}`),
        h("td", { "data-label": "size" }, bytes(one.bytes)))))));
}

const TASK_STATE = { working: "works", not_run: "has not run", unknown: "unknown" };

function tasks(data) {
  const failing = data.tasks.filter((one) => one.state === "failing").length;
  return data.tasks.length > 0 && h("details", { class: "section", key: "tasks", open: failing > 0 },
    h("summary", null, h("h2", null, "Background tasks"), h("span", { class: "quiet" }, `${count(failing)} of ${count(data.tasks.length)} failing`)),
    h("table", { class: "stack" },
      h("thead", null, h("tr", null, ["task", "state", "cause"].map((name) => h("th", { scope: "col" }, name)))),
      h("tbody", null, data.tasks.map((one) => h("tr", { key: one.name },
        h("th", { scope: "row" }, one.name),
        h("td", { "data-label": "state" }, TASK_STATE[one.state] ?? h("span", { class: "badge bad" }, `failing for ${count(one.failing_s)} s`)),
        h("td", { "data-label": "cause" }, one.cause || "–"))))));
}

function kafkaClients(data) {
  return h("details", { class: "section", key: "kafka clients", open: true },
    h("summary", null, h("h2", null, "Kafka clients"), h("span", { class: "quiet" }, data.kafka_clients_count === 0 ? "none connected" : count(data.kafka_clients_count))),
    data.kafka_clients.length < data.kafka_clients_count && h("p", { class: "quiet" }, `Showing the first ${count(data.kafka_clients.length)}.`),
    data.kafka_clients.length > 0 && h("table", { class: "stack" },
      h("thead", null, h("tr", null, ["client ID", "library", "host", "connections"].map((name) => h("th", { scope: "col" }, name)))),
      h("tbody", null, data.kafka_clients.map((one) => h("tr", { key: `${one.client_id} ${one.software} ${one.version} ${one.host}` },
        h("th", { scope: "row" }, one.client_id || "–"),
        h("td", { "data-label": "library" }, [one.software, one.version].filter(Boolean).join(" ") || "–"),
        h("td", { "data-label": "host" }, one.host),
        h("td", { "data-label": "connections" }, count(one.connections)))))));
}

export function renderOne(data, context) {
  const { broker } = data;
  const risk = data.at_risk.map(([topic, partition]) => `${topic} / ${partition}`);
  const more = data.at_risk_count - risk.length;
  return [
    h("h1", null, `Broker ${broker.id}`, badges(broker)),
    h("dl", { class: "facts" },
      fact("rack", broker.rack || "none"), fact("Kafka", broker.kafka.join(", ") || "off"), fact("gRPC", broker.grpc), fact("HTTP", broker.http), fact("version", broker.version),
      fact("since", moment(broker.started_at_ms)), fact("disk free", broker.disk_total_bytes ? `${bytes(broker.disk_free_bytes)} of ${bytes(broker.disk_total_bytes)}` : "–"),
      fact("log", bytes(broker.log_bytes)), fact("sync p99", span(broker.sync_p99_ms))),
    data.silent && h("p", { class: "notice bad" }, `The broker is not responding: ${data.silent}`),
    h("p", { class: data.can_stop ? "verdict good" : "verdict warn" }, h("b", null, data.can_stop ? "✓ This broker can be stopped safely." : "! Do not stop this broker now."),
      data.can_stop ? " Every partition would keep a majority." : ` These partitions would lose their majority: ${list(risk)}${more > 0 ? ` and ${count(more)} more` : ""}.`),
    data.write && drain(data, context),
    h("div", { class: "charts" }, chart("In", data.charts.bytes_in, perSecond, data.sample_ms), chart("Out", data.charts.bytes_out, perSecond, data.sample_ms), chart("Sync latency, p99", data.charts.sync_p99_ms, span, data.sample_ms)),
    tasks(data),
    roles(data, context),
    kafkaClients(data),
    data.settings.length > 0 && settings(data.settings, "this broker"),
  ];
}
