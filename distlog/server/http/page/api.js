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
// A slow request makes the page ask for a file, which a node that runs sends at once.
const SLOW_MS = 2000;
const PROBE_MS = 3000;
// A request that a quota has refused is repeated shortly before its time, and then waits for its
// turn at the node.  It also asks now and then whether the quota still exists.
const TURN_LEAD_S = 2;
const TURN_WAIT_S = 5;
const QUOTA_PAUSE_MAX_S = 10;
const QUOTA_WAIT_MAX_MS = 3_600_000;
export const REFRESH_MS = 2000;
/** The path below which a proxy serves the console, or "". */
export const PREFIX = new URL("..", import.meta.url).pathname.slice(0, -1);

/** The requests that wait for a quota. @type {Set<{quota: string, untilMs: number}>} */
export const quotaWaits = new Set();
/** Ends the waits of requests that have no signal of their own. */
let staying = new AbortController();
addEventListener("popstate", () => {
  staying.abort();
  staying = new AbortController();
});

let isProbing = false;

/** A refusal of the node or of a proxy, or no response. */
export class Failure extends Error {
  /** @param {string} reason @param {string} message @param {string} field the parameter that is wrong, if any */
  constructor(reason, message, field = "") {
    super(message);
    this.field = field;
    this.reason = reason;
  }
}

/** @param {unknown} error */
export const isDenial = (error) => error instanceof Failure && error.reason === "NOT_AUTHORIZED";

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

/**
 * Return the body of a response.  While a quota refuses the request, wait and repeat it.
 * @param {string} target @param {RequestInit} request @param {AbortSignal} [signal]
 */
async function exchange(target, request, signal) {
  const wanted = whileWanted(signal);
  const givesUpAtMs = Date.now() + QUOTA_WAIT_MAX_MS;
  const wait = { quota: "", untilMs: 0 };
  let { response, body } = await attempt(target, request, 0, signal);
  try {
    while (response.headers.has("Quota-Exceeded") && Date.now() < givesUpAtMs) {
      const delayS = Number(response.headers.get("Retry-After"));
      // Only the first repeat may come at once, so that early answers cause no flood.
      const pauseS = Math.max(delayS - TURN_LEAD_S, quotaWaits.has(wait) ? 1 : 0);
      wait.quota = response.headers.get("Quota-Exceeded") ?? "";
      wait.untilMs = Date.now() + 1000 * delayS;
      quotaWaits.add(wait);
      dispatchEvent(new Event("quotawait"));
      await sleep(1000 * Math.min(pauseS, QUOTA_PAUSE_MAX_S), wanted);
      ({ response, body } = await attempt(target, request, TURN_WAIT_S, signal));
    }
  } finally {
    quotaWaits.delete(wait);
  }
  if (response.status === 401 && target !== url("/v1/session")) dispatchEvent(new Event("loggedout"));
  if (!response.ok) throw new Failure(body.reason ?? (response.status === 403 ? "NOT_AUTHORIZED" : ""), body.message, body.metadata?.field);
  return body;
}

/**
 * Return a signal that aborts when the user leaves the view, or the dialog that makes the request.
 * @param {AbortSignal} [signal] that of the request
 */
function whileWanted(signal) {
  if (signal) return signal;
  const closed = new AbortController();
  document.querySelector("dialog[open]")?.addEventListener("close", () => closed.abort());
  return AbortSignal.any([staying.signal, closed.signal]);
}

/** @param {number} ms @param {AbortSignal} signal @returns {Promise<void>} */
function sleep(ms, signal) {
  signal.throwIfAborted();
  return new Promise((resolve, reject) => {
    const stop = () => reject(signal.reason);
    signal.addEventListener("abort", stop);
    setTimeout(() => {
      signal.removeEventListener("abort", stop);
      resolve();
    }, ms);
  });
}

/**
 * Send a request once.
 * @param {string} target @param {RequestInit} request
 * @param {number} waitS how long the node may hold it for a quota @param {AbortSignal} [signal]
 */
async function attempt(target, request, waitS, signal) {
  const timeout = AbortSignal.timeout(TIMEOUT_MS);
  const slow = setTimeout(probe, SLOW_MS);
  /** @type {Response | undefined} */
  let response;
  try {
    response = await fetch(target, {
      ...request,
      // The node never redirects.
      redirect: "manual",
      headers: { ...request.headers, Prefer: `wait=${waitS}` },
      signal: signal ? AbortSignal.any([signal, timeout]) : timeout,
    });
    showSilence(false);
    const body = await bodyOf(response);
    if (response.ok || body.reason || body.error_code) return { response, body };
  } catch {
    signal?.throwIfAborted();
  } finally {
    clearTimeout(slow);
  }
  const outcome = request.method ? " The change may have been made." : "";
  throw proxyFailure(response) ?? new Failure("UNREACHABLE", `The node at ${location.host} does not answer.${outcome}`);
}

