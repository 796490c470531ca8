// One topic: its figures, its tabs, and what a user can do with it.

import { get, send, url } from "./api.js";
import { browse } from "./browse.js";
import { h } from "./dom.js";
import { ago, count, plural, size } from "./format.js";
import { groupList, some } from "./groups.js";
import { isMirror, mirrorNotice } from "./mirrors.js";
import { action, ask, button, confirmLoss, field, form, go, heading, live, muted, stats, table, tabs, toast } from "./parts.js";
import { Rates } from "./rates.js";
import { changedLabels, changedSettings, retentionText, settingsFields } from "./settings.js";
import { ifWhole, outageNotice } from "./shards.js";
import { allPartitions, write } from "./writing.js";

/** @typedef {import("./browse.js").Topic} Topic */

const TABS = [
  ["", "Records"],
  ["partitions", "Partitions"],
  ["groups", "Groups"],
  ["settings", "Settings"],
];
const rates = new Rates();

/** @param {import("./parts.js").Place} place */
export function topicView(place) {
  const { root, name, tab, rights, signal } = place;
  const links = tabs(
    "Topic",
    TABS.map(([each, label]) => [label, url(`/topics/{topic}${each && `/${each}`}`, { topic: name }), each === tab]),
  );
  const content = h("div", { class: "stack" });
  const writeRecord = () => write(name).catch((error) => error.name === "AbortError" || toast(error.message));
  const writing = h("div", {}, rights.topic.includes("produce") && button("Write a record", writeRecord, "primary"));
  /** @type {Topic | undefined} */
  let topic;
  const load = async () => {
    const isFirst = !topic;
    topic = await get("/v1/topics/{topic}", { topic: name, partial: true }, signal);
    rates.note(topic.unavailable_shards ? [] : [[topic.topic_id, topic.records_written]], topic.time_ms);
    writing.hidden = isMirror(topic);
    if (isFirst && tab === "groups") content.append(groupList(signal, name).element);
    else if (isFirst && tab === "settings") content.append(...settings(topic, rights.topic.includes("administer")));
    else if (isFirst && tab !== "partitions") content.append(...browse(topic, place));
    return topic;
  };
  const figures = live(signal, load, (each) => [
    stats({
      Partitions: count(each.partition_count),
      ...(each.shards && { Shards: each.shards.join(", ") }),
      Offsets: ifWhole(each, count(each.record_count)),
      Size: ifWhole(each, size(each.size)),
      Rate: rates.text(each.topic_id),
      Keeps: retentionText(each.settings),
    }),
    outageNotice(
      [each],
      each.partitions.length
        ? "To read or write, choose a partition of another shard."
        : "Until it answers, this page cannot read or write the topic.",
    ),
    mirrorNotice(each),
    heldNotice(each),
    links.cloneNode(true),
    ...(tab === "partitions" ? partitions(each) : []),
  ]);
  const back = h("a", { href: url("/topics") }, "All topics");
  root.append(heading(name, back, writing), figures.element, content);
}

/** @param {Topic} topic */
function heldNotice({ partitions }) {
  const held = partitions.filter((each) => each.held_count);
  const heldCount = held.reduce((sum, each) => sum + each.held_count, 0);
  const place = `partition${held.length === 1 ? "" : "s"} ${some(held.map((each) => String(each.partition)))}`;
  // The element is always there, so that the tabs behind it keep their focus.
  return h(
    "div",
    { class: "notice warning", hidden: !heldCount },
    heldCount > 0 && [
      h("strong", {}, `An open transaction holds back ${plural(heldCount, "record")} at the end of ${place}.`),
      h(
        "p",
        {},
        "This page, and consumers of committed records, wait until it ends. ",
        h("a", { href: url("/transactions") }, "See the open transactions"),
        ".",
      ),
    ],
  );
}

/** @param {Topic} topic */
function partitions(topic) {
  /** @param {(partition: Topic["partitions"][number]) => import("./dom.js").Child} cell */
  const ifKnown = (cell) => (/** @type {ReturnType<typeof allPartitions>[number]} */ each) =>
    "size" in each ? cell(each) : muted("unknown");
  return table(allPartitions(topic), {
    Partition: ({ partition }) => h("a", { href: url("/topics/{topic}", { topic: topic.name, partition }) }, partition),
    ...(topic.shards && { Shard: (each) => String(each.shard) }),
    "#Start offset": ifKnown((each) => count(each.start_offset)),
    "#Next offset": ifKnown((each) => count(each.high_watermark)),
    "#Size": ifKnown((each) => size(each.size)),
    "Last write": ifKnown((each) => muted(each.last_timestamp_ms ? ago(each.last_timestamp_ms, topic.time_ms) : "never")),
  });
}

