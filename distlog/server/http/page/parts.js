// The parts that views are made of.

import { Failure, isDenial, poll } from "./api.js";
import { h, harmless, patch } from "./dom.js";
import { count, plural } from "./format.js";

/** @typedef {import("./dom.js").Child} Child */
/** @typedef {import("./api.js").Got<"/v1/rights">} Rights */
/** @typedef {{root: HTMLElement, name: string, tab: string, query: URLSearchParams, rights: Rights, signal: AbortSignal}} Place */
/** @template T @typedef {{by: Record<string, (row: T) => number | string>, redraw: () => void}} Sorting the value of each column that sorts */

const PAGE_SIZE = 50;
/** The controls whose names differ from their parameters. @type {Record<string, string>} */
const CONTROL_NAMES = { partition_count: "partitions", time_ms: "time", within: "in" };
let toastTimer = 0;
/** The link of a pager that was followed, until the next view has given it the focus again. */
let turned = { name: "", label: "", href: "" };

/** Show another view. @param {string} target */
export function go(target) {
  history.pushState(null, "", target);
  dispatchEvent(new PopStateEvent("popstate"));
}

/** Show this view with other values in its query; null removes one. @param {Record<string, string | number | null>} changes */
export function withQuery(changes) {
  const query = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(changes)) value === null || value === "" ? query.delete(name) : query.set(name, String(value));
  return location.pathname + (query.size ? `?${query}` : "");
}

/** @param {string} title @param {Child} subtitle @param {Child[]} actions */
export function heading(title, subtitle, ...actions) {
  document.title = `${harmless(title)} · distlog`;
  return h("div", { class: "heading" }, h("div", {}, h("h1", {}, title), h("p", {}, subtitle)), h("div", { class: "row" }, ...actions));
}

/** @param {Child} label @param {() => unknown} onclick */
export const button = (label, onclick, kind = "") => h("button", { type: "button", class: kind, onclick }, label);
/** @param {string} text @param {"good" | "warning" | "error" | "accent" | ""} tone */
export const badge = (text, tone = "") => h("span", { class: `badge ${tone}` }, text);
/** @param {Child} text */
export const muted = (text) => h("span", { class: "muted" }, text);
/** @param {string} title @param {Child[]} content */
export const section = (title, ...content) => h("section", {}, h("h2", {}, title), ...content);
/** @param {Child} label @param {Node} control */
export const field = (label, control, hint = "") =>
  h("div", { class: "field" }, h("label", {}, h("span", {}, label), control), !!hint && h("small", {}, hint));
/** Show the words between backticks as code. @param {string} text */
export const withCode = (text) => text.split("`").map((part, position) => (position % 2 ? h("code", {}, part) : part));
/** @param {number} share from 0 to 1 @param {string} label */
export const meter = (share, label) => h("progress", { value: share, max: 1, "aria-label": label });

/** @param {Record<string, Child>} figures */
export function stats(figures) {
  return h(
    "dl",
    { class: "card stats" },
    Object.entries(figures).map(([label, value]) => h("div", {}, h("dt", {}, label), h("dd", {}, value))),
  );
}

/** @param {string} title @param {string} advice */
export function empty(title, advice, command = "") {
  return h(
    "div",
    { class: "card empty" },
    h("strong", {}, title),
    h("p", {}, withCode(advice)),
    !!command && h("pre", { tabindex: 0 }, command),
  );
}

/** Stands in for what the user may not see. @param {string} action @param {string} resource */
export const needs = (action, resource) =>
  empty("You may not see this", `It needs the right \`${action}\` on ${resource}. An administrator of the cluster can give it to you.`);

/**
 * Say why a search may have missed records.
 * @param {{held_count: number, undecoded: string}} gaps
 */
export function doubts({ held_count, undecoded }) {
  const texts = [
    held_count > 0 && `An open transaction keeps ${plural(held_count, "record")} from the search.`,
    !!undecoded && `Some records were not decoded or not compared, so a match may be missing. The first problem: ${undecoded}.`,
  ];
  return texts.filter(Boolean).map((each) => h("div", { class: "notice warning" }, each));
}

