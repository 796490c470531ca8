// Queues: the list, and one queue with its jobs, partitions, workers and settings.

import { get, send, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, duration, plural } from "./format.js";
import { some } from "./groups.js";
import { pauseQueue, resumeQueue, retryAll } from "./job_actions.js";
import { jobLoader, jobSection } from "./jobs.js";
import { Letters } from "./letters.js";
import {
  action,
  ask,
  badge,
  button,
  empty,
  field,
  filterBox,
  filtered,
  heading,
  live,
  muted,
  problem,
  section,
  select,
  stats,
  table,
} from "./parts.js";
import { outageNotice } from "./shards.js";

/** @typedef {import("./api.js").Got<"/v1/queues/{group}">} Queue */
/** @typedef {Pick<Queue, "waiting_count" | "locked_count" | "delayed_count" | "dead_count" | "blocked_count" | "oldest_age_ms">} Counts */

/** @type {Record<string, (of: Counts) => import("./dom.js").Child>} */
const COUNTS = {
  "#Waiting": (of) => count(of.waiting_count),
  "#Running": (of) => count(of.locked_count),
  "#Delayed or retried": (of) => count(of.delayed_count),
  "#Dead letters": (of) => count(of.dead_count),
  "#Oldest": (of) => (of.waiting_count || of.locked_count ? duration(of.oldest_age_ms) : muted("–")),
};
/** @type {typeof COUNTS} */
const ORDERED_COUNTS = { ...COUNTS, "#Blocked": (of) => count(of.blocked_count) };

/** @param {Pick<Queue, "is_ordered" | "is_paused">} queue */
const modes = (queue) => [queue.is_ordered && [" ", badge("ordered")], queue.is_paused && [" ", badge("paused", "warning")]];

/** @param {string} topic */
const topicLink = (topic, text = topic) => h("a", { href: url("/topics/{topic}", { topic }), title: topic }, text);

/** @param {import("./parts.js").Place} place */
export function queuesView({ root, signal }) {
  const list = live(
    signal,
    () => get("/v1/queues", { partial: true }, signal),
    ({ queues, unavailable_queues = [] }) => {
      if (!queues.length && !unavailable_queues.length)
        return empty("No queues", "A queue appears when its first worker joins.", "distlog queue configure mail");
      const rows = table(filtered(queues), {
        Name: (each) => [
          h("a", { href: url("/queues/{group}", { group: each.name }) }, each.name),
          ...modes(each),
          (!!each.problem || each.fullness >= 1) && [" ", badge("stuck", "error")],
        ],
        ...(queues.some((each) => each.is_ordered) ? ORDERED_COUNTS : COUNTS),
        "#Workers": (each) => count(each.worker_count),
        Topics: (each) => some(each.topics),
      });
      return [
        outageNotice(
          unavailable_queues,
          `The list omits the queues with jobs there: ${some(unavailable_queues.map((each) => each.name))}.`,
        ),
        ...rows,
      ];
    },
  );
  root.append(heading("Queues", "Workers that take and settle single jobs"), filterBox("Filter queues", list.redraw), list.element);
}

/** @param {import("./parts.js").Place} place */
export function queueView({ root, name, query, rights, signal }) {
  const cursor = query.get("cursor");
  const loadJobs = jobLoader(name, cursor, signal);
  const letterPages = new Letters(signal, () => refresh());
  const badges = h("span");
  const buttons = h("div", { class: "row" });
  /** @type {() => unknown} */
  const refresh = () => state.refresh();
  const state = live(
    signal,
    async () => {
      const queue = await get("/v1/queues/{group}", { group: name }, signal);
      const [jobs, letters] = await Promise.all([loadJobs(queue), letterPages.load(queue)]);
      return { queue, jobs, letters };
    },
    ({ queue, jobs, letters }) => {
      const hasRetries = !(jobs instanceof Error) && jobs.jobs.some((job) => job.state === "retried");
      patch(badges, modes(queue));
      patch(
        buttons,
        hasRetries && !rights.read_only && action("Retry all", () => retryAll(name, refresh)),
        rights.group.includes("administer") && [
          queue.is_paused ? button("Resume", () => resumeQueue(queue, refresh)) : button("Pause", () => pauseQueue(queue, refresh)),
          action("Send dead letters back", () => redrive(name, refresh)),
        ],
      );
      return [
        h("div", { class: "stack" }, notices(queue), totals(queue)),
        jobSection(jobs, cursor, queue, rights.read_only ? null : refresh),
        !!queue.dead_letter_topic && letterPages.section(letters, queue, rights.group.includes("administer")),
        ...details(queue),
      ];
    },
  );
  root.append(heading(name, [h("a", { href: url("/queues") }, "All queues"), badges], buttons), state.element);
}

