// Consumer groups: the list, and one group with its members, offsets and lag.

import { get, poll, readFirst, send, url } from "./api.js";
import { blockedMarks } from "./blocked.js";
import { chart, note, sparkline } from "./chart.js";
import { h } from "./dom.js";
import { count, duration, plural, short, time } from "./format.js";
import { action, badge, confirmLoss, empty, filterBox, filtered, go, heading, live, muted, section, stats, table } from "./parts.js";
import { Rates } from "./rates.js";
import { mayConsume, reset, skip } from "./resets.js";
import { ifWhole, outageNotice } from "./shards.js";

/** @typedef {import("./api.js").Got<"/v1/groups/{group}">} Group */
/** @typedef {Group["partitions"][number]} Progress */

const NAMED_MAX = 6;
// The page finds the lag in time of so many partitions, the most lagging first.  Each needs a read.
const TIMED_COUNT_MAX = 50;
const TIMING_PAUSE_MS = 4000;
export const LAG_NOTE = "A lag leaves out the partitions in which the group has neither a committed offset nor a member.";
/** The lag of each group since the page has seen it. @type {Map<string, import("./chart.js").Series>} */
let lags = new Map();

/** @param {{name: string, lag: number, unavailable_shards?: number[]}} group @param {number} timeMs */
function noteLag({ name, lag, unavailable_shards }, timeMs) {
  const series = lags.get(name) ?? [];
  note(series, timeMs, unavailable_shards ? null : lag);
  return series;
}

/** @param {string} state */
const stateBadge = (state) => badge(state, /stable/i.test(state) ? "good" : /empty|dead/i.test(state) ? "" : "warning");
/** @param {string} topic */
const topicLink = (topic) => h("a", { href: url("/topics/{topic}", { topic }) }, topic);
/** @param {string[]} names */
export const some = (names) =>
  names.slice(0, NAMED_MAX).join(", ") + (names.length > NAMED_MAX ? ` and ${count(names.length - NAMED_MAX)} more` : "");

/** @param {import("./parts.js").Place} place */
export function groupsView({ root, signal }) {
  const list = groupList(signal);
  root.append(heading("Groups", "Consumers that share the work on topics"), filterBox("Filter groups", list.redraw), list.element);
}

/** All groups, or those of a topic with their lag in it. @param {AbortSignal} signal */
export function groupList(signal, topic = "") {
  const rates = new Rates();
  const load = async () => {
    const { groups, time_ms } = await get("/v1/groups", { partial: true, troubles: true }, signal);
    lags = new Map(groups.map((each) => [each.name, noteLag(each, time_ms)]));
    rates.note(
      groups.filter((each) => !each.unavailable_shards).map((each) => [each.name, each.records_read]),
      time_ms,
    );
    return groups.filter((each) => !topic || each.topics.includes(topic));
  };
  /** @param {Awaited<ReturnType<typeof load>>[number]} group */
  const lagOf = ({ lag, topics, topic_lags }) => (topic ? (topic_lags[topics.indexOf(topic)] ?? lag) : lag);
  const blocked = blockedMarks(signal, () => list.redraw());
  /** @type {ReturnType<typeof live>} */
  const list = live(signal, load, (groups) => {
    const command = `distlog consume${topic && ` -t ${topic}`} --group workers`;
    if (!groups.length) return empty("No consumer groups", "A group appears when its first member joins.", command);
    const rows = table(
      filtered(groups),
      {
        Name: (each) => h("a", { href: url("/groups/{group}", { group: each.name }) }, each.name),
        State: (each) => [
          each.stalled_ms ? badge(`stalled for ${duration(each.stalled_ms)}`, "error") : stateBadge(each.state),
          !!each.lost_count && [" ", badge(`lost ${plural(each.lost_count, "record")}`, "error")],
          blocked(each.topics.filter((_, position) => each.topic_lags[position] > 0)),
        ],
        "#Lag": (each) => ifWhole(each, lagOf(each) < 0 ? "–" : count(lagOf(each))),
        ...(!topic && { Trend: (each) => sparkline(lags.get(each.name) ?? []), "#Rate": (each) => rates.text(each.name) }),
        "#Members": (each) => count(each.member_count),
        Topics: (each) => some(each.topics),
      },
      "page",
      {
        redraw: list.redraw,
        by: {
          Name: (each) => each.name,
          State: (each) => each.state,
          Lag: lagOf,
          Rate: (each) => rates.of(each.name),
          Members: (each) => each.member_count,
        },
      },
    );
    return [outageNotice(groups, "Groups continue to read the partitions of the other shards."), ...rows, muted(LAG_NOTE)];
  });
  return list;
}