/** Return the label of the control for a parameter of the API, if there is one. @param {string} parameter */
function labelOf(parameter) {
  const name = parameter.split(".").at(-1) ?? "";
  const selector = `[name="${CSS.escape(Object.hasOwn(CONTROL_NAMES, name) ? CONTROL_NAMES[name] : name)}"]`;
  const control = document.querySelector(`dialog[open] ${selector}`) ?? document.querySelector(selector);
  const label = control?.closest("label");
  return (label?.querySelector("span") ?? label)?.textContent;
}

/** Return the message of an error, with the labels of the form in place of the parameters of the API. @param {unknown} error */
function messageOf(error) {
  if (!(error instanceof Error)) return String(error);
  if (!(error instanceof Failure && error.field && error.message.startsWith(`${error.field}: `))) return error.message;
  const label = labelOf(error.field);
  const text = error.message
    .slice(error.field.length + 2)
    .replace(/\b[a-z]+(_[a-z]+)+\b/g, (name) => (labelOf(name) ? `“${labelOf(name)}”` : name));
  return `${label ?? error.field}: ${text}`;
}

/** @param {unknown} error */
export function problem(error) {
  const message = messageOf(error);
  return h("div", { class: "notice error", role: "alert" }, withCode(message.charAt(0).toUpperCase() + message.slice(1)));
}

/** @param {string} name @param {[value: string, label: string][]} options @param {string | null} chosen @param {import("./dom.js").Attributes} more */
export function select(name, options, chosen, more = {}) {
  return h(
    "select",
    { name, ...more },
    options.map(([value, label]) => h("option", { value, selected: value === chosen }, label)),
  );
}

/** @param {string} label @param {[label: string, target: string, isCurrent: boolean][]} links */
export function tabs(label, links, kind = "tabs") {
  return h(
    "nav",
    { class: kind, "aria-label": label },
    links.map(([text, href, isCurrent]) => h("a", { href, "aria-current": isCurrent && "page" }, text)),
  );
}

/**
 * A title that begins with # marks a column of numbers.
 * @param {string[]} titles @param {Child[]} rows @param {Sorting<any>} [sorting]
 */
export function frame(titles, rows, sorting) {
  const head = titles.map((title) => {
    const [name, isNumber] = [title.replace("#", ""), title[0] === "#"];
    const attributes = { scope: "col", class: isNumber && "number" };
    if (!sorting?.by[name]) return h("th", attributes, name);
    const { column, sign } = chosenOrder(sorting);
    const isDescending = column === name ? sign > 0 : isNumber;
    const sort = () => {
      history.replaceState(null, "", withQuery({ sort: (isDescending ? "-" : "") + name, page: null }));
      sorting.redraw();
    };
    return h("th", { ...attributes, "aria-sort": column === name && (sign > 0 ? "ascending" : "descending") }, button(name, sort, "sort"));
  });
  return h("div", { class: "card scroll", tabindex: 0 }, h("table", {}, h("thead", {}, h("tr", {}, head)), h("tbody", {}, ...rows)));
}

/** The order that the URL names, or else that of the first column. @param {Sorting<any>} sorting */
function chosenOrder({ by }) {
  const text = new URLSearchParams(location.search).get("sort") ?? "";
  const column = text.replace(/^-/, "");
  return Object.hasOwn(by, column) ? { column, sign: text[0] === "-" ? -1 : 1 } : { column: Object.keys(by)[0], sign: 1 };
}

/**
 * A table that shows one page of its rows.  `key` names the page number in the URL.
 * @template T @param {T[]} rows @param {Record<string, (row: T) => Child>} columns @param {Sorting<T>} [sorting]
 * @param {(row: T) => string | undefined} identify names a row, which then keeps its focus and its open parts while others come and go
 */
