// The dialog that writes a record: a new one, an edited copy, or a dead letter that goes back.

import { get, readWhole, send, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, indentedJson, pairs } from "./format.js";
import { ask, field, go, select } from "./parts.js";

/** @typedef {import("./browse.js").Topic} Topic */
/** @typedef {{text?: string, base64?: string} | null} Bytes */
/** @typedef {import("./format.js").Data} Data */
/** @typedef {import("./format.js").LogRecord} LogRecord */
/** @typedef {{topic: string, partition: number, offset: string}} RecordPlace */
/** @typedef {import("./api.js").Got<"/v1/topics/{topic}/schemas">["value"][number]} Schema */

export const LETTER_HEADER = "__dlq.errors.";
// Marks a job that was sent back.  All other queues pass over it.
const ONLY_FOR = "distlog-queue";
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

/** Return what a dead letter says about its job, or "". @param {LogRecord} letter @param {string} name */
export const letterFact = (letter, name) => letter.headers.findLast((each) => each.name === LETTER_HEADER + name)?.value?.text ?? "";
/** @param {LogRecord} record */
export const isLetter = (record) => !!(letterFact(record, "group") && letterFact(record, "topic"));

/** Return a record without the headers that queues have added. @param {LogRecord} record */
const unmarked = (record) => ({
  ...record,
  headers: record.headers.filter(({ name }) => !name.startsWith(LETTER_HEADER) && name !== ONLY_FOR),
});

/** Open the dialog for a copy of a record.  A dead letter goes back to the topic of its job. @param {RecordPlace} place */
export async function sendAgain(place) {
  const record = await readWhole(place);
  await (isLetter(record) ? sendBack(place, record) : write(place.topic, record, record.partition));
}

