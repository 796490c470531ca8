// The dialog that writes a record: a new one, or an edited copy.

import { get, readLine, send, url } from "./api.js";
import { h } from "./dom.js";
import { count, pairs } from "./format.js";
import { ask, field, go, select } from "./parts.js";

/** @typedef {import("./browse.js").Topic} Topic */
/** @typedef {{text?: string, base64?: string} | null} Bytes */
/** @typedef {{key: Bytes, value: Bytes, headers: {name: string, value: Bytes}[], partition?: number}} Draft */

// A control lays out its whole text at every key press.  Many line breaks or changes of script freeze the browser.
const UNUSUAL = /[^ -~]/u;
const UNUSUAL_COUNT_MAX = 20_000;
const TOO_LONG = "Too long to edit here. Leave this empty to send it unchanged. What you type replaces all of it.";

/** @param {Topic} topic @returns {[string, string][]} */
export const partitionChoices = (topic) => topic.partitions.map(({ partition }) => [String(partition), `Partition ${partition}`]);

/** Return a key or a value of a line of JSON. @param {Record<string, string | null>} fields @param {string} name @returns {Bytes} */
export function bytesIn(fields, name) {
  const [text, base64] = [fields[name], fields[`${name}_base64`]];
  return base64 != null ? { base64 } : text != null ? { text } : null;
}

/** @param {{topic: string, partition: number, offset: string}} place */
export async function sendAgain(place) {
  const [topic, line] = await Promise.all([get("/v1/topics/{topic}", { topic: place.topic }), readLine(place)]);
  const fields = JSON.parse(line);
  const headers = fields.headers.map((/** @type {Record<string, string>} */ each) => ({ name: each.name, value: bytesIn(each, "value") }));
  write(topic, { key: bytesIn(fields, "key"), value: bytesIn(fields, "value"), headers, partition: place.partition });
}

/** @param {string} text */
const isEditable = (text) => text.split(UNUSUAL, UNUSUAL_COUNT_MAX + 2).length <= UNUSUAL_COUNT_MAX + 1;

/**
 * A control drops or changes line breaks, so what the user has not edited is sent as it came.
 * @param {HTMLInputElement | HTMLTextAreaElement} control @param {string} label @param {Bytes} old
 */
function editor(control, label, old) {
  const text = old?.base64 ?? old?.text ?? "";
  control.value = isEditable(text) ? text : "";
  // Binary data may happen to be UTF-8.  An edit must not turn the schema id 13 into 10.
  const isAltered = !!old?.text?.includes("\0") && control.value !== old.text;
  if (isAltered) control.value = btoa(Array.from(new TextEncoder().encode(old?.text), (each) => String.fromCharCode(each)).join(""));
  const isBinary = isAltered || old?.base64 != null;
  const shown = control.value;
  /** @returns {Bytes} */
  const read = () => {
    if (control.value === shown) return old;
    if (isBinary) return { base64: control.value.replace(/\s/g, "") };
    return { text: old?.text?.includes("\r\n") ? control.value.replaceAll("\n", "\r\n") : control.value };
  };
  return { element: field(label, control, isBinary ? "It is not text, so this is base64." : isEditable(text) ? "" : TOO_LONG), read };
}

/** @param {Draft["headers"]} old */
function headersEditor(old) {
  const lines = old.map(({ name, value }) => `${name}: ${value?.base64 ?? value?.text ?? ""}`.replace(/[\r\n]/g, " "));
  const control = h("textarea", { name: "headers", rows: Math.min(6, lines.length + 2), placeholder: "name: value" });
  const text = lines.join("\n");
  const [shown, hint] = isEditable(text) ? [text, "One in each line. A line that you edit is sent as text."] : ["", TOO_LONG];
  control.value = shown;
  const parse = (/** @type {string} */ line) =>
    lines.includes(line) ? [old[lines.indexOf(line)]] : pairs(line, ":").map(([name, value]) => ({ name, value: { text: value } }));
  const read = () => (control.value === shown ? old : control.value.split("\n").flatMap(parse));
  return { element: field("Headers", control, hint), read };
}

/** @param {Topic} topic @param {Draft} draft */
export function write(topic, draft = { key: null, value: { text: "" }, headers: [] }) {
  const key = editor(h("input", { name: "key", placeholder: !draft.key && "none" }), "Key", draft.key);
  const value = editor(h("textarea", { name: "value", rows: 7, autofocus: true }), "Value", draft.value ?? { text: "" });
  const headers = headersEditor(draft.headers);
  const tombstone = h("input", { type: "checkbox", name: "tombstone", checked: !draft.value });
  const content = [
    key.element,
    value.element,
    h("label", { class: "check" }, tombstone, "Write a tombstone, which deletes the key"),
    headers.element,
    topic.partition_count > 1 &&
      field("Partition", select("partition", [["", "By the key"], ...partitionChoices(topic)], String(draft.partition ?? ""))),
  ];
  // If a response is lost and the user sends the same record again, it is written once.
  let [sent, idempotencyKey] = ["", ""];
  ask(`Write to ${topic.name}`, content, "Write", async (values) => {
    if (sent !== JSON.stringify(values))
      [sent, idempotencyKey] = [JSON.stringify(values), crypto.getRandomValues(new Uint32Array(4)).join("-")];
    const record = {
      key: values.key || key.read() === draft.key ? key.read() : null,
      value: values.tombstone ? null : value.read(),
      headers: headers.read(),
    };
    const body = { partition: values.partition ? Number(values.partition) : undefined, records: [record] };
    const { partition, offset } = await send("post", "/v1/topics/{topic}/batches", { topic: topic.name }, body, {
      "Idempotency-Key": idempotencyKey,
    });
    // A tail shows the record by itself, and a search keeps its results.
    const stays = new URLSearchParams(location.search).has("live") || location.pathname === url("/search");
    if (!stays) go(url("/topics/{topic}", { topic: topic.name }));
    return `Written to partition ${partition} at offset ${count(offset)}.`;
  });
}
