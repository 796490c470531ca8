// The console: the sidebar, and the view for the URL.
//
//     app                                            routes
//     cluster, topics, topic, search, groups, ...    one view each: it fills `root`, and stops its requests when `signal` aborts
//     parts, records, marks, writing, chart, ...     what views are made of
//     api, dom, format                               requests, elements, text

import { accessView, loginView } from "./access.js";
import { Failure, get, isDenial, PREFIX, poll, send, url } from "./api.js";
import { clusterView, sampleCluster, shardsOf } from "./cluster.js";
import { h, patch, svg } from "./dom.js";
import { isUtc, setUtc } from "./format.js";
import { groupsView, groupView } from "./groups.js";
import { badge, button, empty, go, heading, muted, needs, problem } from "./parts.js";
import { queuesView, queueView } from "./queues.js";
import { quotasView, showQuotaWaits } from "./quotas.js";
import { subjectsView, subjectView } from "./registry.js";
import { searchView } from "./search.js";
import { shardNames, shardsView } from "./shards.js";
import { topicView } from "./topic.js";
import { topicsView } from "./topics.js";
import { transactionsView } from "./transactions.js";

/** @typedef {(place: import("./parts.js").Place) => void} View */
/** @typedef {import("./parts.js").Rights} Rights */
/** @typedef {Rights["cluster"][number]} Action */
/** @type {{path: string, label: string, icon: string, list: View, one?: View, right?: Action}[]} right: on the cluster */
const SECTIONS = [
  { path: "cluster", label: "Cluster", icon: "M3 3h14v5H3zM3 12h14v5H3zM6 5.500h.01M6 14.500h.01", list: clusterView, right: "describe" },
  { path: "shards", label: "Shards", icon: "M3 3h6v6H3zM11 3h6v6h-6zM3 11h6v6H3zM11 11h6v6h-6z", list: shardsView, right: "describe" },
  { path: "topics", label: "Topics", icon: "M3 5h14M3 10h14M3 15h8", list: topicsView, one: topicView },
  { path: "search", label: "Search", icon: "M14 9A5 5 0 1 1 4 9a5 5 0 0 1 10 0M13 13l4 4", list: searchView },
  { path: "groups", label: "Groups", icon: "M3 10h5M8 10l4-5h5M8 10l4 5h5M8 10h9", list: groupsView, one: groupView },
  { path: "queues", label: "Queues", icon: "M3 6v8M7 6v8M11 10h6M14 7l3 3-3 3", list: queuesView, one: queueView },
  { path: "registry", label: "Schemas", icon: "M7 3H5v5l-2 2 2 2v5h2M13 3h2v5l2 2-2 2v5h-2", list: subjectsView, one: subjectView },
  { path: "transactions", label: "Transactions", icon: "M4 7h12l-3-3M16 13H4l3 3", list: transactionsView },
  { path: "quotas", label: "Quotas", icon: "M3 15a7.500 7.500 0 1 1 14 0M10 12l3-5", list: quotasView, right: "describe" },
  { path: "access", label: "Access", icon: "M4 9h12v8H4zM7 9V6a3 3 0 0 1 6 0v3", list: accessView, right: "administer" },
];
const RIGHTS_TIMEOUT_MS = 3000;
/** @type {Action[]} */
const ACTIONS = ["describe", "consume", "produce", "create", "administer"];
/** If the node cannot name the rights, the page offers everything, and shows the refusals. @type {Rights} */
const ALL_RIGHTS = { cluster: ACTIONS, topic: ACTIONS, group: ACTIONS, creates_topics: true, read_only: false };
const root = /** @type {HTMLElement} */ (document.getElementById("view"));
const sidebar = /** @type {HTMLElement} */ (document.getElementById("sidebar"));