export function table(rows, columns, key = "page", sorting = undefined, identify = (row) => Object(row).name) {
  if (sorting) {
    const { column, sign } = chosenOrder(sorting);
    const of = sorting.by[column];
    rows = rows.toSorted((a, b) => sign * (Number(of(a) > of(b)) - Number(of(a) < of(b))));
  }
  const last = Math.max(1, Math.ceil(rows.length / PAGE_SIZE));
  const page = Math.min(last, Math.max(1, Math.floor(Number(new URLSearchParams(location.search).get(key))) || 1));
  const first = (page - 1) * PAGE_SIZE;
  const shown = rows.slice(first, first + PAGE_SIZE);
  const cells = Object.entries(columns);
  return [
    frame(
      Object.keys(columns),
      shown.map((row) =>
        h(
          "tr",
          { "data-key": identify(row) },
          cells.map(([title, cell]) => h("td", { class: title[0] === "#" && "number" }, cell(row))),
        ),
      ),
      sorting,
    ),
    last > 1 &&
      pager(
        `${count(first + 1)} to ${count(first + shown.length)} of ${count(rows.length)}`,
        {
          Previous: page > 1 && withQuery({ [key]: page - 1 }),
          Next: page < last && withQuery({ [key]: page + 1 }),
        },
        key,
      ),
  ];
}

/**
 * Links to other pages.  The link that turns the page keeps the focus, also at the last page.
 * @param {Child} summary @param {Record<string, string | false>} links false: there is no such page
 * @param {string} name tells the pagers of one view apart
 */
export function pager(summary, links, name = "") {
  const shown = Object.entries(links).map(([label, href]) => {
    const onclick = () => {
      turned = { name, label, href: href || "" };
    };
    const state = href ? { href, onclick } : { role: "link", "aria-disabled": "true", tabindex: -1 };
    const link = h("a", { class: "button", ...state }, label);
    // The caller has put the link into the page by then.
    if (turned.name === name && turned.label === label) queueMicrotask(() => restoreFocus(link));
    return link;
  });
  return h("div", { class: "pager" }, muted(summary), h("div", { class: "row" }, shown));
}

/** Focus a link of a pager, unless the user has moved on. @param {HTMLElement} link */
function restoreFocus(link) {
  if (!link.isConnected) return;
  const isThere = turned.href === location.pathname + location.search;
  if (isThere && document.activeElement?.id === "view") link.focus();
  turned = { name: "", label: "", href: "" };
}

/**
 * A region that loads and draws itself again and again.  After a failure it keeps the last result below the message.
 * @template T @param {AbortSignal} signal @param {() => Promise<T>} load @param {(result: T) => Child} draw @param {number} [pauseMs]
 */
export function live(signal, load, draw, pauseMs) {
  const notice = h("div");
  const content = h("div", { class: "stack" }, muted("Loading…"));
  /** @type {T | undefined} */
  let result;
  const redraw = () => {
    if (result !== undefined) patch(content, draw(result));
    else if (notice.hasChildNodes()) patch(content);
  };
  const denied = new AbortController();
  const refresh = poll(
    async () => {
      try {
        result = await load();
        patch(notice);
      } catch (error) {
        patch(notice, problem(error));
        // Each further request would add a denial to the audit log.
        if (isDenial(error)) denied.abort();
      }
      content.classList.toggle("stale", notice.hasChildNodes());
      if (!signal.aborted) redraw();
    },
    AbortSignal.any([signal, denied.signal]),
    pauseMs,
  );
  return { element: h("div", { class: "stack" }, notice, content), refresh, redraw };
}

/** A box that filters a list by name, and keeps its text in the URL. @param {string} label @param {() => void} redraw */
export function filterBox(label, redraw) {
  const value = new URLSearchParams(location.search).get("filter");
  const input = h("input", { type: "search", class: "filter", placeholder: label, "aria-label": label, value });
  input.oninput = () => {
    history.replaceState(null, "", withQuery({ filter: input.value, page: null }));
    redraw();
  };
  return input;
}

/** @template {{name: string}} T @param {T[]} rows */
export function filtered(rows) {
  const text = (new URLSearchParams(location.search).get("filter") ?? "").toLowerCase();
  return rows.filter((row) => row.name.toLowerCase().includes(text));
}

