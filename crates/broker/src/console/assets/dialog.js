// The dialog of an action: its form, the broker's preview, and the result.

import { h } from "./dom.js";
import { label, notices } from "./parts.js";
import { table } from "./table.js";

/**
 * @typedef {object} Action
 * @property {string} name The last part of its path in the API.
 * @property {string} title
 * @property {object} [given] The arguments that the form does not ask for.
 * @property {Record<string, import("./fields.js").Field>} [fields]
 * @property {boolean} [isDestructive]
 * @property {string} [typed] What the user must type to confirm.
 * @property {(request: any) => void} [then] Runs when the dialog closes after the change.
 * @typedef {{ summary: string, columns: string[], rows: unknown[][], warnings: string[], errors: string[], command: string }} Report
 */

/** @param {Report} report */
const describe = ({ summary, columns, rows, warnings, errors, command }) => [
  h("p", { tabindex: -1, class: "summary" }, h("b", null, summary)),
  notices("bad", errors),
  warnings.map((text) => h("p", { class: "notice warn" }, text)),
  rows.length > 0 && h("div", { class: "rows" }, table(columns, rows, (cells) => cells)),
  command !== "" && h("div", null, h("p", { class: "quiet" }, "Equivalent command"), h("pre", { class: "command" }, command)),
];

/**
 * @param {Action} action
 * @param {import("./parts.js").Context} context
 */
export function openAction({ name, title, given, fields = {}, isDestructive, typed, then }, context) {
  const dialog = h("dialog", { class: "action", "aria-label": title });
  const problem = h("div", { role: "alert" });
  const entries = Object.entries(fields);
  const button = (text, onclick) => h("button", { type: "button", class: "plain", onclick: () => isBusy || onclick() }, text);
  const close = () => dialog.close();
  const page = location.hash;
  let isBusy = false;

  const attempt = async (task) => {
    if (isBusy) return;
    isBusy = true;
    problem.replaceChildren(h("p", { class: "quiet" }, "Working …"));
    const errors = await task().then(() => [], (error) => [error.message]);
    problem.replaceChildren(...errors.map((text) => h("p", { class: "notice bad" }, text)));
    isBusy = false;
  };
  // The focus never starts on the button that confirms, so a repeated Enter changes nothing.
  const step = (content, buttons, submit) => {
    const onsubmit = (event) => {
      event.preventDefault();
      attempt(submit);
    };
    problem.replaceChildren();
    dialog.replaceChildren(h("form", { class: "fields", onsubmit }, h("h2", null, title), content, problem, h("div", { class: "strip" }, buttons)));
    dialog.querySelector(".summary, input, select, textarea, button").focus();
  };
  const edit = () => step(entries.map(([, field]) => field.element), [h("button", null, "Preview"), button("Cancel", close)], preview);
  async function preview() {
    const request = { ...given, ...Object.fromEntries(entries.map(([key, field]) => [key, field.read()])) };
    const report = await context.post(`actions/${name}`, request);
    const check = typed !== undefined && h("input", { autocomplete: "off", spellcheck: "false" });
    const buttons = [report.confirmed !== null && h("button", { class: isDestructive && "destructive" }, "Confirm"), entries.length > 0 && button("Back", edit), button("Cancel", close)];
    step([describe(report), check && label(`Type ${typed} to confirm`, check)], buttons, async () => {
      if (check && check.value !== typed) throw new Error("The name does not match. Nothing was changed.");
      const result = await context.post(`actions/${name}`, { ...request, confirmed: report.confirmed }).catch((error) => {
        throw error.status < 500 ? error : new Error(`The change may or may not have been made: ${error.message}`);
      });
      dialog.addEventListener("close", () => location.hash === page && then?.(request));
      step(describe(result), button("Close", close));
    });
  }

  dialog.addEventListener("cancel", (event) => isBusy && event.preventDefault());
  // A second Escape cannot be prevented.
  dialog.addEventListener("close", () => (isBusy ? dialog.showModal() : dialog.remove()));
  window.addEventListener("hashchange", close, { once: true });
  document.body.append(dialog);
  dialog.showModal();
  edit();
  if (entries.length === 0) attempt(preview);
}