/** Load a topic again, unless another one has taken its name. @param {Topic} topic */
async function present({ name, topic_id }) {
  const found = await get("/v1/topics/{topic}", { topic: name, partial: true });
  if (found.topic_id !== topic_id) throw new Error(`The topic ${name} was deleted and created again. Load the page again to see it.`);
  return found;
}

/** @param {Topic} topic @param {boolean} mayChange */
function settings(topic, mayChange) {
  const partitionCount = h("input", {
    name: "partitions",
    type: "number",
    required: true,
    readonly: isMirror(topic),
    min: topic.partition_count,
    value: topic.partition_count,
  });
  const hint = isMirror(topic) ? "A mirror has the partitions of its source." : "Partitions can only be added.";
  const fields = [field("Partitions", partitionCount, hint), ...settingsFields(topic.settings)];
  if (!mayChange) return [h("fieldset", { class: "card padded narrow stack", disabled: true, "aria-label": "Settings" }, fields)];
  return [
    h(
      "div",
      { class: "card padded narrow" },
      form(fields, h("button", { class: "primary" }, "Save"), async (values) => save(topic, values, await present(topic))),
    ),
    h(
      "div",
      { class: "card padded narrow spread", hidden: isMirror(topic) },
      h("div", {}, h("strong", {}, "Empty this topic"), h("p", { class: "muted" }, "Its records are removed, and its settings stay.")),
      action("Empty topic", async () => clear(await present(topic)), "danger"),
    ),
    h(
      "div",
      { class: "card padded narrow spread" },
      h("div", {}, h("strong", {}, "Delete this topic"), h("p", { class: "muted" }, "Its records are removed from all nodes.")),
      action("Delete topic", async () => remove(await present(topic)), "danger"),
    ),
  ];
}

/** A box that the user must check. @param {string} name @param {string} text */
const consent = (name, text) => h("label", { class: "check" }, h("input", { type: "checkbox", name, required: true }), text);

/** Say how the limits of retention work, and how much the size can remove now. @param {Topic} topic @param {Topic["settings"]} after */
function retentionNotes({ partitions, unavailable_shards }, after) {
  if (!(after.configs?.["cleanup.policy"] ?? "delete").includes("delete")) return [];
  const [ageMs, limit, segment] = [after.retention_age_ms, after.retention_size, after.segment_size_max].map(Number);
  const excess = partitions.reduce((sum, each) => sum + Math.max(0, each.size - limit), 0);
  const now = excess ? `At most ${size(excess)} go now.` : "No partition is that large now.";
  return [
    ageMs > 0 && "The age counts from a record's arrival in the cluster, and not from the time that its producer gave it.",
    limit > 0 &&
      `Each partition keeps at least its newest ${size(limit)}. Only whole segments${segment ? ` of ${size(segment)}` : ""} go, and never the newest, so a partition keeps up to one segment more. ${unavailable_shards ? "" : now}`,
  ].flatMap((each) => (each ? h("p", {}, each) : []));
}

/**
 * Ask for the user's edits, and show their effect on the topic as it is now.
 * @param {Topic} loaded as the form has shown it @param {Record<string, string>} values @param {Topic} topic as it is now
 */
