// The dialog that writes a record: a new one, or an edited copy.

import { get, readWhole, send, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, indentedJson, pairs } from "./format.js";
import { ask, field, go, select } from "./parts.js";

/** @typedef {import("./browse.js").Topic} Topic */
/** @typedef {{text?: string, base64?: string} | null} Bytes */
/** @typedef {import("./format.js").Data} Data */
/** @typedef {import("./api.js").Got<"/v1/topics/{topic}/schemas">["value"][number]} Schema */

// A control lays out its whole text at every key press.  Many line breaks or changes of script freeze the browser.
const UNUSUAL = /[^ -~]/u;
const UNUSUAL_COUNT_MAX = 20_000;
const TOO_LONG = "Too long to edit here. Leave this empty to send it unchanged. What you type replaces all of it.";

/** @param {Topic} topic @returns {[string, string][]} */
export const partitionChoices = (topic) =>
  allPartitions(topic).map(({ partition, shard }) => [
    String(partition),
    `Partition ${partition}${shard == null ? "" : ` on shard ${shard}`}`,
  ]);

/** Include the partitions whose shards do not answer. @param {import("./browse.js").Topic} topic */
export const allPartitions = ({ partitions, unavailable_partitions = [] }) =>
  [...partitions, ...unavailable_partitions].sort((a, b) => a.partition - b.partition);

/** @param {Data | null} data @returns {Bytes} */
const stored = (data) => data && (data.base64 != null ? { base64: data.base64 } : { text: data.text });

/** @param {{topic: string, partition: number, offset: string}} place */
export async function sendAgain(place) {
  await write(place.topic, await readWhole(place));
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
  const isEdited = () => control.value !== shown;
  /** @returns {Bytes} */
  const read = () => {
    if (!isEdited()) return old;
    if (isBinary) return { base64: control.value.replace(/\s/g, "") };
    return { text: old?.text?.includes("\r\n") ? control.value.replaceAll("\n", "\r\n") : control.value };
  };
  return {
    element: field(label, control, isBinary ? "It is not text, so this is base64." : isEditable(text) ? "" : TOO_LONG),
    read,
    isEdited,
  };
}

/** @param {Schema} schema */
function schemaLabel({ schema_id, schema_type, message, subject, version }) {
  const name = `${schema_type} schema ${schema_id}`.trim();
  return [subject ? `${name}: ${subject}, version ${version}` : name, message].filter(Boolean).join(", ");
}

/**
 * Edit a key or a value, as JSON if it has a schema.  The JSON stays text, so every digit stays.
 * @param {HTMLInputElement | HTMLTextAreaElement} control @param {string} label
 * @param {Data | null} data the present one @param {Schema[]} schemas those of the topic
 */
function schemaEditor(control, label, data, schemas) {
  const decoded = data?.decoded?.json ? data.decoded : null;
  const old = stored(data);
  const indented = decoded && control instanceof HTMLTextAreaElement && indentedJson(decoded.json);
  const json = decoded && { text: indented && isEditable(indented) ? indented : decoded.json };
  const plain = editor(control, label, json ?? old);
  const isOwn = (/** @type {Schema} */ each) => each.schema_id === decoded?.schema_id && each.message === decoded.message;
  const choices = decoded && !schemas.some(isOwn) ? [{ ...decoded, subject: "", version: 0 }, ...schemas] : schemas;
  if (!choices.length) return plain;
  // Bytes that exist keep their schema, or their lack of one.
  const initial = String(data ? choices.findIndex(isOwn) : 0);
  /** @type {[string, string][]} */
  const options = choices.map((each, position) => [String(position), schemaLabel(each)]);
  const choice = select(`${control.name}_schema`, [...options, ["-1", "No schema"]], initial, {
    "aria-label": `Schema of the ${control.name}`,
  });
  const note = h("div");
  const explain = () => {
    const warning = `This topic's ${control.name}s have a schema. Consumers that decode them will fail at this one.`;
    patch(
      note,
      choices[Number(choice.value)]
        ? h("small", {}, "Write JSON. The node encodes it with this schema.")
        : h("div", { class: "notice warning" }, warning),
    );
  };
  choice.onchange = explain;
  explain();
  const read = () => {
    const typed = plain.read();
    const schema = choices[Number(choice.value)];
    if (data && !plain.isEdited() && choice.value === initial) return old;
    if (!schema) return typed;
    return { json: typed?.text ?? control.value, schema_id: schema.schema_id, message: schema.message };
  };
  return {
    element: h("div", { class: "editor" }, plain.element, h("div", { class: "field" }, choice, note)),
    read,
    isEdited: plain.isEdited,
  };
}

/** @param {{name: string, value: Bytes}[]} old */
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

/**
 * Open the dialog for a new record, or for a copy of an old one.
 * @param {string} name of the topic @param {import("./format.js").LogRecord} [old]
 */
export async function write(name, old) {
  const [topic, schemas] = await Promise.all([
    get("/v1/topics/{topic}", { topic: name, partial: true }),
    get("/v1/topics/{topic}/schemas", { topic: name }),
  ]);
  const key = schemaEditor(h("input", { name: "key", placeholder: !old?.key && "none" }), "Key", old?.key ?? null, schemas.key);
  const value = schemaEditor(h("textarea", { name: "value", rows: 7, autofocus: true }), "Value", old?.value ?? null, schemas.value);
  const headers = headersEditor((old?.headers ?? []).map((each) => ({ name: each.name, value: stored(each.value) })));
  const tombstone = h("input", { type: "checkbox", name: "tombstone", checked: old?.value === null });
  const content = [
    key.element,
    value.element,
    h("label", { class: "check" }, tombstone, "Write a tombstone, which deletes the key"),
    headers.element,
    topic.partition_count > 1 &&
      field("Partition", select("partition", [["", "By the key"], ...partitionChoices(topic)], String(old?.partition ?? ""))),
  ];
  // If a response is lost and the user sends the same record again, it is written once.
  let [sent, idempotencyKey] = ["", ""];
  ask(`Write to ${topic.name}`, content, "Write", async (values) => {
    if (sent !== JSON.stringify(values))
      [sent, idempotencyKey] = [JSON.stringify(values), crypto.getRandomValues(new Uint32Array(4)).join("-")];
    const record = {
      key: values.key || (old?.key && !key.isEdited()) ? key.read() : null,
      value: values.tombstone ? null : (value.read() ?? { text: "" }),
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
