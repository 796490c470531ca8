// Calls the node's HTTP API.  The types come from its OpenAPI description, so `make check-page` finds a field that the API lacks.

/** @typedef {import("api-types").paths} Paths */
/** @template T @typedef {{content: {"application/json": T}}} Json */
/**
 * @template {keyof Paths} R @template {string} M
 * @typedef {Paths[R] extends Record<M, {responses: {200: Json<infer T>} | {201: Json<infer T>}}> ? T : never} Result
 */
/** @template {keyof Paths} R @typedef {Result<R, "get">} Got */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Query */

const TIMEOUT_MS = 30_000;
export const REFRESH_MS = 2000;
/** The path below which a proxy serves the console, or "". */
export const PREFIX = new URL("..", import.meta.url).pathname.slice(0, -1);

/** A refusal of the node, or no response. */
export class Failure extends Error {
  /** @param {string} reason @param {string} message */
  constructor(reason, message) {
    super(message);
    this.reason = reason;
  }
}

/**
 * Return the URL of a route or a view.  Values fill its {placeholders}; the others become the query, unless they are empty.
 * Browsers and proxies rewrite a path with `..` or an encoded slash, so an unusual name goes into the query, and leaves a `-` in the path.
 * @param {string} route @param {Query} values
 */
export function url(route, values = {}) {
  const query = new URLSearchParams();
  let path = PREFIX + route;
  for (const [name, value] of Object.entries(values)) {
    if (route.includes(`{${name}}`)) {
      const isPlain = /^(?!\.\.?$)[\w.-]+$/.test(String(value));
      path = path.replace(`{${name}}`, isPlain ? String(value) : "-");
      if (!isPlain) query.set(name, String(value));
    } else if (value != null && value !== "" && value !== false) query.set(name, String(value));
  }
  return query.size ? `${path}?${query}` : path;
}

/** @param {string} target @param {RequestInit} request @param {AbortSignal} [signal] */
async function exchange(target, request, signal) {
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  let response, body;
  try {
    response = await fetch(target, { ...request, signal: signal ? AbortSignal.any([signal, timeout]) : timeout });
    const isText = ["text/event-stream", "application/octet-stream"].includes(response.headers.get("Content-Type") ?? "");
    body = response.status === 204 ? null : await (isText ? response.text() : response.json());
  } catch {
    signal?.throwIfAborted();
    const outcome = request.method ? " The change may have been made." : "";
    throw new Failure("UNREACHABLE", `The node at ${location.host} does not answer.${outcome}`);
  }
  if (response.status === 401 && target !== url("/v1/session")) dispatchEvent(new Event("loggedout"));
  if (!response.ok) throw new Failure(body.reason ?? (response.status === 403 ? "NOT_AUTHORIZED" : ""), body.message);
  return body;
}

/** @template {keyof Paths} R @param {R} route @param {Query} [values] @param {AbortSignal} [signal] @returns {Promise<Got<R>>} */
export function get(route, values, signal) {
  return exchange(url(route, values), {}, signal);
}

/** @typedef {Extract<Got<"/v1/topics/{topic}/records">, {cursor: string}>} MergedPage */
/** @typedef {Exclude<Got<"/v1/topics/{topic}/records">, MergedPage>} PartitionPage */

/** @param {Query} values @param {AbortSignal} [signal] */
export const readPage = (values, signal) => /** @type {Promise<PartitionPage>} */ (get("/v1/topics/{topic}/records", values, signal));
/** @param {Query} values @param {AbortSignal} signal */
export const readMerged = (values, signal) =>
  /** @type {Promise<MergedPage>} */ (get("/v1/topics/{topic}/records", { ...values, merge: true }, signal));

/** Read from the schema registry, whose API is Confluent's. @param {(string | number)[]} path @param {AbortSignal} signal */
export const readRegistry = (path, signal) => exchange(`${PREFIX}/${path.map(encodeURIComponent).join("/")}`, {}, signal);

/** Return a whole record as a line of `distlog consume --json`. @param {Query} place @returns {Promise<string>} */
export const readLine = (place) => exchange(url("/v1/topics/{topic}/record", { ...place, part: "all" }), {});

/**
 * Return the records that a tail has now, and the `after` that continues it.
 * The page keeps no stream open, because all tabs of a browser share six connections to a node.
 * @param {Query} values @param {AbortSignal} signal
 */
export async function readTail(values, signal) {
  /** @type {string} */
  const events = await exchange(url("/v1/topics/{topic}/tail", { ...values, follow: "false" }), {}, signal);
  /** @type {import("./format.js").LogRecord[]} */
  const records = [];
  let after = "";
  for (const [, id, name, text] of events.matchAll(/(?:id: ([^\n]*)\n)?event: (\w+)\ndata: ([^\n]*)\n\n/g)) {
    const data = JSON.parse(text);
    if (name === "failure") throw new Failure(data.reason, data.message);
    records.push(...data);
    after = id;
  }
  return { records, after };
}

/**
 * @template {keyof Paths} R @template {"post" | "patch" | "delete"} M
 * @param {M} method @param {R} route @param {Query} [values] @param {object} [body] @param {Record<string, string>} [headers]
 * @returns {Promise<Result<R, M>>}
 */
export function send(method, route, values, body, headers) {
  const json = body && { body: JSON.stringify(body), headers: { "Content-Type": "application/json", ...headers } };
  return exchange(url(route, values), { method: method.toUpperCase(), ...json });
}

/**
 * Run `step` now and again after each pause, until `signal` ends it.  A hidden tab sends no requests.
 * @param {() => Promise<void>} step @param {AbortSignal} signal
 * @returns a function that runs the step at once
 */
export function poll(step, signal, pauseMs = REFRESH_MS) {
  let timer = 0;
  async function run(isAsked = true) {
    if (signal.aborted) return;
    if (isAsked || !document.hidden) await step();
    clearTimeout(timer);
    timer = setTimeout(run, pauseMs, false);
  }
  run();
  return run;
}
