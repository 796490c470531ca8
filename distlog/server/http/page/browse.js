// The records of a topic: pages, a live tail, and the latest value of a key.

import { Failure, get, poll, readTail, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, plural } from "./format.js";
import { ask, badge, button, empty, field, go, muted, needs, pager, problem, select, withQuery } from "./parts.js";
import { complete, PREVIEW_SIZE, RecordTable, recordDetail, visible } from "./records.js";

/** @typedef {import("./api.js").Got<"/v1/topics/{topic}">} Topic */
/** @typedef {import("./format.js").LogRecord} LogRecord */
/** @typedef {{topic: Topic, query: URLSearchParams, signal: AbortSignal, table: RecordTable, status: HTMLElement, footer: HTMLElement}} Browsing */

const PAGE_SIZE = 25;
const TAIL_SIZE = 100;
const TAIL_PAUSE_MS = 500;
// A live tail outlasts these failures.
const PASSING = ["UNREACHABLE", "NO_LEADER", "SHUTTING_DOWN", "OVERLOADED"];
// A page of all partitions reads from so many at a time, and from so many at most.
const MERGED_AT_ONCE = 4;
const MERGED_MAX = 64;
const NOWHERE = { offset: null, before: null, time_ms: null, live: null, key: null };

/** @param {Topic} topic @returns {[string, string][]} */
export const partitionChoices = (topic) => topic.partitions.map(({ partition }) => [String(partition), `Partition ${partition}`]);

/** @param {Topic} topic @param {import("./parts.js").Place} place */
export function browse(topic, { query, rights, signal }) {
  if (!rights.topic.includes("consume")) return [needs("consume", "this topic")];
  const table = new RecordTable(topic.name);
  const browsing = { topic, query, signal, table, status: h("div", { class: "stack" }), footer: h("div") };
  const isLive = query.has("live");
  const partition = query.get("partition") ?? (topic.partition_count > 1 ? "" : "0");
  const onchange = (/** @type {{target: HTMLSelectElement}} */ { target }) =>
    go(withQuery({ ...NOWHERE, partition: target.value, live: query.get("live") }));
  const toolbar = h(
    "div",
    { class: "toolbar" },
    topic.partition_count > 1 &&
      select("partition", [["", "All partitions"], ...partitionChoices(topic)], partition, { "aria-label": "Partition", onchange }),
    h(
      "a",
      { class: `button ${isLive ? "on" : ""}`, href: withQuery({ ...NOWHERE, live: isLive ? null : 1 }) },
      isLive ? "Stop the tail" : "Live tail",
    ),
    button("Jump to…", () => jump(topic, partition || "0")),
    button("Look up a key", askForKey),
    h("a", { class: "button", href: url("/search", { topic: topic.name }) }, "Search"),
    table.formats,
  );
  const show = query.has("key") ? showLatest : isLive ? showTail : partition ? showPage : showNewest;
  show(browsing, partition).catch((error) => patch(browsing.status, problem(error)));
  return [toolbar, browsing.status, table.element, browsing.footer];
}

/** @param {Topic} topic @param {string} partition "": all */
function noRecords(topic, partition) {
  if (topic.partitions.some((each) => each.held_count && ["", String(each.partition)].includes(partition)))
    return empty("No records to read yet", "They wait behind an open transaction. Load the page again when it has ended.");
  const command = `curl -d hello ${location.origin}${url("/v1/topics/{topic}/records", { topic: topic.name })}`;
  return empty("No records here", "A producer can write one, for example from a terminal.", command);
}

/** @param {Browsing} browsing @param {string} partition */
async function showPage({ topic, query, signal, table, status, footer }, partition) {
  const [offset, time_ms] = [query.get("offset"), query.get("time_ms")];
  const before = offset || time_ms ? null : (query.get("before") ?? "end");
  const values = { topic: topic.name, partition, offset, time_ms, before, limit: PAGE_SIZE, size_max: PREVIEW_SIZE };
  const page = await get("/v1/topics/{topic}/records", values, signal);
  table.show(before ? page.records.toReversed() : page.records);
  if (page.start_offset === page.end_offset) return patch(status, noRecords(topic, partition));
  patch(status, !page.records.length && empty("No records at this place", "Go to an older or a newer page."));
  const [hasOlder, hasNewer] = [page.from_offset !== page.start_offset, page.to_offset !== page.end_offset];
  const kept = `offsets ${count(page.start_offset)} to ${count(BigInt(page.end_offset) - 1n)}`;
  patch(
    footer,
    pager(`${plural(page.records.length, "record")}, ${before ? "newest" : "oldest"} first. You can read the ${kept}.`, {
      Oldest: hasOlder && withQuery({ ...NOWHERE, offset: page.start_offset }),
      Older: hasOlder && withQuery({ ...NOWHERE, before: page.from_offset }),
      Newer: hasNewer && withQuery({ ...NOWHERE, offset: page.to_offset }),
      Newest: withQuery(NOWHERE),
    }),
  );
}

/** @param {LogRecord} a @param {LogRecord} b */
const newestFirst = (a, b) => b.timestamp_ms - a.timestamp_ms;