/** @type {import("./api.js").Got<"/v1/session">} */
let session;
/** The user's rights on the cluster. @type {Action[]} */
let clusterRights = [];
let isReadOnly = false;
let hasShards = false;
let health = { tone: "", text: "" };
/** The controls in which the user has entered something, by name. @type {Map<string, HTMLInputElement>} */
const edited = new Map();
let shownPath = location.pathname;
// They end the requests of the current view, and the checks of the cluster's health.
let viewing = new AbortController();
/** @type {AbortController | null} */
let watching = null;

/** @param {(typeof SECTIONS)[number]} section */
const isAllowed = ({ right }) => !right || clusterRights.includes(right);

function currentPlace() {
  const [path, part = "", tab = ""] = location.pathname.slice(PREFIX.length).split("/").slice(1);
  const query = new URLSearchParams(location.search);
  const section = SECTIONS.find((each) => (path ? each.path === path : isAllowed(each)));
  // The name of the parameter that holds an unusual name, as in `url`.
  const kind = path === "groups" || path === "queues" ? "group" : "topic";
  return { section, kind, name: part ? ((part === "-" ? query.get(kind) : null) ?? decoded(part)) : null, tab, query };
}

/** @param {string} part of a path */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function drawSidebar() {
  const current = currentPlace().section;
  const links = SECTIONS.filter((each) => isAllowed(each) && (hasShards || each.path !== "shards")).map((each) =>
    h(
      "a",
      { href: url(`/${each.path}`), "aria-current": each === current && "page" },
      svg("svg", { viewBox: "0 0 20 20", "aria-hidden": "true" }, svg("path", { d: each.icon })),
      each.label,
    ),
  );
  const canLogIn = session.login === "none" && (session.can_log_in || session.takes_tokens);
  const logOut = () => send("delete", "/v1/session").finally(() => location.reload());
  patch(
    sidebar,
    h("a", { class: "brand", href: url("/") }, h("img", { src: url("/page/icon.svg"), alt: "" }), "distlog"),
    h("nav", { "aria-label": "Sections", hidden: session.must_log_in }, links),
    h(
      "div",
      { class: "about" },
      h("div", {}, isReadOnly && badge("read-only", "accent")),
      h("a", { class: `health ${health.tone}`, href: url("/cluster"), hidden: !health.text }, health.text),
      muted([session.subject && `${session.subject} · `, `${session.node_id} · ${session.version}`]),
      h(
        "div",
        { class: "row" },
        button("Theme", switchTheme, "plain"),
        button(isUtc() ? "Local time" : "UTC", switchZone, "plain"),
        session.can_log_out && button("Log out", logOut, "plain"),
        canLogIn && !session.must_log_in && button("Log in", () => show(true), "plain"),
      ),
    ),
  );
}

