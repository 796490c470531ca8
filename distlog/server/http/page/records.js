// Shows records in a table, whose rows open to the whole record.

import { get, url } from "./api.js";
import { escaped, h, patch } from "./dom.js";
import { bytesOf, count, hex, hexDump, indentedJson, size, time } from "./format.js";
import { badge, frame, muted, problem, tabs, withQuery } from "./parts.js";

/** @typedef {import("./format.js").LogRecord} LogRecord */
/** @typedef {import("./format.js").Data} Data */

// Bytes of each key and value that a row loads, and that an open row loads.
export const PREVIEW_SIZE = 512;
const DETAIL_SIZE = 256 * 1024;
const FORMATS = [
  ["text", "Text"],
  ["json", "JSON"],
  ["hex", "Hex"],
];
// Bytes of a binary key or value that a row shows.
const HEX_PREVIEW_SIZE = 64;
// Characters that have no shape, or that of a blank.  Emoji keep those that join them.
const HIDDEN = String.raw`(?! |(?<=\p{Extended_Pictographic}[\ufe0f\p{Emoji_Modifier}]?)[\u200d\ufe0f])[\p{Cc}\p{Cf}\p{Z}\p{Default_Ignorable_Code_Point}]`;
// A line also marks the blanks at its ends.  A block shows its tabs and line breaks as they are.
const HIDDEN_IN_LINE = new RegExp(`((?:^ |${HIDDEN}| $)+)`, "u");
const HIDDEN_IN_BLOCK = new RegExp(`((?:(?![\\t\\n])${HIDDEN})+)`, "u");

const chosenFormat = () => new URLSearchParams(location.search).get("format") ?? "json";

/** Show hidden characters as marked escapes, so that different texts never look the same. @param {string} text */
export function visible(text, hidden = HIDDEN_IN_LINE) {
  const mark = (/** @type {string} */ part) => h("span", { class: "escape" }, Array.from(part, escaped).join(""));
  return text.split(hidden).map((part, position) => (position % 2 ? mark(part) : part));
}

/** Return the text, or null for binary data.  Small numbers happen to be UTF-8, but text has no zero bytes. @param {Data} data */
const textOf = ({ text }) => (text == null || text.includes("\0") ? null : text);

/** @param {Data | null | undefined} data @param {string} missing */
function preview(data, missing, hexSize = HEX_PREVIEW_SIZE) {
  if (!data) return muted(missing);
  if (!data.size) return muted("empty");
  const text = textOf(data);
  if (text != null && chosenFormat() !== "hex") return [...visible(text), !!data.truncated && muted("…")];
  const bytes = bytesOf(data).subarray(0, hexSize);
  return [text == null && badge("binary"), hex(bytes), bytes.length < data.size && muted(" …")];
}

/** @param {string} title @param {Data | null | undefined} data @param {string} missing */
function whole(title, data, missing, hidden = HIDDEN_IN_BLOCK) {
  if (!data) return h("div", {}, h("h2", {}, title), muted(missing));
  const [format, plain] = [chosenFormat(), textOf(data)];
  const json = format === "json" && plain != null && indentedJson(plain);
  const text = plain == null || format === "hex" ? hexDump(bytesOf(data)) : visible(json || plain, json ? HIDDEN_IN_BLOCK : hidden);
  const cut = data.truncated ? `; only the first ${size(bytesOf(data).length)} are shown` : "";
  return h("div", {}, h("h2", {}, title, muted(` ${size(data.size)}${cut}`)), h("pre", { tabindex: 0 }, text));
}

/** Everything about one record. @param {string} topic @param {LogRecord} record */
export function recordDetail(topic, { key, value, headers, partition, offset, timestamp_ms }) {
  const link = url("/topics/{topic}", { topic, partition, offset });
  return h(
    "div",
    { class: "record" },
    h("p", {}, h("a", { href: link }, `Partition ${partition}, offset ${count(offset)}`), muted(` · ${time(timestamp_ms)}`)),
    key && whole("Key", key, "", HIDDEN_IN_LINE),
    whole("Value", value, "A tombstone: it deletes the key."),
    headers.length > 0 &&
      h(
        "div",
        {},
        h("h2", {}, "Headers"),
        h(
          "dl",
          {},
          headers.map((each) => [h("dt", {}, visible(each.name)), h("dd", {}, preview(each.value, "null", DETAIL_SIZE))]),
        ),
      ),
  );
}

/** Load a record that a row has only in part. @param {string} topic @param {LogRecord} record */
export async function complete(topic, record) {
  if (![record.key, record.value, ...record.headers.map((each) => each.value)].some((each) => each?.truncated)) return record;
  const { partition, offset } = record;
  const page = await get("/v1/topics/{topic}/records", { topic, partition, offset, limit: 1, size_max: DETAIL_SIZE });
  return page.records.find((each) => each.offset === offset) ?? record;
}

/** The table of records, and the switch for their format. */
export class RecordTable {
  /** @param {string} topic */
  constructor(topic) {
    this.topic = topic;
    this.element = h("div", { class: "records" });
    this.formats = h("div");
    /** @type {LogRecord[]} */
    this.records = [];
    /** The open rows, with what each shows. @type {Map<LogRecord, LogRecord | Error>} */
    this.opened = new Map();
    // Another format needs no new request, and must not restart a search.
    this.formats.onclick = (event) => {
      if (!(event.target instanceof HTMLAnchorElement)) return;
      event.preventDefault();
      history.replaceState(null, "", event.target.href);
      this.show();
    };
    this.show();
  }

  show(records = this.records) {
    this.records = records;
    for (const record of this.opened.keys()) if (!records.includes(record)) this.opened.delete(record);
    patch(
      this.formats,
      tabs(
        "Format",
        FORMATS.map(([format, label]) => [label, withQuery({ format }), format === chosenFormat()]),
        "switch",
      ),
    );
    patch(
      this.element,
      records.length > 0 &&
        frame(
          ["Offset", "#Partition", "Time", "Key", "Value"],
          records.flatMap((each) => this.rows(each)),
        ),
    );
  }

  /** @param {LogRecord} record */
  rows(record) {
    const detail = this.opened.get(record);
    const onclick = () => getSelection()?.type === "Range" || this.toggle(record);
    const row = h(
      "tr",
      { class: "opens", onclick },
      h("td", {}, h("button", { type: "button", class: "disclosure", "aria-expanded": String(!!detail) }, count(record.offset))),
      h("td", { class: "number" }, record.partition),
      h("td", { class: "muted" }, time(record.timestamp_ms)),
      h("td", { class: "data key" }, preview(record.key, "–")),
      h("td", { class: "data" }, preview(record.value, "tombstone")),
    );
    if (!detail) return [row];
    return [
      row,
      h("tr", { class: "detail" }, h("td", { colspan: 5 }, detail instanceof Error ? problem(detail) : recordDetail(this.topic, detail))),
    ];
  }

  /** @param {LogRecord} record */
  async toggle(record) {
    if (!this.opened.delete(record)) this.opened.set(record, await complete(this.topic, record).catch((error) => error));
    this.show();
  }
}
