// The records of a topic: pages, a live tail, and the latest value of a key.

import { Failure, get, isOutOfRange, poll, readMerged, readPage, readTail, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, parseCount, parseTime, plural, zoneName } from "./format.js";
import { isMirror } from "./mirrors.js";
import { ask, badge, button, doubts, empty, field, go, muted, needs, pager, problem, select, withQuery } from "./parts.js";
import { exportButton, PREVIEW_SIZE, RecordTable, readDetail, recordDetail, visible } from "./records.js";
import { partitionChoices } from "./writing.js";

/** @typedef {import("./api.js").Got<"/v1/topics/{topic}">} Topic */
/** @typedef {import("./format.js").LogRecord} LogRecord */
/** @typedef {{topic: Topic, query: URLSearchParams, signal: AbortSignal, table: RecordTable, status: HTMLElement, footer: HTMLElement}} Browsing */

const PAGE_SIZE = 25;
const TAIL_SIZE = 100;
const TAIL_PAUSE_MS = 500;
// Decoding makes a look-up a hundred times slower.  A larger topic needs a sign of a key schema.
const ALWAYS_DECODED_MAX = 20_000;
// A live tail outlasts these failures.
const PASSING = ["UNREACHABLE", "NO_LEADER", "SHARD_UNAVAILABLE", "SHUTTING_DOWN", "OVERLOADED", "QUOTA_EXCEEDED"];
const NOWHERE = { offset: null, before: null, time_ms: null, cursor: null, order: null, open: null, live: null, key: null, decode: null };
// A jump or a new view chooses its own order, and only the pager keeps one.
const AFRESH = { ...NOWHERE, first: null };

/** @param {Topic} topic @param {import("./parts.js").Place} place */
export function browse(topic, { rights, signal }) {
  if (!rights.topic.includes("consume")) return [needs("consume", "this topic")];
  const chosen = () => new URLSearchParams(location.search).get("partition") ?? (topic.partition_count > 1 ? "" : "0");
  const choice = select("partition", [["", "All partitions"], ...partitionChoices(topic)], chosen(), { "aria-label": "Partition" });
  const toolbar = h("div", { class: "toolbar" }, topic.partition_count > 1 && choice);
  const content = h("div", { class: "stack" });
  let showing = new AbortController();
  const draw = () => {
    showing.abort();
    showing = new AbortController();
    const { tools, parts } = showRecords(topic, chosen(), rights, AbortSignal.any([signal, showing.signal]));
    for (const old of [...toolbar.children]) if (old !== choice) old.remove();
    toolbar.append(...tools);
    content.replaceChildren(...parts);
  };
  // A new view would take the focus away at each arrow key.
  choice.onchange = () => {
    const live = new URLSearchParams(location.search).get("live");
    history.pushState(null, "", withQuery({ ...AFRESH, partition: choice.value, live }));
    draw();
  };
  draw();
  return [toolbar, content];
}

/** @param {Topic} topic @param {string} partition "": all @param {import("./parts.js").Rights} rights @param {AbortSignal} signal */
function showRecords(topic, partition, rights, signal) {
  const query = new URLSearchParams(location.search);
  const table = new RecordTable({
    topic: topic.name,
    mayWrite: rights.topic.includes("produce") && !isMirror(topic),
    isReadOnly: rights.read_only,
    filters: {},
  });
  const browsing = { topic, query, signal, table, status: h("div", { class: "stack" }), footer: h("div") };
  const isLive = query.has("live");
  const what = `all records of ${query.get("partition") ? `partition ${partition}` : "the topic"}`;
  const tools = [
    h(
      "a",
      { class: `button ${isLive ? "on" : ""}`, href: withQuery({ ...AFRESH, live: isLive ? null : 1 }) },
      isLive ? "Stop the tail" : "Live tail",
    ),
    button("Jump to…", () => jump(topic, partition)),
    button("Look up a key", askForKey),
    h("a", { class: "button", href: url("/search", { topic: topic.name, partition: query.get("partition") }) }, "Filter…"),
    exportButton(() => ({ values: { topic: topic.name, partition }, what, filters: [] })),
    table.formats,
  ];
  const show = query.has("key") ? showLatest : isLive ? showTail : partition ? showPage : showMerged;
  patch(browsing.status, muted("Loading…"));
  show(browsing, partition).catch((error) => showFailure(browsing, error));
  return { tools, parts: [browsing.status, table.element, browsing.footer] };
}

