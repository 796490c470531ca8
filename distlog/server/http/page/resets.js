// The dialogs that move a group's offsets.  Each shows a dry run, and then commits exactly its offsets, if its version still holds.

import { get, readFirst, send, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, parseCount, parseTime, plural, zoneName } from "./format.js";
import { ask, button, field, muted, problem, select } from "./parts.js";
import { glimpse, PREVIEW_SIZE } from "./records.js";

/** @typedef {{topic: string, partition: number}} Place */
/** @typedef {Awaited<ReturnType<typeof plan>>} Plan */

// A reset can be confirmed only after this time, so that a double click or key press confirms nothing.
const READING_MS = 1500;

/** Asking for the right leaves no denial in the audit log. @param {string} topic @param {AbortSignal} [signal] */
export const mayConsume = async (topic, signal) => (await get("/v1/rights", { topic }, signal)).topic.includes("consume");
/** @param {string} group */
const describe = (group) => get("/v1/groups/{group}", { group, partial: true });

/** Return what a reset would do. @param {string} group @param {object} request */
async function plan(group, request) {
  const { resets, version } = await send("post", "/v1/groups/{group}/reset", { group }, { ...request, dry_run: true });
  // A reset would create a group that was deleted before the dry run.
  await describe(group);
  return { group, request, resets, version };
}

/** @param {Plan} shown */
function carryOut({ group, request, resets, version }) {
  const body = { ...request, if_version: version, new_offsets: resets.map((each) => each.new_offset) };
  return send("post", "/v1/groups/{group}/reset", { group }, body);
}

/** Return a group, and the topics to choose from: its own, and then all others. @param {string} name */
async function choices(name) {
  const [group, { topics }] = await Promise.all([describe(name), get("/v1/topics", { partial: true })]);
  const names = new Set([...group.partitions.map((each) => each.topic), ...topics.map((each) => each.name).sort()]);
  return { group, topics: [...names].map((each) => /** @type {[string, string]} */ ([each, each])) };
}

/** A form whose button is disabled also ignores the key Enter. @param {HTMLElement} part of the form @param {boolean} isAllowed */
const allow = (part, isAllowed) => part.closest("form")?.querySelector("button.danger")?.toggleAttribute("disabled", !isAllowed);

/** Show what a skip passes.  Throws if the user may read the record, but the read fails. @param {Plan} shown */
async function skipped({ group, resets: [{ topic, partition, new_offset }] }) {
  const offset = String(BigInt(new_offset) - 1n);
  const link = h("a", { href: url("/topics/{topic}", { topic, partition, offset, open: 1 }) }, `offset ${count(offset)}`);
  const effect = h("p", {}, `${group} will never read the record at `, link, ` of ${topic}:${partition}. It stays in the topic.`);
  if (!(await mayConsume(topic))) return [effect, muted("You may not read this topic, so the record is not shown.")];
  const record = await readFirst({ topic, partition, offset, size_max: PREVIEW_SIZE, decode: true });
  if (record?.offset === offset)
    return [
      effect,
      record.key && h("p", {}, "Key: ", h("code", {}, glimpse(record.key, ""))),
      h("pre", { tabindex: 0 }, glimpse(record.value, "tombstone")),
    ];
  return [
    h("p", {}, `${group} will pass only offset ${count(offset)} of ${topic}:${partition}.`),
    h(
      "p",
      { class: "notice warning" },
      "That offset has no committed record: it was aborted, compacted or deleted. Only consumers of uncommitted records get an aborted one.",
      !!record && ` The next committed record is at offset ${count(record.offset)}, and is not skipped.`,
    ),
  ];
}