/** @param {import("./parts.js").Place} place */
export function groupView({ root, name, rights, signal }) {
  /** @type {Group | undefined} */
  let group;
  const load = async () => {
    const isFirst = !group;
    group = await get("/v1/groups/{group}", { group: name, partial: true }, signal);
    if (isFirst) updateTimes();
    lags.set(name, noteLag(group, group.time_ms));
    return group;
  };
  const mayChange = rights.group.includes("administer");
  const times = new UnreadTimes(signal);
  /** @type {ReturnType<typeof live>} */
  const state = live(signal, load, (each) => drawGroup(each, offsetTable(each, times, mayChange, state)));
  const updateTimes = poll(() => times.update(group?.partitions ?? []).then(state.redraw), signal, TIMING_PAUSE_MS);
  root.append(
    heading(
      name,
      h("a", { href: url("/groups") }, "All groups"),
      mayChange && action("Skip a record", () => skip(name, state.refresh)),
      mayChange && action("Reset offsets", () => reset(name, state.refresh)),
      mayChange && action("Delete group", async () => remove(await load()), "danger"),
    ),
    state.element,
  );
}

/** @param {Progress} progress */
const nameOf = ({ topic, partition }) => `${topic}:${partition}`;
/** Return the first offset that the group has yet to read. @param {Progress} progress */
const firstUnread = ({ high_watermark, lag }) => String(BigInt(high_watermark) - BigInt(lag));

/** Return the record that a group reads next in a partition, if there is one. @param {Progress} progress @param {AbortSignal} [signal] */
function nextRecord(progress, signal) {
  const { topic, partition } = progress;
  return readFirst({ topic, partition, offset: firstUnread(progress), size_max: 0 }, signal);
}

/** The time of the oldest unread record of each partition that the user may read. */
class UnreadTimes {
  /** @type {Map<string, {offset: string, timeMs: number | undefined}>} */
  known = new Map();
  /** @type {Map<string, boolean>} */
  readable = new Map();

  /** @param {AbortSignal} signal */
  constructor(signal) {
    this.signal = signal;
  }

  /** @param {Progress[]} partitions */
  async update(partitions) {
    const lagging = partitions.filter((each) => each.lag > 0).sort((a, b) => b.lag - a.lag);
    const known = new Map();
    for (const progress of lagging.slice(0, TIMED_COUNT_MAX)) {
      const old = this.known.get(nameOf(progress));
      // A failed read leaves the time unknown until the next round.
      const found = old?.offset === firstUnread(progress) && old.timeMs ? old : await this.read(progress).catch(() => null);
      if (found) known.set(nameOf(progress), found);
    }
    this.known = known;
  }

  /** @param {Progress} progress */
  async read(progress) {
    const { topic } = progress;
    if (!this.readable.has(topic)) this.readable.set(topic, await mayConsume(topic, this.signal));
    if (!this.readable.get(topic)) return null;
    return { offset: firstUnread(progress), timeMs: (await nextRecord(progress, this.signal))?.timestamp_ms };
  }

  /** @param {Progress} progress @param {number} nowMs */
  cell(progress, nowMs) {
    const timeMs = progress.lag > 0 && this.known.get(nameOf(progress))?.timeMs;
    return timeMs && timeMs > 0 ? h("span", { title: time(timeMs) }, duration(Math.max(0, nowMs - timeMs))) : muted("–");
  }
}

