// Searches a topic in steps, and merges the matches by their time.  A first pass takes a few matches of each partition.
// The search then goes on in each partition whose next record could still come before the last match that the table shows.

import { get, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, plural } from "./format.js";
import { badge, button, field, form, go, heading, meter, muted, problem, select } from "./parts.js";
import { PREVIEW_SIZE, RecordTable } from "./records.js";

/** @typedef {import("./api.js").Got<"/v1/topics/{topic}/search">} Step */
/** @typedef {import("./format.js").LogRecord} LogRecord */
/** @typedef {NonNullable<Step["unfinished"]>[number]} Lane */

// The search pauses after so many matches.  Beyond the second limit, the view drops the earliest ones and says so.
const PAUSE_COUNT = 100;
const SHOWN_MAX = 1000;
const STEPS_AT_ONCE = 3;
// The first pass asks for so many matches in a step.
const PASS_COUNT = 1000;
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
  /** All that were found, in the order of the table. @type {LogRecord[]} */
  matches = [];
  /** The table ends with this match. */
  wantedCount = PAUSE_COUNT;
  scanned = 0;
  /** The first pass.  Its cursor is null at its end. */
  pass = { cursor: /** @type {string | null} */ (""), partitionCount: 0, remaining: 0, held: 0 };
  /** The partitions that the first pass has left unfinished. @type {Lane[]} */
  lanes = [];
  /** @type {AbortController | null} */
  running = null;
  /** @type {unknown} */
  error = null;

  /** @param {Record<string, string | null>} values @param {AbortSignal} signal */
  constructor(values, signal) {
    this.values = values;
    this.direction = values.order === "newest" ? -1 : 1;
    this.table = new RecordTable(values.topic ?? "");
    signal.addEventListener("abort", () => this.running?.abort());
  }

  async run() {
    const running = new AbortController();
    [this.running, this.error] = [running, null];
    try {
      while (this.pass.cursor !== null) {
        this.draw();
        await this.passOn(running.signal);
      }
      for (let lanes = this.openLanes(); lanes.length; lanes = this.openLanes()) {
        this.draw();
        await Promise.all(lanes.slice(0, STEPS_AT_ONCE).map((lane) => this.follow(lane, running.signal)));
      }
    } catch (error) {
      if (!running.signal.aborted) this.error = error;
      running.abort();
    }
    this.running = null;
    this.draw();
  }

  resume() {
    if (this.isSettled()) this.wantedCount += PAUSE_COUNT;
    this.run();
  }

  /** Tell whether further steps cannot change the table. */
  isSettled() {
    return this.pass.cursor === null && !this.openLanes().length;
  }

  /** Return the lanes that may still change the table, the most promising first. */
  openLanes() {
    const last = this.matches[this.wantedCount - 1];
    const rank = (/** @type {Lane} */ { next_time_ms }) => (next_time_ms === null ? -Number.MAX_VALUE : this.direction * next_time_ms);
    return this.lanes.filter((lane) => !last || rank(lane) < this.direction * last.timestamp_ms).sort((a, b) => rank(a) - rank(b));
  }

  /** @param {AbortSignal} signal */
  async passOn(signal) {
    const { cursor, partitionCount } = this.pass;
    // The partitions share the table, but only the first step tells their number.
    const share = partitionCount ? Math.ceil(PAUSE_COUNT / partitionCount) : 1;
    const step = await this.step({ cursor, limit: PASS_COUNT, partition_limit: share }, signal);
    this.pass = { cursor: step.cursor, partitionCount: step.partition_count, remaining: step.remaining_count, held: step.held_count ?? 0 };
  }

  /** @param {Lane} lane @param {AbortSignal} signal */
  async follow(lane, signal) {
    await this.step({ partition: lane.partition, cursor: lane.cursor, limit: PAUSE_COUNT, partition_limit: PAUSE_COUNT }, signal);
    this.lanes = this.lanes.filter((each) => each !== lane);
  }

  /** @param {import("./api.js").Query} values @param {AbortSignal} signal */
  async step(values, signal) {
    /** @type {Step} */
    const step = await get("/v1/topics/{topic}/search", { ...this.values, ...values, size_max: PREVIEW_SIZE }, signal);
    for (const each of step.covered) {
      const [from, to] = [BigInt(each.from_offset), BigInt(each.to_offset)];
      const old = this.covered.get(each.partition) ?? { from, to };
      if (from < to) this.covered.set(each.partition, { from: from < old.from ? from : old.from, to: to > old.to ? to : old.to });
    }
    this.lanes.push(...(step.unfinished ?? []));
    this.scanned += step.scanned_count;
    this.matches = [...this.matches, ...step.records].sort((a, b) => this.direction * (a.timestamp_ms - b.timestamp_ms));
    return step;
  }

  draw() {
    const { lanes, matches, wantedCount } = this;
    const shown = matches.slice(Math.max(0, wantedCount - SHOWN_MAX), wantedCount);
    if (shown.some((each, position) => each !== this.table.records[position])) this.table.show(shown);
    const isCovered = this.pass.cursor === null && !lanes.length;
    const isDone = isCovered && matches.length <= wantedCount;
    const total = lanes.reduce((sum, lane) => sum + lane.remaining_count, this.scanned + this.pass.remaining);
    const { held } = this.pass;
    const state = isDone ? badge("complete", "good") : this.running ? badge("searching", "accent") : badge("stopped", "warning");
    const found = `${count(matches.length)} ${matches.length === 1 ? "match" : "matches"} in ${count(this.scanned)} of ${plural(total, "offset")}`;
    const order = this.direction < 0 ? "newest" : "oldest";
    const first = Math.max(0, wantedCount - SHOWN_MAX) + 1;
    const ranges = [...this.covered]
      .sort(([a], [b]) => a - b)
      .map(([partition, { from, to }]) => `partition ${partition}: ${count(from)} to ${count(to - 1n)}`);
    patch(
      this.status,
      h(
        "div",
        { class: "spread" },
        h("div", { class: "row" }, state, h("strong", {}, found)),
        !isDone && (this.running ? button("Stop", () => this.running?.abort()) : button("Continue", () => this.resume(), "primary")),
      ),
      meter(isCovered ? 1 : this.scanned / (total || 1), "Progress of the search"),
      h(
        "p",
        { class: "muted covered", tabindex: 0 },
        `Covered: ${ranges.join("; ") || "nothing yet"}.`,
        isCovered && !held && " Later offsets did not exist yet.",
      ),
      held > 0 && h("div", { class: "notice warning" }, `An open transaction keeps ${plural(held, "record")} from the search.`),
      shown.length < matches.length &&
        muted(`The table shows the matches ${count(first)} to ${count(first + shown.length - 1)}, the ${order} first.`),
      !this.running && !this.isSettled() && muted(`The ${order} matches may still be missing.`),
      this.error ? problem(this.error) : null,
    );
  }
}