/** @param {Queue} queue */
function notices(queue) {
  const whyHeld = queue.is_ordered ? "The queue is held up" : "Dead letters cannot be written, so their jobs stay unfinished";
  const whyFull = queue.is_ordered
    ? "The queue reads no further in a partition, because too many jobs are blocked, retried or delayed. New keys wait."
    : "The queue hands out no new jobs, because too many wait for a retry.";
  return [
    queue.is_paused && h("p", { class: "notice warning" }, "The queue is paused, and hands out no jobs. A retention still deletes them."),
    !!queue.problem && problem(`${whyHeld}: ${queue.problem}`),
    queue.fullness >= 1 && problem(whyFull),
    queue.delay_fullness >= 1 &&
      problem("The queue is at its limit of delayed jobs. New ones are refused, and those of Kafka's producers may come late."),
  ];
}

/** @param {Queue} queue */
const countsOf = (queue) => (queue.is_ordered ? ORDERED_COUNTS : COUNTS);

/** @param {Queue} queue */
function totals(queue) {
  const [first, ...others] = queue.dead_letter_topics;
  const letterCount = count(queue.dead_count);
  return stats({
    ...Object.fromEntries(Object.entries(countsOf(queue)).map(([title, cell]) => [title.slice(1), cell(queue)])),
    "Dead letters": others.length ? letterCount : first ? topicLink(first, letterCount) : "no topic",
  });
}

/** @param {Queue} queue */
function details(queue) {
  return [
    section(
      "Partitions",
      table(queue.partitions, { Topic: (each) => topicLink(each.topic), "#Partition": (each) => each.partition, ...countsOf(queue) }),
    ),
    section(
      "Workers",
      !queue.workers.length
        ? muted("The queue has no workers now.")
        : table(
            queue.workers,
            {
              Worker: (each) => h("code", {}, each.member_id),
              Client: (each) => each.client_id,
              Host: (each) => each.host,
              "#Running": (each) => count(each.locked_count),
            },
            "workers",
          ),
    ),
    h(
      "details",
      { class: "folded" },
      h("summary", {}, h("h2", {}, "Settings")),
      table(
        Object.entries(queue.configs),
        { Name: ([name]) => h("code", {}, name), Value: ([, value]) => value || muted("–") },
        "settings",
      ),
    ),
  ];
}

/** @param {string} name @param {() => void} refresh */
async function redrive(name, refresh) {
  const { dead_count, letter_ends } = await get("/v1/queues/{group}", { group: name });
  // A redrive without ends would send all letters, also those that come later.
  if (!dead_count || !Object.keys(letter_ends).length) return `${name} has no dead letters that you may see.`;
  const progress = h("p", { class: "muted", role: "status" });
  const choice = select(
    "refused",
    [
      ["stop", "Stop"],
      ["skip", "Skip it, and leave it in its topic"],
    ],
    "stop",
  );
  const content = [
    h("strong", {}, `This sends ${plural(dead_count, "dead letter")} back. Those that arrive from now on stay.`),
    h("p", {}, "The records are appended to their topics again. Other queues pass over them, but consumer groups see them twice."),
    field("If a dead letter cannot go back", choice),
    progress,
  ];
  ask(`Send the dead letters of ${name} back`, content, "Send back", async (values, closed) => {
    const skip = values.refused === "skip";
    let [sent, skipped, ends] = [0, 0, letter_ends];
    do {
      const step = await send("post", "/v1/queues/{group}/redrive", { group: name }, { ends, skip });
      [sent, skipped, ends] = [sent + step.sent_count, skipped + step.skipped_count, step.ends];
      refresh();
      patch(progress, `Sent ${count(sent)} so far. The key Escape stops after the present step.`);
      if (step.refusal && !skip) throw new Error(`Sent ${count(sent)} back, but ${step.refusal}.`);
    } while (Object.keys(ends).length && !closed.aborted);
    const rest = Object.keys(ends).length
      ? " Stopped: the others stay."
      : sent + skipped < dead_count
        ? " The others had gone already."
        : "";
    return `Sent ${plural(sent, "dead letter")} back${skipped ? `, and skipped ${count(skipped)}` : ""}.${rest}`;
  });
}