/** Show why a page is missing.  If its place is to blame, link to the places that always exist. @param {Browsing} browsing @param {unknown} error */
function showFailure({ query, status }, error) {
  const isOutside = isOutOfRange(error);
  const isBadCursor = query.has("cursor") && error instanceof Failure && error.reason === "INVALID_REQUEST";
  if (!isOutside && !isBadCursor) return patch(status, problem(error));
  const offset = query.get("offset");
  const text = offset ? `There is no record at offset ${offset} now.` : "Records of this page were deleted before you came to it.";
  const oldest = offset ? { offset: "0" } : { order: "oldest" };
  patch(
    status,
    isOutside ? h("div", { class: "notice warning" }, text) : problem(error),
    pager("Continue with the records that exist now.", { Oldest: withQuery({ ...AFRESH, ...oldest }), Newest: withQuery(AFRESH) }),
  );
}

/** @param {Topic} topic @param {string} partition "": all */
function noRecords(topic, partition) {
  if (topic.partitions.some((each) => each.held_count && ["", String(each.partition)].includes(partition)))
    return empty("No records to read yet", "They wait behind an open transaction. Load the page again when it has ended.");
  if (isMirror(topic)) return empty("No records here", "This mirror gets its records from its source.");
  const command = `curl -d hello ${location.origin}${url("/v1/topics/{topic}/records", { topic: topic.name })}`;
  return empty("No records here", "A producer can write one, for example from a terminal.", command);
}

/** @param {Browsing} browsing @param {string} partition */
async function showPage({ topic, query, signal, table, status, footer }, partition) {
  const [offset, time_ms] = [query.get("offset"), query.get("time_ms")];
  const before = offset || time_ms ? null : (query.get("before") ?? "end");
  const values = { topic: topic.name, partition, offset, time_ms, before, limit: PAGE_SIZE, size_max: PREVIEW_SIZE, decode: true };
  const page = await readPage(values, signal);
  const first = shownFirst(query, before ? "newest" : "oldest");
  table.show(first === "newest" ? page.records.toReversed() : page.records);
  const linked = query.has("open") && page.records.find((each) => each.offset === offset);
  if (linked) table.toggle(linked);
  if (page.start_offset === page.end_offset) return patch(status, noRecords(topic, partition));
  if (query.has("open") && !linked) patch(status, h("div", { class: "notice warning" }, `There is no record at offset ${offset} now.`));
  else patch(status, !page.records.length && empty("No records at this place", "Go to an older or a newer page."));
  const [hasOlder, hasNewer] = [page.from_offset !== page.start_offset, page.to_offset !== page.end_offset];
  const kept = `offsets ${count(page.start_offset)} to ${count(BigInt(page.end_offset) - 1n)}`;
  patch(
    footer,
    recordPager(`${plural(page.records.length, "record")}, ${first} first. You can read the ${kept}.`, first, {
      Oldest: hasOlder && { offset: page.start_offset },
      Older: hasOlder && { before: page.from_offset },
      Newer: hasNewer && { offset: page.to_offset },
      Newest: {},
    }),
  );
}

/**
 * Return whether a page lists the "newest" or the "oldest" record first.
 * @param {URLSearchParams} query @param {string} read the one that the node reads first
 */
const shownFirst = (query, read) => ["newest", "oldest"].find((each) => each === query.get("first")) ?? read;

/**
 * A pager whose pages have the order of this one, in whichever direction the node reads them.
 * @param {string} summary @param {string} first
 * @param {Record<string, Record<string, string> | false>} places
 */
function recordPager(summary, first, places) {
  const links = Object.entries(places).map(([label, place]) => [label, place && withQuery({ ...NOWHERE, first, ...place })]);
  const reversed = withQuery({ first: first === "newest" ? "oldest" : "newest" });
  return pager(summary, { ...Object.fromEntries(links), Reverse: reversed });
}

/** @param {LogRecord} a @param {LogRecord} b */
const newestFirst = (a, b) => b.timestamp_ms - a.timestamp_ms;

/** @param {Browsing} browsing */
async function showMerged({ topic, query, signal, table, status, footer }) {
  const order = query.get("order") ?? (query.has("time_ms") ? "oldest" : "newest");
  const values = { topic: topic.name, order, cursor: query.get("cursor"), time_ms: query.get("time_ms") };
  const page = await readMerged({ ...values, limit: PAGE_SIZE, size_max: PREVIEW_SIZE, decode: true }, signal);
  const first = shownFirst(query, order);
  table.show(first === order ? page.records : page.records.toReversed());
  if (!page.records.length && !page.passed_count && !page.remaining_count) return patch(status, noRecords(topic, ""));
  patch(status, !page.records.length && empty("No records at this place", "Go to an older or a newer page."));
  const onwards = page.remaining_count > 0 && { order, cursor: page.cursor };
  const back = page.passed_count > 0 && { order: order === "newest" ? "oldest" : "newest", cursor: page.back_cursor };
  const [Older, Newer] = order === "newest" ? [onwards, back] : [back, onwards];
  patch(
    footer,
    recordPager(`${plural(page.records.length, "record")} of all partitions, ${first} first.`, first, {
      Oldest: Older && { order: "oldest" },
      Older,
      Newer,
      Newest: {},
    }),
  );
}