/** Ask for a topic, and then open the dialog for a copy there. @param {RecordPlace} place */
export async function sendElsewhere(place) {
  const [record, { topics }] = await Promise.all([readWhole(place), get("/v1/topics", { partial: true })]);
  const names = h(
    "datalist",
    { id: "target-names" },
    topics.map((each) => h("option", { value: each.name })),
  );
  const input = h("input", { name: "topic", required: true, autocomplete: "off", list: names.id });
  const hint = isLetter(record) ? "The dead letter stays, and a redrive still sends it back." : "You can edit the copy next.";
  ask("Send to another topic", [field("Topic", input, hint), names], "Continue", async ({ topic }) => {
    await write(topic, unmarked(record));
    return "";
  });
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
 * @param {boolean} isForeign the present one is from another topic
 */
function schemaEditor(control, label, data, schemas, isForeign) {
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
    const schema = choices[Number(choice.value)];
    const isUnknown = isForeign && schemas.length > 0 && !schemas.includes(schema);
    const warning = !schema
      ? `This topic's ${control.name}s have a schema. Consumers that decode them will fail at this one.`
      : isUnknown && `This topic's ${control.name}s have another schema (${schemaLabel(schemas[0])}). Its consumers may fail at this one.`;
    patch(
      note,
      warning ? h("div", { class: "notice warning" }, warning) : h("small", {}, "Write JSON. The node encodes it with this schema."),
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
  const parse = (/** @type {string} */ line) => {
    if (lines.includes(line)) return [old[lines.indexOf(line)]];
    if (line.trim() && !line.includes(":")) throw new Error("Write each header as `name: value`, with a colon.");
    return pairs(line, ":").map(([name, value]) => ({ name, value: { text: value } }));
  };
  const read = () => (control.value === shown ? old : control.value.split("\n").flatMap(parse));
  return { element: field("Headers", control, hint), read };
}

/**
 * Return the controls for a record of a topic, and a function that reads them.
 * @param {string} topic @param {LogRecord} [old] @param {boolean} isForeign `old` is from another topic
 */
async function recordEditor(topic, old, isForeign = false) {
  const schemas = await get("/v1/topics/{topic}/schemas", { topic });
  const keyControl = h("input", { name: "key", placeholder: !old?.key && "none" });
  const key = schemaEditor(keyControl, "Key", old?.key ?? null, schemas.key, isForeign);
  const valueControl = h("textarea", { name: "value", rows: 7, autofocus: true });
  const value = schemaEditor(valueControl, "Value", old?.value ?? null, schemas.value, isForeign);
  const headers = headersEditor((old?.headers ?? []).map((each) => ({ name: each.name, value: stored(each.value) })));
  const tombstone = h("input", { type: "checkbox", name: "tombstone", checked: old?.value === null });
  valueControl.oninput = () => {
    if (valueControl.value) tombstone.checked = false;
  };
  const read = () => {
    if (tombstone.checked && valueControl.value && value.isEdited())
      throw new Error("A tombstone has no value. Clear the field Value, or the box of the tombstone.");
    return {
      key: keyControl.value || (old?.key && !key.isEdited()) ? key.read() : null,
      value: tombstone.checked ? null : (value.read() ?? { text: "" }),
      headers: headers.read(),
    };
  };
  const check = h("label", { class: "check" }, tombstone, "Write a tombstone, which deletes the key");
  return { elements: [key.element, value.element, check, headers.element], key, read };
}

/** @param {RecordPlace} place @param {LogRecord} letter */
async function sendBack(place, letter) {
  const [group, job_topic] = [letterFact(letter, "group"), letterFact(letter, "topic")];
  const editor = await recordEditor(job_topic, unmarked(letter));
  const unedited = JSON.stringify(editor.read());
  const effect = `The queue ${group} runs the job again, as you leave it here. A later redrive skips this dead letter.`;
  ask(`Send back to ${job_topic}`, [h("p", {}, effect), ...editor.elements], "Write", async () => {
    const record = editor.read();
    const correction = JSON.stringify(record) === unedited ? null : record;
    await send("post", "/v1/queues/{group}/redrive", { group }, { letter: { ...place, job_topic, correction } });
    go(url("/queues/{group}", { group }));
    return `Written to ${job_topic}, for the queue ${group}.`;
  });
}

/**
 * Repeat a tombstone in the other partitions in which its key has a value, and return a sentence about that.
 * Clients differ in where they put a key, and such a value would return when the tombstone expires.
 * @param {string} topic @param {number} partition @param {string} offset of the tombstone
 */
async function deleteCopies(topic, partition, offset) {
  // Only the stored record has the bytes of a key with a schema.
  const [{ key }] = (await get("/v1/topics/{topic}/records", { topic, partition, offset, limit: 1 })).records;
  if (!key) return "";
  const bytes = key.base64 ? Uint8Array.from(atob(key.base64), (each) => each.charCodeAt(0)) : new TextEncoder().encode(key.text);
  const hex = Array.from(bytes, (each) => each.toString(16).padStart(2, "0")).join("");
  const query = { topic, key: hex, encoding: /** @type {const} */ ("hex"), order: /** @type {const} */ ("oldest"), size_max: 0 };
  const withValue = new Set();
  let cursor = "";
  do {
    const step = await get("/v1/topics/{topic}/search", { ...query, cursor });
    for (const record of step.records) withValue[record.value === null ? "delete" : "add"](record.partition);
    cursor = step.cursor ?? "";
  } while (cursor);
  withValue.delete(partition);
  for (const other of withValue)
    await send("post", "/v1/topics/{topic}/batches", { topic }, { partition: other, records: [{ key: stored(key), value: null }] });
  return withValue.size ? ` The key is also deleted in partition ${[...withValue].join(", ")}.` : "";
}

/**
 * Open the dialog for a new record, or for a copy of an old one.
 * @param {string} name of the topic @param {LogRecord} [old] @param {number} [oldPartition] for as long as the key is the old one
 */
export async function write(name, old, oldPartition) {
  const [topic, editor] = await Promise.all([
    get("/v1/topics/{topic}", { topic: name, partial: true }),
    recordEditor(name, old, oldPartition === undefined),
  ]);
  const initial = String(oldPartition ?? "");
  const partitions = select("partition", [["", "By the key"], ...partitionChoices(topic)], initial);
  editor.key.element.oninput = (event) => {
    // Another schema gives the key other bytes, too.
    partitions.value = editor.key.isEdited() || event.target instanceof HTMLSelectElement ? "" : initial;
  };
  // The user's own choice stays.
  partitions.onchange = () => {
    editor.key.element.oninput = null;
  };
  const content = [
    ...editor.elements,
    topic.partition_count > 1 &&
      field("Partition", partitions, "By the key, a tombstone also goes to each other partition in which the key has a value."),
  ];
  // If a response is lost and the user sends the same record again, it is written once.
  let [sent, idempotencyKey] = ["", ""];
  ask(`Write to ${topic.name}`, content, "Write", async (values) => {
    if (sent !== JSON.stringify(values))
      [sent, idempotencyKey] = [JSON.stringify(values), crypto.getRandomValues(new Uint32Array(4)).join("-")];
    const body = { partition: values.partition ? Number(values.partition) : undefined, records: [editor.read()] };
    const { partition, offset } = await send("post", "/v1/topics/{topic}/batches", { topic: topic.name }, body, {
      "Idempotency-Key": idempotencyKey,
    });
    const mayHaveCopies = topic.partition_count > 1 && body.records[0].value === null;
    const unsearched = (/** @type {Error} */ error) => ` The key may remain in other partitions: ${error.message}`;
    // A partition that the user has chosen is the only one meant.
    const also = mayHaveCopies && editor.key.element.oninput ? await deleteCopies(topic.name, partition, offset).catch(unsearched) : "";
    // A tail shows the record by itself, and a search keeps its results.
    const stays = new URLSearchParams(location.search).has("live") || location.pathname === url("/search");
    if (!stays) go(url("/topics/{topic}", { topic: topic.name }));
    return `Written to partition ${partition} at offset ${count(offset)}.${also}`;
  });
}