/** Show a failure, unless the user has ended the wait. @param {Error} error */
export const report = (error) => error.name === "AbortError" || toast(error.message);

/** A button that reports its end in a message. @param {string} label @param {() => Promise<string | void>} act */
export const action = (label, act, kind = "") => button(label, () => act().then((text) => text && toast(text), report), kind);

/** @param {string} text */
export function toast(text) {
  const element = /** @type {HTMLElement} */ (document.getElementById("toast"));
  patch(element, text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => patch(element), 5000);
}

/**
 * A form that calls `submit` with its values, and shows what that throws.
 * @param {Child} content @param {Child} buttons @param {(values: Record<string, string>) => Promise<void> | void} submit
 */
export function form(content, buttons, submit, kind = "stack") {
  const notice = h("div");
  const element = h("form", { class: kind }, content, notice, h("div", { class: "row buttons" }, buttons));
  element.onsubmit = async (event) => {
    event.preventDefault();
    if (element.ariaBusy) return;
    element.ariaBusy = "true";
    try {
      patch(notice);
      await submit(Object.fromEntries([...new FormData(element)].map(([name, value]) => [name, String(value)])));
    } catch (error) {
      patch(notice, problem(error));
      notice.scrollIntoView({ block: "nearest" });
      // The user has closed the dialog.  That ends a wait for a quota, but no request.
      const isWaitEnded = error instanceof Error && error.name === "AbortError";
      if (!element.isConnected && !isWaitEnded) toast(`That has failed. ${notice.textContent}`);
    }
    element.ariaBusy = null;
  };
  return element;
}

/**
 * Open a dialog with a form.  It closes when `submit` returns; the returned text appears as a message.  Null keeps it open.
 * The signal of `submit` aborts when the dialog closes.
 * @param {string} title @param {Child} content @param {string} label
 * @param {(values: Record<string, string>, closed: AbortSignal) => Promise<string | null>} submit
 */
export function ask(title, content, label, submit, kind = "primary", dismissal = "Cancel") {
  // A button that loads something first can be clicked again meanwhile.
  if (document.querySelector("dialog[open]")?.ariaLabel === title) return;
  const dialog = h("dialog", { "aria-label": title });
  const closed = new AbortController();
  dialog.onclose = () => {
    closed.abort();
    dialog.remove();
  };
  const cancel = button(dismissal, () => dialog.close());
  // A request that was sent cannot be cancelled, but its wait for a quota can.
  addEventListener("quotawait", () => cancel.toggleAttribute("hidden", false), { signal: closed.signal });
  dialog.append(
    h("h2", {}, title),
    form(content, [cancel, h("button", { class: kind }, label)], async (values) => {
      cancel.hidden = true;
      const message = await submit(values, closed.signal).finally(() => cancel.toggleAttribute("hidden", false));
      if (message === null) return;
      toast(message);
      dialog.close();
    }),
  );
  document.body.append(dialog);
  dialog.showModal();
}

/**
 * Say what will be lost, and ask before it is.  The user must type `name` if there is one.
 * @param {string} title @param {Child[]} losses @param {string} label @param {() => Promise<string>} act
 */
export function confirmLoss(title, losses, label, act, name = "") {
  const content = [
    ...losses.filter(Boolean).map((each) => h("p", {}, each)),
    !!name && field("Type the topic's name", h("input", { name: "name", required: true, autocomplete: "off" })),
  ];
  const submit = async (/** @type {Record<string, string>} */ values) => {
    if (name && values.name !== name) throw new Error(`The name is ${name}.`);
    return act();
  };
  ask(title, content, label, submit, "danger");
}

/** Download a URL. @param {string} href @param {string} name "": that of the response */
export const download = (href, name = "") => h("a", { href, download: name }).click();

/** @param {string} text */
export async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  // Browsers offer that only to HTTPS and to loopback.
  const fill = (/** @type {ClipboardEvent} */ event) => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  addEventListener("copy", fill);
  const isDone = document.execCommand("copy");
  removeEventListener("copy", fill);
  if (!isDone) throw new Error("The browser does not let this page copy. Download it instead.");
}