/** @param {Browsing} browsing @param {string} partition */
async function showTail({ topic, signal, table, status }, partition) {
  const values = {
    topic: topic.name,
    partition,
    size_max: PREVIEW_SIZE,
    decode: true,
    last: partition ? 10 : 1,
    sample: TAIL_SIZE,
    after: "",
  };
  const failed = new AbortController();
  /** @type {LogRecord[]} */
  let records = [];
  /** @param {Node} state */
  const draw = (state) => {
    const isHeld = table.opened.size > 0 || !!table.element.querySelector("tr :focus-visible");
    const note = isHeld
      ? "The list stands still while a record is open, or has the keyboard's focus."
      : `Above ${TAIL_SIZE} records a second, and while this tab is hidden, the tail skips some.`;
    patch(status, h("div", { class: "row" }, state, !failed.signal.aborted && muted(note)));
    if (!isHeld && table.records !== records) table.show(records);
  };
  const step = async () => {
    try {
      const latest = await readTail(values, signal);
      values.after = latest.after;
      if (latest.records.length) records = [...latest.records.reverse().sort(newestFirst), ...records].slice(0, TAIL_SIZE);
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
  const encoding = query.get("encoding");
  const hasKeySchema = async () => (await get("/v1/topics/{topic}/schemas", { topic: topic.name }, signal)).key.length > 0;
  const decode = !encoding && (topic.record_count <= ALWAYS_DECODED_MAX || query.has("decode") || (await hasKeySchema()));
  const values = { topic: topic.name, key: query.get("key"), encoding, size_max: PREVIEW_SIZE, decode, as_shown: true };
  let step = await get("/v1/topics/{topic}/latest", values, signal);
  let { undecoded } = step;
  while (step.cursor) {
    patch(status, muted(`Looking for the key. Up to ${count(step.remaining_count)} records are left.`));
    step = await get("/v1/topics/{topic}/latest", { ...values, cursor: step.cursor }, signal);
    undecoded ||= step.undecoded;
  }
  const record = step.record && (await readDetail(topic.name, step.record));
  const isSure = !undecoded && (decode || !!encoding);
  const draw = () =>
    patch(
      status,
      h(
        "div",
        { class: "row" },
        h("h2", {}, "Latest value of ", visible(values.key ?? "")),
        h("a", { href: withQuery(NOWHERE) }, "Back to all records"),
      ),
      doubts({ ...step, undecoded }),
      record
        ? h("div", { class: "card padded" }, recordDetail(table.viewing, record))
        : empty(isSure ? "No record has this key" : "The key was not found", "The committed records of all partitions were searched."),
      !decode &&
        !encoding &&
        h(
          "p",
          { class: "muted" },
          "The newest keys have no schema, so all keys were compared as they are stored. ",
          h("a", { href: withQuery({ decode: 1 }) }, "Decode older keys too"),
          ", which may take much longer.",
        ),
    );
  table.formats.addEventListener("click", draw);
  draw();
}

/** @param {Topic} topic @param {string} partition */
function jump(topic, partition) {
  const content = [
    topic.partition_count > 1 && field("Partition", select("partition", [["", "All partitions"], ...partitionChoices(topic)], partition)),
    field("Time", h("input", { name: "time", type: "datetime-local", step: 1, autofocus: true }), `In ${zoneName()}.`),
    field("Or offset", h("input", { name: "offset", inputmode: "numeric" })),
  ];
  ask("Jump to a time or an offset", content, "Jump", async ({ partition = "0", offset, time }) => {
    if (!offset === !time) throw new Error("Give either a time or an offset.");
    if (offset && !partition) throw new Error("Each partition has its own offsets: choose one.");
    go(withQuery({ ...AFRESH, partition, offset: offset && parseCount(offset, "Offset"), time_ms: time && parseTime(time) }));
    return "";
  });
}

function askForKey() {
  const content = [
    field("Key", h("input", { name: "key", required: true }), "As the list shows it. A string with a schema needs no quotes."),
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
    go(withQuery({ ...AFRESH, key, encoding }));
    return "";
  });
}
