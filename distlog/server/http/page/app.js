// The console: the sidebar, and the view for the URL.
//
//     app                                            routes
//     cluster, topics, topic, search, groups, ...    one view each: it fills `root`, and stops its requests when `signal` aborts
//     parts, records, settings, chart                what views are made of
//     api, dom, format                               requests, elements, text

import { accessView, loginView } from "./access.js";
import { Failure, get, poll, send } from "./api.js";
import { clusterView, sampleCluster } from "./cluster.js";
import { h, patch, svg } from "./dom.js";
import { groupsView, groupView } from "./groups.js";
import { button, empty, go, heading, muted, problem } from "./parts.js";
import { searchView } from "./search.js";
import { topicView } from "./topic.js";
import { topicsView } from "./topics.js";
import { transactionsView } from "./transactions.js";

/** @typedef {(place: import("./parts.js").Place) => void} View */
/** @type {{path: string, label: string, icon: string, list: View, one?: View}[]} */
const SECTIONS = [
  { path: "cluster", label: "Cluster", icon: "M3 3h14v5H3zM3 12h14v5H3zM6 5.500h.01M6 14.500h.01", list: clusterView },
  { path: "topics", label: "Topics", icon: "M3 5h14M3 10h14M3 15h8", list: topicsView, one: topicView },
  { path: "search", label: "Search", icon: "M14 9A5 5 0 1 1 4 9a5 5 0 0 1 10 0M13 13l4 4", list: searchView },
  { path: "groups", label: "Groups", icon: "M3 10h5M8 10l4-5h5M8 10l4 5h5M8 10h9", list: groupsView, one: groupView },
  { path: "transactions", label: "Transactions", icon: "M4 7h12l-3-3M16 13H4l3 3", list: transactionsView },
  { path: "access", label: "Access", icon: "M4 9h12v8H4zM7 9V6a3 3 0 0 1 6 0v3", list: accessView },
];
const root = /** @type {HTMLElement} */ (document.getElementById("view"));
const sidebar = /** @type {HTMLElement} */ (document.getElementById("sidebar"));

/** @type {import("./api.js").Got<"/v1/session">} */
let session;
let health = { tone: "", text: "" };
let shownPath = location.pathname;
// They end the requests of the current view, and those of the current login.
let viewing = new AbortController();
let watching = new AbortController();

function currentPlace() {
  const [path, name = "", tab = ""] = location.pathname.split("/").slice(1);
  return { section: SECTIONS.find((each) => each.path === (path || "cluster")), name, tab };
}

function drawSidebar() {
  const current = currentPlace().section;
  const links = SECTIONS.map((each) =>
    h(
      "a",
      { href: `/${each.path}`, "aria-current": each === current && "page" },
      svg("svg", { viewBox: "0 0 20 20", "aria-hidden": "true" }, svg("path", { d: each.icon })),
      each.label,
    ),
  );
  const logOut = () => send("delete", "/v1/session").finally(() => location.reload());
  patch(
    sidebar,
    h("a", { class: "brand", href: "/" }, h("img", { src: "/page/icon.svg", alt: "" }), "distlog"),
    h("nav", { "aria-label": "Sections", hidden: session.must_log_in }, links),
    h(
      "div",
      { class: "about" },
      h("a", { class: `health ${health.tone}`, href: "/cluster", hidden: !health.text }, health.text),
      muted([session.subject && `${session.subject} · `, `${session.node_id} · ${session.version}`]),
      h(
        "div",
        { class: "row" },
        button("Theme", switchTheme, "plain"),
        session.login === "password" && button("Log out", logOut, "plain"),
        session.login === "none" && session.can_log_in && !session.must_log_in && button("Log in", () => show(true), "plain"),
      ),
    ),
  );
}

function switchTheme() {
  const isDark = (localStorage.getItem("theme") ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light")) === "dark";
  localStorage.setItem("theme", isDark ? "light" : "dark");
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
}

async function checkHealth() {
  try {
    const { leader_id, nodes } = await sampleCluster();
    const up = nodes.filter((each) => each.is_up).length;
    health = leader_id
      ? { tone: up < nodes.length ? "warning" : "good", text: `${up} of ${nodes.length} up` }
      : { tone: "error", text: "No leader" };
  } catch (error) {
    // Each further request would add a denial to the audit log.
    const isDenied = error instanceof Failure && error.reason === "NOT_AUTHORIZED";
    if (isDenied) watching.abort();
    health = { tone: "error", text: isDenied ? "" : "No answer" };
  }
  drawSidebar();
}

function show(wantsLogin = false) {
  viewing.abort();
  viewing = new AbortController();
  root.replaceChildren();
  drawSidebar();
  if (wantsLogin || session.must_log_in) return loginView(root, session, start);
  const { section, name, tab } = currentPlace();
  const view = name ? section?.one : section?.list;
  if (view) view({ root, name: decodeURIComponent(name), tab, query: new URLSearchParams(location.search), signal: viewing.signal });
  else root.append(heading("Not found", ""), empty("The console has no such page", "Choose a section in the menu."));
}

async function start() {
  watching.abort();
  watching = new AbortController();
  session = await get("/v1/session");
  if (!session.must_log_in) poll(checkHealth, watching.signal);
  show();
}

addEventListener("click", (event) => {
  const link = event.target instanceof Element && event.target.closest("a[href^='/']");
  if (!link || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  go(link.getAttribute("href") ?? "/");
});
addEventListener("popstate", () => {
  // A jump to the content changes only the hash.
  if (location.hash) return;
  document.querySelector("dialog")?.close();
  show();
  root.focus({ preventScroll: true });
  if (shownPath !== location.pathname) scrollTo(0, 0);
  shownPath = location.pathname;
});
addEventListener("loggedout", () => {
  if (session.must_log_in) return;
  session.must_log_in = true;
  watching.abort();
  show();
});
applyTheme();
start().catch((error) => patch(root, problem(error)));
