// Searches a topic in steps.  The node covers a range in each step, and the view always shows all that is covered.

import { get, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, plural } from "./format.js";
import { badge, button, field, form, go, heading, meter, muted, problem, select } from "./parts.js";
import { PREVIEW_SIZE, RecordTable } from "./records.js";

/** @typedef {import("./api.js").Got<"/v1/topics/{topic}/search">} Step */

// The search pauses after so many matches.  Beyond the second limit, the view drops the earliest ones and says so.
const PAUSE_COUNT = 100;
const SHOWN_MAX = 1000;
const PARAMETERS = ["topic", "q", "in", "order", "exact", "ignore_case", "encoding"];

/** @param {import("./parts.js").Place} place */
export function searchView({ root, query, signal }) {
  if (!query.has("order")) query.set("order", "newest");
  const names = h("datalist", { id: "topic-names" });
  // The names only help with typing, so the form also works without them.
  get("/v1/topics", {}, signal).then(
    ({ topics }) =>
      patch(
        names,
        topics.map((each) => h("option", { value: each.name })),
      ),
    () => {},
  );
  /** @param {string} name @param {string} label */
  const option = (name, label, value = "true") =>
    h("label", { class: "check" }, h("input", { type: "checkbox", name, value, checked: query.has(name) }), label);
  const fields = [
    field("Topic", h("input", { name: "topic", required: true, list: names.id, autocomplete: "off", value: query.get("topic") })),
    field("Find", h("input", { name: "q", required: true, type: "search", value: query.get("q") })),
    field(
      "In",
      select(
        "in",
        [
          ["", "Anywhere"],
          ["key", "Key"],
          ["value", "Value"],
          ["headers", "Headers"],
        ],
        query.get("in") ?? "",
      ),
    ),
    field(
      "Begin with",
      select(
        "order",
        [
          ["newest", "The newest"],
          ["oldest", "The oldest"],
        ],
        query.get("order"),
      ),
    ),
    h(
      "div",
      { class: "row options" },
      option("ignore_case", "Ignore case"),
      option("exact", "Whole field"),
      option("encoding", "Hex", "hex"),
      names,
    ),
  ];
  const asking = form(fields, h("button", { class: "primary" }, "Search"), (values) => go(url("/search", values)), "card padded search");
  root.append(heading("Search", "Find records by key or content, in all partitions"), asking);
  if (!query.get("topic") || !query.get("q")) return;
  const search = new Search(Object.fromEntries(PARAMETERS.map((name) => [name, query.get(name)])), signal);
  root.append(search.status, search.table.element);
  search.status.after(h("div", { class: "toolbar" }, search.table.formats));
  search.run();
}

class Search {
  status = h("div", { class: "card padded stack" });
  /** @type {Map<number, {from: bigint, to: bigint}>} */
  covered = new Map();
  matchCount = 0;
  scanned = 0;
  remaining = 0;
  /** Where the next step begins; null at the end. @type {string | null} */
  cursor = "";
  /** @type {AbortController | null} */
  running = null;
  /** @type {unknown} */
  error = null;

  /** @param {Record<string, string | null>} values @param {AbortSignal} signal */
  constructor(values, signal) {
    this.values = values;
    this.table = new RecordTable(values.topic ?? "");
    signal.addEventListener("abort", () => this.running?.abort());
  }

  async run() {
    const running = new AbortController();
    const pauseAt = this.matchCount + PAUSE_COUNT;
    [this.running, this.error] = [running, null];
    try {
      while (this.cursor !== null && this.matchCount < pauseAt) {
        this.draw();
        const values = { ...this.values, cursor: this.cursor, limit: pauseAt - this.matchCount, size_max: PREVIEW_SIZE };
        this.take(await get("/v1/topics/{topic}/search", values, running.signal));
      }
    } catch (error) {
      if (!running.signal.aborted) this.error = error;
    }
    this.running = null;
    this.draw();
  }

  /** @param {Step} step */
  take({ records, covered, scanned_count, remaining_count, cursor }) {
    for (const each of covered) {
      const [from, to] = [BigInt(each.from_offset), BigInt(each.to_offset)];
      const old = this.covered.get(each.partition) ?? { from, to };
      if (from < to) this.covered.set(each.partition, { from: from < old.from ? from : old.from, to: to > old.to ? to : old.to });
    }
    [this.cursor, this.remaining] = [cursor ?? null, Number(remaining_count)];
    this.scanned += Number(scanned_count);
    this.matchCount += records.length;
    if (records.length) this.table.show([...this.table.records, ...records].slice(-SHOWN_MAX));
  }

  draw() {
    const isDone = this.cursor === null;
    const total = this.scanned + this.remaining;
    const state = isDone ? badge("complete", "good") : this.running ? badge("searching", "accent") : badge("stopped", "warning");
    const found = `${count(this.matchCount)} ${this.matchCount === 1 ? "match" : "matches"} in ${count(this.scanned)} of ${plural(total, "offset")}`;
    const ranges = [...this.covered]
      .sort(([a], [b]) => a - b)
      .map(([partition, { from, to }]) => `partition ${partition}: ${count(from)} to ${count(to - 1n)}`);
    patch(
      this.status,
      h(
        "div",
        { class: "spread" },
        h("div", { class: "row" }, state, h("strong", {}, found)),
        !isDone && (this.running ? button("Stop", () => this.running?.abort()) : button("Continue", () => this.run(), "primary")),
      ),
      meter(isDone ? 1 : this.scanned / (total || 1), "Progress of the search"),
      h(
        "p",
        { class: "muted covered", tabindex: 0 },
        `Covered: ${ranges.join("; ") || "nothing yet"}.`,
        isDone && " Later offsets did not exist yet.",
      ),
      this.matchCount > SHOWN_MAX && muted(`The table shows the last ${count(SHOWN_MAX)} matches that were found.`),
      this.error ? problem(this.error) : null,
    );
  }
}