/** Move a group past one offset of one partition. @param {string} name @param {() => void} refresh @param {Place} [place] the partition to begin with */
export async function skip(name, refresh, place) {
  const { topics } = await choices(name);
  const topic = select("topic", [["", "Choose one"], ...topics], place?.topic ?? "");
  const partition = h("input", { name: "partition", type: "number", min: 0, required: true, value: place?.partition ?? 0 });
  const preview = h("div", { class: "stack preview", role: "status" });
  /** @type {Plan | null} */
  let shown = null;
  let lookCount = 0;
  const look = async () => {
    const number = ++lookCount;
    shown = null;
    allow(preview, false);
    if (!topic.value || !partition.validity.valid) return patch(preview);
    patch(preview, muted("Loading…"));
    try {
      const found = await plan(name, { to: "next", topic: topic.value, partitions: [Number(partition.value)] });
      const parts = await skipped(found);
      if (number !== lookCount) return;
      shown = found;
      patch(preview, parts);
      allow(preview, true);
    } catch (error) {
      if (number === lookCount) patch(preview, problem(error), again());
    }
  };
  const again = () => h("div", {}, button("Look again", look));
  const controls = h("div", { class: "columns" }, field("Topic", topic), field("Partition", partition));
  controls.oninput = look;
  const submit = async () => {
    if (!shown) return null;
    const [moved] = shown.resets;
    try {
      await carryOut(shown);
    } catch (error) {
      allow(preview, false);
      patch(preview, problem(error), again());
      if (preview.isConnected) return null;
      throw error;
    }
    refresh();
    return `Skipped offset ${count(BigInt(moved.new_offset) - 1n)} of ${moved.topic}:${moved.partition}.`;
  };
  ask("Skip one record?", [controls, preview], "Skip record", submit, "danger");
  if (preview.isConnected) await look();
}

/**
 * The first submission only shows what would change, and the second one changes it.
 * @param {string} name @param {() => void} refresh @param {Place} [place] the partition to begin with
 */
export async function reset(name, refresh, place) {
  const { group, topics } = await choices(name);
  const topic = select("topic", group.partitions.length ? [["", "All topics of the group"], ...topics] : topics, place?.topic ?? "");
  const partition = field(
    "Partition",
    h("input", { name: "partition", type: "number", min: 0, placeholder: "all", value: place?.partition }),
  );
  const offset = field("Offset", h("input", { name: "offset", inputmode: "numeric" }));
  const moment = field("Time", h("input", { name: "time", type: "datetime-local", step: 1 }), `In ${zoneName()}.`);
  const to = select(
    "to",
    [
      ["earliest", "The oldest record"],
      ["latest", "The end"],
      ["time", "A time"],
      ["offset", "An offset"],
    ],
    "earliest",
  );
  const preview = h("div", { class: "stack preview", role: "status" });
  const controls = h("div", { class: "stack" }, field("Topic", topic), partition, field("Continue at", to), offset, moment);
  /** @type {Plan | null} */
  let shown = null;
  let editCount = 0;
  const forget = () => {
    editCount++;
    shown = null;
    partition.hidden = !topic.value;
    offset.hidden = to.value !== "offset";
    moment.hidden = to.value !== "time";
    patch(preview);
  };
  controls.oninput = forget;
  forget();
  const submit = async (/** @type {Record<string, string>} */ values) => {
    if (shown) {
      const { resets } = await carryOut(shown).finally(forget);
      refresh();
      return `Reset ${plural(resets.length, "partition")}.`;
    }
    if (values[values.to] === "") throw new Error(`Give the ${values.to}.`);
    const editCountBefore = editCount;
    const found = await plan(name, {
      to: values.to,
      topic: values.topic,
      partitions: values.topic && values.partition ? [Number(values.partition)] : [],
      time_ms: values.to === "time" ? parseTime(values.time) : undefined,
      offset: values.to === "offset" ? parseCount(values.offset, "Offset") : undefined,
    });
    if (editCount !== editCountBefore) return null;
    shown = found;
    showPreview(preview, found);
    return null;
  };
  const members =
    group.members.length > 0 && h("div", { class: "notice warning" }, `Stop the group's ${plural(group.members.length, "member")} first.`);
  ask(`Reset ${name}`, [members, controls, preview], "Reset", submit, "danger");
}

/** @param {HTMLElement} preview @param {Plan} shown */
function showPreview(preview, { resets }) {
  const moves = resets.map(
    (each) => `${each.topic}:${each.partition}  ${each.old_offset == null ? "none" : count(each.old_offset)} → ${count(each.new_offset)}`,
  );
  patch(
    preview,
    h("pre", { tabindex: 0 }, moves.join("\n")),
    h("strong", {}, "The group will reprocess or skip these records. Press Reset again to confirm."),
  );
  allow(preview, false);
  setTimeout(allow, READING_MS, preview, true);
}