/** Read the partitions that were written last, until no other can have a newer record. @param {Browsing} browsing */
async function showNewest({ topic, signal, table, status, footer }) {
  const used = topic.partitions.filter((each) => each.start_offset !== each.high_watermark);
  let unread = used.sort((a, b) => b.last_timestamp_ms - a.last_timestamp_ms);
  const values = { topic: topic.name, before: "end", limit: PAGE_SIZE, size_max: PREVIEW_SIZE };
  /** @type {LogRecord[]} */
  let records = [];
  for (let readCount = 0; unread.length && readCount < MERGED_MAX; readCount += MERGED_AT_ONCE) {
    const reads = unread
      .splice(0, MERGED_AT_ONCE)
      .map(({ partition }) => get("/v1/topics/{topic}/records", { ...values, partition }, signal));
    const found = (await Promise.all(reads)).flatMap((page) => page.records.toReversed());
    records = [...records, ...found].sort(newestFirst).slice(0, PAGE_SIZE);
    unread = unread.filter((each) => each.last_timestamp_ms > (records[PAGE_SIZE - 1]?.timestamp_ms ?? -1));
  }
  table.show(records);
  if (!records.length && !unread.length) return patch(status, noRecords(topic, ""));
  const source = unread.length ? `the ${MERGED_MAX} partitions that were written last` : "all partitions";
  patch(footer, muted(`The newest records of ${source}. Choose a partition to page through it.`));
}

/** @param {Browsing} browsing @param {string} partition */
async function showTail({ topic, signal, table, status }, partition) {
  const values = { topic: topic.name, partition, size_max: PREVIEW_SIZE, last: partition ? 10 : 1, sample: TAIL_SIZE, after: "" };
  const failed = new AbortController();
  /** @type {LogRecord[]} */
  let records = [];
  /** @param {Node} state */
  const draw = (state) => {
    const isHeld = table.opened.size > 0;
    const note = isHeld
      ? "The list stands still while a record is open."
      : `Above ${TAIL_SIZE} records a second, and while this tab is hidden, the tail skips some.`;
    patch(status, h("div", { class: "row" }, state, !failed.signal.aborted && muted(note)));
    if (!isHeld && table.records !== records) table.show(records);
  };
  const step = async () => {
    try {
      const news = await readTail(values, signal);
      values.after = news.after;
      if (news.records.length) records = [...news.records.reverse().sort(newestFirst), ...records].slice(0, TAIL_SIZE);
      draw(badge("live", "good"));
    } catch (error) {
      const isPassing = error instanceof Failure && PASSING.includes(error.reason);
      if (!isPassing) failed.abort();
      draw(isPassing ? badge("reconnecting", "warning") : problem(error));
    }
  };
  draw(badge("connecting"));
  poll(step, AbortSignal.any([signal, failed.signal]), TAIL_PAUSE_MS);
}

/** @param {Browsing} browsing */
async function showLatest({ topic, query, signal, table, status }) {
  const values = { topic: topic.name, key: query.get("key"), encoding: query.get("encoding"), size_max: PREVIEW_SIZE };
  let step = await get("/v1/topics/{topic}/latest", values, signal);
  while (step.cursor) {
    patch(status, muted(`Looking for the key. Up to ${count(step.remaining_count)} records are left.`));
    step = await get("/v1/topics/{topic}/latest", { ...values, cursor: step.cursor }, signal);
  }
  const record = step.record && (await complete(topic.name, step.record));
  const draw = () =>
    patch(
      status,
      h(
        "div",
        { class: "row" },
        h("h2", {}, "Latest value of ", visible(values.key ?? "")),
        h("a", { href: withQuery(NOWHERE) }, "Back to all records"),
      ),
      record
        ? h("div", { class: "card padded" }, recordDetail(topic.name, record))
        : empty("No record has this key", "The committed records of all partitions were searched."),
    );
  table.formats.addEventListener("click", draw);
  draw();
}

/** @param {Topic} topic @param {string} partition */
function jump(topic, partition) {
  const content = [
    topic.partition_count > 1 && field("Partition", select("partition", partitionChoices(topic), partition)),
    field("Offset", h("input", { name: "offset", inputmode: "numeric", pattern: "[0-9, ]+", autofocus: true })),
    field("Or time", h("input", { name: "time", type: "datetime-local", step: 1 }), "In your time zone."),
  ];
  ask("Jump to an offset or a time", content, "Jump", async ({ partition = "0", offset, time }) => {
    if (!offset === !time) throw new Error("Give either an offset or a time.");
    go(withQuery({ ...NOWHERE, partition, offset: offset.replace(/\D/g, ""), time_ms: time && new Date(time).getTime() }));
    return "";
  });
}

function askForKey() {
  const content = [
    field("Key", h("input", { name: "key", required: true })),
    field(
      "Written as",
      select(
        "encoding",
        [
          ["", "Text"],
          ["hex", "Hex"],
        ],
        "",
      ),
    ),
  ];
  ask("Look up the latest value of a key", content, "Look up", async ({ key, encoding }) => {
    go(withQuery({ ...NOWHERE, key, encoding }));
    return "";
  });
}
