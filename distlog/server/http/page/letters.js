// The dead letters of a queue, page by page and the newest first.

import { isDenial, readMerged } from "./api.js";
import { h } from "./dom.js";
import { plural, time } from "./format.js";
import { errorText, placeOf, recordLink, untilDenied } from "./jobs.js";
import { action, muted, needs, problem, section, table } from "./parts.js";
import { glimpse } from "./records.js";
import { LETTER_HEADER, letterFact, sendAgain } from "./writing.js";

/** @typedef {import("./jobs.js").Queue} Queue */
/** @typedef {import("./format.js").LogRecord & {topic: string}} Letter */
/** @typedef {{cursor: string, passed: Record<number, string>}} Position in one topic, with the lowest offset read in each partition */
/** @typedef {Map<string, Position>} Start of a page, in each topic that has older letters */
/** @typedef {{letters: Letter[], next: Start}} Page */

// Of each dead-letter topic.
const LETTER_COUNT = 10;
// The search passes over the letters that were sent back, in at most so many requests.
const STEP_COUNT_MAX = 10;
// Enough for the longest reason.
const LETTER_SIZE = 16 * 1024;

export class Letters {
  /** The starts of the second page up to the present one. @type {Start[]} */
  starts = [];
  /** @type {{stamp: string, start?: Start, page: Page}} */
  loaded = { stamp: "", page: { letters: [], next: new Map() } };

  /** @param {AbortSignal} signal @param {() => void} refresh */
  constructor(signal, refresh) {
    this.refresh = refresh;
    // A search for the letters is costly, so it runs only when their places or the page have changed.
    this.load = untilDenied(async (queue) => {
      if (!queue.dead_count) this.starts = [];
      const start = this.starts.at(-1);
      const stamp = JSON.stringify([queue.dead_letter_topics, queue.dead_count, queue.letter_ranges]);
      if (stamp !== this.loaded.stamp || start !== this.loaded.start)
        this.loaded = { stamp, start, page: await findPage(queue, start, signal) };
      return this.loaded.page;
    });
  }

  /** @param {Page | Error} page @param {Queue} queue @param {boolean} maySend */
  section(page, queue, maySend) {
    const title = "Latest dead letters";
    if (isDenial(page)) return section(title, needs("consume", `the topic ${queue.dead_letter_topics.join(" or ")}`));
    if (page instanceof Error) return section(title, problem(page), this.pager(queue, new Map()));
    if (!queue.dead_count) return section(title, muted("There are none."));
    const actions = (/** @type {Letter} */ { topic, partition, offset }) =>
      h(
        "div",
        { class: "job-buttons" },
        action("Send back…", () => sendAgain({ topic, partition, offset })),
      );
    /** @type {Record<string, (letter: Letter) => import("./dom.js").Child>} */
    const columns = {
      Letter: (letter) => [recordLink(letter.topic, letter.partition, letter.offset), h("div", {}, muted(time(letter.timestamp_ms)))],
      Key: (letter) => h("code", { class: "job-key" }, glimpse(letter.key, "–")),
      Value: (letter) => h("code", { class: "job-key" }, glimpse(letter.value, "–")),
      "#Attempts": (letter) => letterFact(letter, "delivery.count"),
      Reason: (letter) => errorText(letterFact(letter, "message")),
      ...(maySend && { Actions: actions }),
    };
    const rows = page.letters.length
      ? table(page.letters, columns, "letters", undefined, placeOf)
      : muted("This page has none that still waits.");
    return section(title, rows, (page.next.size > 0 || this.starts.length > 0) && this.pager(queue, page.next));
  }

  /** @param {Queue} queue @param {Start} next */
  pager(queue, next) {
    // A disabled button would lose the focus at the last page.
    const turn = (/** @type {string} */ label, /** @type {Start[] | false} */ starts) => {
      const onclick = () => {
        if (!starts) return;
        this.starts = starts;
        this.refresh();
      };
      return h("button", { type: "button", "aria-disabled": !starts && "true", onclick }, label);
    };
    return h(
      "div",
      { class: "pager" },
      muted(`${plural(queue.dead_count, "dead letter")}, page ${this.starts.length + 1}.`),
      h(
        "div",
        { class: "row" },
        turn("Newer", this.starts.length > 0 && this.starts.slice(0, -1)),
        turn("Older", next.size > 0 && [...this.starts, next]),
      ),
    );
  }
}

/** Return letters that were not sent back, of the topics that the user may read. @param {Queue} queue @param {Start | undefined} start @param {AbortSignal} signal @returns {Promise<Page>} */
async function findPage(queue, start, signal) {
  const letters = [];
  const next = new Map();
  const denials = [];
  const topics = new Set(queue.dead_count ? queue.letter_ranges.map((each) => each.topic) : []);
  for (const topic of topics) {
    const position = start ? start.get(topic) : { cursor: "", passed: {} };
    if (!position) continue;
    try {
      const found = await lettersIn(topic, queue, position, signal);
      letters.push(...found.letters);
      if (found.next) next.set(topic, found.next);
    } catch (error) {
      if (!isDenial(error)) throw error;
      denials.push(error);
    }
  }
  if (denials.length && !letters.length) throw denials[0];
  return { letters: letters.sort((a, b) => b.timestamp_ms - a.timestamp_ms), next };
}

/** @param {string} topic @param {Queue} queue @param {Position} position @param {AbortSignal} signal */
async function lettersIn(topic, { name, letter_ranges }, position, signal) {
  const values = { topic, order: "newest", size_max: LETTER_SIZE, decode: true, header: `${LETTER_HEADER}group`, header_value: name };
  const ranges = letter_ranges.filter((each) => each.topic === topic);
  const isWaiting = (/** @type {import("./format.js").LogRecord} */ { partition, offset }) =>
    ranges.some(
      (each) => each.partition === partition && BigInt(each.start_offset) <= BigInt(offset) && BigInt(offset) < BigInt(each.end_offset),
    );
  /** @type {Letter[]} */
  const letters = [];
  const next = structuredClone(position);
  for (let step = 0; step < STEP_COUNT_MAX && letters.length < LETTER_COUNT; step++) {
    const page = await readMerged({ ...values, cursor: next.cursor, limit: LETTER_COUNT - letters.length }, signal);
    letters.push(...page.records.filter(isWaiting).map((letter) => ({ ...letter, topic })));
    for (const { partition, offset } of page.records) next.passed[partition] = offset;
    next.cursor = page.cursor;
    const hasOlder = ranges.some((each) => BigInt(each.start_offset) < BigInt(next.passed[each.partition] ?? each.end_offset));
    if (!page.remaining_count || !hasOlder) return { letters, next: null };
  }
  return { letters, next };
}