/** Explain a response that is not the node's.  Return null if it says that the node is away. @param {Response} [response] */
function proxyFailure(response) {
  if (!response || response.status >= 500) return null;
  const isPage = response.ok && response.headers.get("Content-Type")?.startsWith("text/html");
  if (isPage || response.type === "opaqueredirect" || response.status === 401 || response.status === 403)
    return new Failure(
      "PROXY_LOGIN",
      "A proxy has answered instead of the node. Your session there may have ended: load the page again to sign in.",
    );
  return response.ok ? null : new Failure("", `The request was refused with status ${response.status}, probably by a proxy.`);
}

/** Tell a frozen node from a slow request, long before that request times out. */
async function probe() {
  if (isProbing) return;
  isProbing = true;
  const silent = setTimeout(showSilence, PROBE_MS, true);
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  await fetch(url("/page/icon.svg"), { method: "HEAD", cache: "no-store", redirect: "manual", signal }).then(
    () => showSilence(false),
    () => {},
  );
  clearTimeout(silent);
  isProbing = false;
}

/** @param {boolean} isSilent */
function showSilence(isSilent) {
  document.getElementById("silence")?.togglePopover(isSilent);
}

/** @param {Response} response @returns {Promise<any>} */
async function bodyOf(response) {
  if (response.status === 204) return null;
  if (response.headers.get("Content-Type") === "text/event-stream") return response.text();
  const name = response.headers.get("Content-Disposition")?.match(/filename="(.*)"/)?.[1];
  return name ? new File([await response.blob()], name) : response.json();
}

/** @template {keyof Paths} R @param {R} route @param {Query} [values] @param {AbortSignal} [signal] @returns {Promise<Got<R>>} */
export function get(route, values, signal) {
  return exchange(url(route, values), {}, signal);
}

/** @typedef {Extract<Got<"/v1/topics/{topic}/records">, {cursor: string}>} MergedPage */
/** @typedef {Exclude<Got<"/v1/topics/{topic}/records">, MergedPage>} PartitionPage */

/** @param {Query} values @param {AbortSignal} [signal] */
export const readPage = (values, signal) => /** @type {Promise<PartitionPage>} */ (get("/v1/topics/{topic}/records", values, signal));
/** @param {Query} values @param {AbortSignal} [signal] */
export const readMerged = (values, signal) =>
  /** @type {Promise<MergedPage>} */ (get("/v1/topics/{topic}/records", { ...values, merge: true }, signal));

/** Return the first record from an offset on; nothing if there is none, or if that offset is gone. @param {Query} values @param {AbortSignal} [signal] */
export async function readFirst(values, signal) {
  try {
    return (await readPage({ ...values, limit: 1 }, signal)).records.at(0);
  } catch (error) {
    if (!isOutOfRange(error)) throw error;
  }
}

/** @param {unknown} error */
export const isOutOfRange = (error) => error instanceof Failure && error.reason === "OFFSET_OUT_OF_RANGE";

/** Read from the schema registry, whose API is Confluent's. @param {(string | number)[]} path @param {AbortSignal} signal */
export const readRegistry = (path, signal) => exchange(`${PREFIX}/${path.map(encodeURIComponent).join("/")}`, {}, signal);

/**
 * Return a record with all its bytes, and decoded.
 * @param {{topic: string, partition: number, offset: string}} place
 */
export async function readWhole(place) {
  const record = await readFirst({ ...place, decode: true });
  if (record?.offset !== place.offset) throw new Failure("", `There is no record at offset ${place.offset} now.`);
  return record;
}

/** Return a record, its key or its value in full. @param {Query} values @returns {Promise<File>} */
export const readFile = (values) => exchange(url("/v1/topics/{topic}/record", values), {});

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
    // Even a refused request costs time, so refreshes could keep a small quota used up for ever.
    const lacksTime = [...quotaWaits].some((each) => each.quota === "request_percentage");
    if (isAsked || !(document.hidden || lacksTime)) await step();
    clearTimeout(timer);
    timer = setTimeout(run, pauseMs, false);
  }
  run();
  return run;
}