function switchTheme() {
  const isDark = (localStorage.getItem("theme") ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";
  localStorage.setItem("theme", isDark ? "light" : "dark");
  applyTheme();
}

function switchZone() {
  setUtc(!isUtc());
  const edits = [...edited.values()].filter((each) => each.isConnected);
  show();
  restore(edits, viewing.signal);
}

/** Give the controls of the new view what the user has entered in the old one, as soon as they appear. @param {HTMLInputElement[]} edits @param {AbortSignal} signal */
function restore(edits, signal) {
  const waiting = new Set(edits);
  const observer = new MutationObserver(() => {
    for (const old of waiting) {
      /** @type {HTMLInputElement | null} */
      const control = root.querySelector(`form [name="${CSS.escape(old.name)}"]`);
      if (!control) continue;
      control.value = old.value;
      control.checked = old.checked;
      edited.set(control.name, control);
      waiting.delete(old);
    }
  });
  observer.observe(root, { childList: true, subtree: true });
  signal.addEventListener("abort", () => observer.disconnect());
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
}

async function checkHealth() {
  try {
    const shards = shardsOf(await sampleCluster());
    const nodes = shards.flatMap((each) => each.nodes);
    const leaderless = shards.filter((each) => !each.leader_id).map((each) => each.number);
    hasShards = shards.length > 1;
    const up = nodes.filter((each) => each.is_up).length;
    health = !leaderless.length
      ? { tone: up < nodes.length ? "warning" : "good", text: `${up} of ${nodes.length} up` }
      : { tone: "error", text: hasShards ? `No leader in ${shardNames(leaderless)}` : "No leader" };
  } catch (error) {
    // Each further request would add a denial to the audit log.
    const isDenied = isDenial(error);
    if (isDenied) watchHealth(false);
    const text = error instanceof Failure && error.reason === "PROXY_LOGIN" ? "Signed out" : "No answer";
    health = { tone: "error", text: isDenied ? "" : text };
  }
  drawSidebar();
}

/** @param {boolean} isWanted */
function watchHealth(isWanted) {
  if (isWanted && !watching) {
    watching = new AbortController();
    poll(checkHealth, watching.signal);
  } else if (!isWanted) {
    watching?.abort();
    [watching, health] = [null, { tone: "", text: "" }];
  }
}

async function show(wantsLogin = false) {
  viewing.abort();
  viewing = new AbortController();
  const { signal } = viewing;
  root.replaceChildren();
  drawSidebar();
  if (wantsLogin || session.must_log_in) return loginView(root, session, start);
  const { kind, name, query: asked } = currentPlace();
  const waiting = AbortSignal.any([signal, AbortSignal.timeout(RIGHTS_TIMEOUT_MS)]);
  const rights = await get("/v1/rights", { [kind]: name ?? asked.get(kind) }, waiting).catch(() => ALL_RIGHTS);
  if (signal.aborted) return;
  [clusterRights, isReadOnly] = [rights.cluster, rights.read_only];
  hasShards = !!rights.shards;
  watchHealth(clusterRights.includes("describe"));
  drawSidebar();
  // The first view depends on the rights.
  const { section, tab, query } = currentPlace();
  const view = name === null ? section?.list : section?.one;
  if (!section || !view) root.append(heading("Not found", ""), empty("The console has no such page", "Choose a section in the menu."));
  else if (section.right && !isAllowed(section)) root.append(heading(section.label, ""), needs(section.right, "the cluster"));
  else view({ root, name: name ?? "", tab, query, rights: isReadOnly ? withoutChanges(rights) : rights, signal });
}

/** @param {Rights} rights @returns {Rights} */
function withoutChanges(rights) {
  const reading = (/** @type {Action[]} */ actions) => actions.filter((each) => each === "describe" || each === "consume");
  return { ...rights, cluster: reading(rights.cluster), topic: reading(rights.topic), group: reading(rights.group), creates_topics: false };
}

async function start() {
  watchHealth(false);
  session = await get("/v1/session");
  show();
}

// Following the link would add an entry to the history.
document.querySelector(".skip")?.addEventListener("click", (event) => {
  event.preventDefault();
  root.focus();
});
addEventListener("click", (event) => {
  const link = event.target instanceof Element && event.target.closest("a[href^='/']:not([download])");
  if (!link || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(link.getAttribute("href") ?? "/");
});
addEventListener("popstate", () => {
  document.querySelector("dialog")?.close();
  show();
  root.focus({ preventScroll: true });
  if (shownPath !== location.pathname) scrollTo(0, 0);
  shownPath = location.pathname;
});
addEventListener("loggedout", () => {
  if (session.must_log_in) return;
  session.must_log_in = true;
  watchHealth(false);
  show();
});
root.addEventListener("input", (event) => {
  const control = /** @type {HTMLInputElement} */ (event.target);
  if (control.form && control.type !== "password") edited.set(control.name, control);
});
addEventListener("quotawait", showQuotaWaits);
// A browser would resolve the relative link again for each view.
document.querySelector("link[rel=icon]")?.setAttribute("href", url("/page/icon.svg"));
applyTheme();
start().catch((error) => patch(root, problem(error)));