function save(loaded, values, topic) {
  const changes = changedSettings(values, loaded.settings);
  const grown = Number(values.partitions) > topic.partition_count ? Number(values.partitions) : undefined;
  const isChanged = Object.keys(changes).length > 0;
  if (!grown && !isChanged) throw new Error("Nothing was changed.");
  const after = { ...topic.settings, ...changes, configs: { ...topic.settings.configs, ...changes.configs } };
  const kept = retentionText(after);
  const isSameRetention = kept === retentionText(topic.settings) && !("retention_age_ms" in changes || "retention_size" in changes);
  const mayRemove = !isSameRetention && kept !== "everything";
  const isCompacted = !!after.configs["cleanup.policy"]?.includes("compact");
  const beginsCompaction = isCompacted && !topic.settings.configs?.["cleanup.policy"]?.includes("compact");
  const othersChanges = changedLabels(loaded.settings, topic.settings);
  if (topic.partition_count !== loaded.partition_count) othersChanges.push("Partitions");
  if (changes.configs?.["max.compaction.lag.ms"] && !isCompacted)
    throw new Error("max.compaction.lag.ms would erase nothing, because the topic is not compacted.");
  const content = [
    othersChanges.length > 0 &&
      h(
        "p",
        { class: "notice warning" },
        `Changed since this form was loaded: ${othersChanges.join(", ")}. The effect below includes that.`,
      ),
    isChanged &&
      h("p", {}, `The topic will ${isSameRetention ? "still " : ""}keep: ${kept}.`, mayRemove && " Other records are permanently deleted."),
    ...(mayRemove ? retentionNotes(topic, after) : []),
    beginsCompaction && consent("compacts", "I accept that compaction permanently deletes all but the last record of each key."),
    !!grown &&
      h("p", {}, `It will have ${plural(grown, "partition")}. New records of a key can then go to another partition than its old ones.`),
    !!grown &&
      topic.has_ordered_queue &&
      h(
        "p",
        { class: "notice warning" },
        "An ordered queue reads this topic. New jobs of a key can overtake its old ones, so stop the producers until these are finished. ",
        "One partition serves any number of workers.",
      ),
    !!grown &&
      isCompacted &&
      consent("force", "The topic is compacted. I accept that keys which move keep their old values, and can return after a deletion."),
    !!grown &&
      topic.shards &&
      field(
        "Shards of the new partitions",
        h("input", { name: "shards", required: true, value: topic.shards.join(",") }),
        "With a new shard, Python's transactions lose this topic, and an HTTP batch must name its partition.",
      ),
  ];
  ask(`Change ${topic.name}?`, content, "Change", async ({ shards, force }) => {
    await send(
      "patch",
      "/v1/topics/{topic}",
      { topic: topic.name },
      {
        partition_count: grown,
        shards,
        settings: isChanged ? changes : undefined,
        force: !!force,
        allow_split: true,
        if_version: topic.version,
      },
    );
    go(location.pathname);
    return "Saved.";
  });
}

/** Say which queues lose jobs or dead letters with the records of a topic. @param {string} topic */
async function queueLosses(topic) {
  const listed = await get("/v1/queues", { partial: true }).catch(() => null);
  const losses = (listed?.queues ?? []).flatMap((queue) => {
    const jobs = plural(queue.waiting_count + queue.locked_count + queue.delayed_count, "unfinished job");
    const others = queue.topics.length > 1 ? " in all its topics" : "";
    if (queue.topics.includes(topic)) return `The queue ${queue.name} reads this topic, and has ${jobs}${others}.`;
    const letters = plural(queue.dead_count, "dead letter");
    return queue.dead_letter_topics.includes(topic)
      ? `The queue ${queue.name} keeps its dead letters here, and has ${letters}${others}.`
      : [];
  });
  if (!listed || listed.unavailable_queues) losses.push("Some queues could not be checked, and may lose jobs.");
  return losses.map((each) => h("strong", {}, each));
}

/** @param {Topic} topic */
async function remove({ name, topic_id, size: bytes, unavailable_shards }) {
  const loss = `This removes ${unavailable_shards ? "an unknown amount" : size(bytes)} of records, and the offsets of all groups in this topic. It cannot be undone.`;
  confirmLoss(
    `Delete ${name}?`,
    [loss, ...(await queueLosses(name))],
    "Delete",
    async () => {
      await send("delete", "/v1/topics/{topic}", { topic: name, topic_id });
      go(url("/topics"));
      return `Deleted ${name}.`;
    },
    name,
  );
}

/** @param {Topic} topic */
async function clear({ name, topic_id, size: bytes, record_count, partitions, unavailable_shards }) {
  if (unavailable_shards) return toast("The topic can be emptied once all its shards answer.");
  const held = partitions.reduce((sum, each) => sum + each.held_count, 0);
  const losses = [
    `This removes up to ${plural(record_count - held, "record")}, with ${size(bytes)}. Those that arrive from now on stay. It cannot be undone.`,
    "Groups and queues never get those that they have not read yet. The topic keeps its settings, and its offsets continue to count.",
    held > 0 && `An open transaction holds back ${plural(held, "record")}, which the topic keeps.`,
    ...(await queueLosses(name)),
  ];
  confirmLoss(
    `Empty ${name}?`,
    losses,
    "Empty",
    async () => {
      const start_offsets = partitions.map((each) => String(BigInt(each.high_watermark) - BigInt(each.held_count)));
      await send("post", "/v1/topics/{topic}/trim", { topic: name }, { topic_id, start_offsets });
      go(url("/topics/{topic}", { topic: name }));
      return `Emptied ${name}.`;
    },
    name,
  );
}