/** @param {Group} group @param {UnreadTimes} times @param {boolean} mayChange @param {ReturnType<typeof live>} state */
function offsetTable(group, times, mayChange, { refresh, redraw }) {
  const actions = (/** @type {Progress} */ each) =>
    h(
      "div",
      { class: "job-buttons" },
      each.lag > 0 && action("Skip…", () => skip(group.name, refresh, each)),
      action("Reset…", () => reset(group.name, refresh, each)),
    );
  return table(
    group.partitions,
    {
      Topic: (each) => topicLink(each.topic),
      "#Partition": (each) => each.partition,
      "#Committed": ({ topic, partition, offset }) =>
        offset == null
          ? muted("none")
          : h("a", { href: url("/topics/{topic}", { topic, partition, offset: offset[0] === "-" ? null : offset }) }, count(offset)),
      "#End": (each) => count(each.high_watermark),
      "#Lag": (each) => count(each.lag),
      "#Lag in time": (each) => times.cell(each, group.time_ms),
      Member: (each) => (each.member_id ? h("code", { class: "job-key", title: each.member_id }, each.member_id) : muted("–")),
      ...(mayChange && { Actions: actions }),
    },
    "page",
    { redraw, by: { Topic: (each) => each.topic, Lag: (each) => each.lag } },
    nameOf,
  );
}

/** @param {Group} group */
function lossNotice({ lost_count, partitions }) {
  const gaps = partitions.flatMap((each) =>
    each.offset != null && BigInt(each.offset) < BigInt(each.start_offset)
      ? `${nameOf(each)} from offset ${count(each.offset)} to ${count(BigInt(each.start_offset) - 1n)}`
      : [],
  );
  // The element is always there, so that the links behind it keep their focus.
  return h(
    "div",
    { class: "notice error", hidden: !lost_count },
    lost_count > 0 && [
      h("strong", {}, `The group has lost ${plural(lost_count, "record")}.`),
      h("p", {}, "They were deleted before it read them", gaps.length ? `: ${some(gaps)}.` : ", and it has moved on since."),
    ],
  );
}

/** @param {Group} group @param {ReturnType<typeof table>} offsets */
function drawGroup(group, offsets) {
  const { name, state, protocol, lag, members, omitted } = group;
  return [
    stats({ State: stateBadge(state), Members: count(members.length), Lag: ifWhole(group, count(lag)), Protocol: protocol || "–" }),
    outageNotice([group], "The offsets below are only those of the other shards."),
    lossNotice(group),
    omissionNotice(omitted),
    chart("Lag", { Records: lags.get(name) ?? [] }, short),
    section(
      "Members",
      !members.length
        ? muted("The group has no members now.")
        : table(
            members,
            {
              Member: (each) => h("code", {}, each.member_id),
              Client: (each) => each.client_id,
              Host: (each) => each.host,
              Partitions: (each) => some(each.partitions.map(({ topic, partition }) => `${topic}:${partition}`)) || muted("none"),
            },
            "members",
          ),
    ),
    section("Offsets", offsets),
  ];
}

/** @param {Group["omitted"]} omitted */
function omissionNotice(omitted) {
  const partitionCount = omitted.reduce((sum, each) => sum + each.partition_count, 0);
  const recordCount = omitted.reduce((sum, each) => sum + each.record_count, 0);
  const place = `${plural(partitionCount, "partition")} of ${some(omitted.map((each) => each.topic))}`;
  // The element is always there, so that the links behind it keep their focus.
  return h(
    "div",
    { class: "notice warning", hidden: !recordCount },
    recordCount > 0 && [
      h("strong", {}, `The lag leaves out ${plural(recordCount, "record")} in ${place}.`),
      h("p", {}, "The group has neither a committed offset nor a member there."),
    ],
  );
}

/** @param {Group} group */
function remove({ name, version, members, partitions, lag, unavailable_shards }) {
  const committed = partitions.filter((each) => each.offset != null);
  const topics = some([...new Set(committed.map((each) => each.topic))]);
  const losses = [
    `The group loses its committed offsets in ${plural(committed.length, "partition")}${topics && ` of ${topics}`}. No record is removed.`,
    `A consumer that joins later begins as in a new group. It then reads records again, or skips the ${count(lag)} that are unread.`,
    unavailable_shards && "It also loses its offsets on the shards that do not answer, which these figures leave out.",
    members.length > 0 && h("strong", {}, `Stop its ${plural(members.length, "member")} first.`),
  ];
  confirmLoss(`Delete ${name}?`, losses, "Delete", async () => {
    await send("delete", "/v1/groups/{group}", { group: name, if_version: version });
    go(url("/groups"));
    return `Deleted ${name}.`;
  });
}
