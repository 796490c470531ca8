// The unfinished jobs of a queue, with their errors.

import { get, isDenial, url } from "./api.js";
import { h, harmless } from "./dom.js";
import { bytesOf, count, duration, hex, time } from "./format.js";
import { cancelJob, retryJob } from "./job_actions.js";
import { badge, button, muted, needs, pager, problem, section, table, withQuery } from "./parts.js";

/** @typedef {import("./api.js").Got<"/v1/queues/{group}">} Queue */
/** @typedef {import("./api.js").Got<"/v1/queues/{group}/jobs">} JobPage */
/** @typedef {JobPage["jobs"][number]} Job */

const JOB_COUNT = 20;
/** @type {Record<string, "accent" | "warning" | "error">} */
const TONES = { running: "accent", retried: "warning", failed: "error" };

/** Return a function that loads the jobs.  They need their own rights, so it may return an error. @param {string} name @param {string | null} cursor @param {AbortSignal} signal */
export const jobLoader = (name, cursor, signal) =>
  untilDenied(() => get("/v1/queues/{group}/jobs", { group: name, limit: JOB_COUNT, cursor }, signal));

/**
 * Return errors instead of throwing them.  After a denial, make no request: each would add a line to the audit log.
 * @template T @param {(queue: Queue) => Promise<T>} load @returns {(queue: Queue) => Promise<T | Error>}
 */
export function untilDenied(load) {
  /** @type {Error | null} */
  let denial = null;
  return async (queue) =>
    denial ??
    load(queue).catch((/** @type {Error} */ error) => {
      if (isDenial(error)) denial = error;
      return error;
    });
}

/** @param {{topic: string, partition: number, offset: string}} record */
export const placeOf = ({ topic, partition, offset }) => `${topic}:${partition}:${offset}`;

/** @param {JobPage | Error} page @param {string | null} cursor @param {Queue} queue @param {(() => void) | null} refresh null: the port only reads */
export function jobSection(page, cursor, queue, refresh) {
  if (page instanceof Error) return section("Jobs", isDenial(page) ? needs("consume", "the queue and its topics") : problem(page));
  const columns = {
    ...jobColumns(page),
    ...(refresh && { Actions: (/** @type {Job} */ job) => jobButtons(job, page.time_ms, queue, refresh) }),
  };
  const links = { First: !!cursor && withQuery({ cursor: null }), Next: !!page.cursor && withQuery({ cursor: page.cursor }) };
  return section(
    "Jobs",
    page.jobs.length ? table(page.jobs, columns, "jobs", undefined, placeOf) : muted("No job is running, retried or delayed."),
    !!(cursor || page.cursor) && pager("Jobs that have failed come first, and delayed jobs last.", links, "jobs"),
  );
}

/** @param {JobPage} page @returns {Record<string, (job: Job) => import("./dom.js").Child>} */
function jobColumns({ jobs, time_ms }) {
  const due = (/** @type {Job} */ { due_ms }) =>
    due_ms > time_ms ? h("span", { title: time(due_ms) }, `in ${duration(due_ms - time_ms)}`) : "now";
  const task = (/** @type {Job} */ job) => [job.task_name, h("br"), h("code", {}, job.task_id)];
  const jobHeading = jobs.some((job) => job.key && !job.task_id) ? "Job and key" : "Job";
  return {
    [jobHeading]: (job) => [recordLink(job.topic, job.partition, job.offset), keyText(job)],
    ...(jobs.some((job) => job.task_name) && { Task: task }),
    State: (job) => badge(job.state, TONES[job.state]),
    "#Attempts": (job) => count(job.attempt_count),
    ...(jobs.some((job) => job.blocked_count) && { "#Blocks": (job) => count(job.blocked_count) }),
    "Due or worker": (job) => (job.member_id ? h("code", {}, job.member_id) : due(job)),
    "Last error": (job) => errorText(job.error),
  };
}

/** @param {Job} job */
function keyText({ key, is_key_known, task_id }) {
  // The key of a Celery task is its id, which has a column already.
  if (task_id) return null;
  if (!key) return !is_key_known && h("div", {}, muted("unknown key"));
  const text = key.text ?? hex(bytesOf(key));
  return h("code", { class: "job-key", title: harmless(text) }, text);
}

/** Whoever may list a job may also change it. @param {Job} job @param {number} nowMs @param {Queue} queue @param {() => void} refresh */
function jobButtons(job, nowMs, { name, dead_letter_topic }, refresh) {
  const mayRetry = job.due_ms > nowMs && job.state !== "failed";
  return h(
    "div",
    { class: "job-buttons" },
    mayRetry && button("Retry", () => retryJob(name, job, refresh)),
    job.state !== "running" && button("Cancel", () => cancelJob(name, job, !!dead_letter_topic, refresh)),
  );
}

/** @param {string} topic @param {number} partition @param {string} offset */
export function recordLink(topic, partition, offset) {
  const href = url("/topics/{topic}", { topic, partition, offset, open: 1 });
  return h("a", { href, title: `Partition ${partition}, offset ${count(offset)}` }, `${topic} · ${partition} · ${count(offset)}`);
}

/** Show the first line of an error and its causes, which open to the whole text. @param {string} error */
export function errorText(error) {
  const text = error.trim();
  if (!text) return muted("–");
  const headline = text.split("\n").filter((line, number) => !number || line.startsWith("caused by "));
  return h("details", { class: "error-text" }, h("summary", {}, headline.join(", ")), h("pre", { tabindex: 0 }, text));
}
