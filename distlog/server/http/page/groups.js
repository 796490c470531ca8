// Consumer groups: the list, and one group with its members, offsets and lag.

import { get, send, url } from "./api.js";
import { chart, note, sparkline } from "./chart.js";
import { h, patch } from "./dom.js";
import { count, plural, short } from "./format.js";
import {
  ask,
  badge,
  button,
  confirmLoss,
  empty,
  field,
  filterBox,
  filtered,
  go,
  heading,
  live,
  muted,
  section,
  select,
  stats,
  table,
} from "./parts.js";
import { Rates } from "./rates.js";
import { ifWhole, outageNotice } from "./shards.js";

/** @typedef {import("./api.js").Got<"/v1/groups/{group}">} Group */

const NAMED_MAX = 6;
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
    const { groups, time_ms } = await get("/v1/groups", { partial: true }, signal);
    lags = new Map(groups.map((each) => [each.name, noteLag(each, time_ms)]));
    rates.note(
      groups.filter((each) => !each.unavailable_shards).map((each) => [each.name, each.records_read]),
      time_ms,
    );
    return groups.filter((each) => !topic || each.topics.includes(topic));
  };
  /** @param {Awaited<ReturnType<typeof load>>[number]} group */
  const lagOf = ({ lag, topics, topic_lags }) => (topic ? (topic_lags[topics.indexOf(topic)] ?? lag) : lag);
  /** @type {ReturnType<typeof live>} */
  const list = live(signal, load, (groups) => {
    const command = `distlog consume${topic && ` -t ${topic}`} --group workers`;
    if (!groups.length) return empty("No consumer groups", "A group appears when its first member joins.", command);
    const rows = table(
      filtered(groups),
      {
        Name: (each) => h("a", { href: url("/groups/{group}", { group: each.name }) }, each.name),
        State: (each) => stateBadge(each.state),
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
    return [outageNotice(groups, "Groups go on reading the partitions of the other shards."), ...rows, muted(LAG_NOTE)];
  });
  return list;
}

/** @param {import("./parts.js").Place} place */
export function groupView({ root, name, rights, signal }) {
  /** @type {Group | undefined} */
  let group;
  const load = async () => {
    group = await get("/v1/groups/{group}", { group: name, partial: true }, signal);
    lags.set(name, noteLag(group, group.time_ms));
    return group;
  };
  const state = live(signal, load, drawGroup);
  root.append(
    heading(
      name,
      h("a", { href: url("/groups") }, "All groups"),
      rights.group.includes("administer") && button("Reset offsets", async () => reset(group ?? (await load()), state.refresh)),
      rights.group.includes("administer") && button("Delete group", async () => remove(group ?? (await load())), "danger"),
    ),
    state.element,
  );
}

/** @param {Group} group */
function drawGroup(group) {
  const { name, state, protocol, lag, members, partitions, omitted } = group;
  return [
    stats({ State: stateBadge(state), Members: count(members.length), Lag: ifWhole(group, count(lag)), Protocol: protocol || "–" }),
    outageNotice([group], "The offsets below are only those of the other shards."),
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
    section(
      "Offsets",
      table(partitions, {
        Topic: (each) => topicLink(each.topic),
        "#Partition": (each) => each.partition,
        "#Committed": ({ topic, partition, offset }) =>
          offset == null
            ? muted("none")
            : h("a", { href: url("/topics/{topic}", { topic, partition, offset: offset[0] === "-" ? null : offset }) }, count(offset)),
        "#End": (each) => count(each.high_watermark),
        "#Lag": (each) => count(each.lag),
        Member: (each) => (each.member_id ? h("code", {}, each.member_id) : muted("–")),
      }),
    ),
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
function remove({ name, members, partitions, lag, unavailable_shards }) {
  const committed = partitions.filter((each) => each.offset != null);
  const topics = some([...new Set(committed.map((each) => each.topic))]);
  const losses = [
    `The group loses its committed offsets in ${plural(committed.length, "partition")}${topics && ` of ${topics}`}. No record is removed.`,
    `A consumer that joins later begins as in a new group. It then reads records again, or skips the ${count(lag)} that are unread.`,
    unavailable_shards && "It also loses its offsets on the shards that do not answer, which these figures leave out.",
    members.length > 0 && h("strong", {}, `Stop its ${plural(members.length, "member")} first.`),
  ];
  confirmLoss(`Delete ${name}?`, losses, "Delete", async () => {
    await send("delete", "/v1/groups/{group}", { group: name });
    go(url("/groups"));
    return `Deleted ${name}.`;
  });
}

/** The first submission only shows what would change, and the second one changes it. @param {Group} group @param {() => void} refresh */
function reset({ name, partitions, members }, refresh) {
  const topics = [...new Set(partitions.map((each) => each.topic))];
  const offset = field("Offset", h("input", { name: "offset", inputmode: "numeric", pattern: "[0-9]+" }));
  const time = field("Time", h("input", { name: "time", type: "datetime-local", step: 1 }), "In your time zone.");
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
  const onchange = () => {
    [offset.hidden, time.hidden] = [to.value !== "offset", to.value !== "time"];
  };
  to.onchange = onchange;
  onchange();
  const content = [
    members.length > 0 && h("div", { class: "notice warning" }, `Stop the group's ${plural(members.length, "member")} first.`),
    field(
      "Topic",
      select("topic", [["", "All topics of the group"], ...topics.map((each) => /** @type {[string, string]} */ ([each, each]))], ""),
    ),
    field("Continue at", to),
    offset,
    time,
    preview,
  ];
  let previewed = "";
  ask(
    `Reset ${name}`,
    content,
    "Reset",
    async (values) => {
      if (values[values.to] === "") throw new Error(`Give the ${values.to}.`);
      const place =
        values.to === "time" ? { time_ms: new Date(values.time).getTime() } : values.to === "offset" ? { offset: values.offset } : {};
      const dry_run = previewed !== JSON.stringify(values);
      const { resets } = await send(
        "post",
        "/v1/groups/{group}/reset",
        { group: name },
        { to: values.to, topic: values.topic, ...place, dry_run },
      );
      if (!dry_run) {
        refresh();
        return `Reset ${plural(resets.length, "partition")}.`;
      }
      previewed = JSON.stringify(values);
      const moves = resets.map(
        (each) =>
          `${each.topic}:${each.partition}  ${each.old_offset == null ? "none" : count(each.old_offset)} → ${count(each.new_offset)}`,
      );
      patch(
        preview,
        h("pre", { tabindex: 0 }, moves.join("\n")),
        h("strong", {}, "The group will repeat or skip these records. Press Reset again to confirm."),
      );
      return null;
    },
    "danger",
  );
}
