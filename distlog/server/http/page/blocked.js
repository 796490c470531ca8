// Finds the topics whose readers wait behind a transaction that has been open for long.

import { get, isDenial, poll } from "./api.js";
import { h } from "./dom.js";
import { badge } from "./parts.js";

// Most transactions end much sooner, and their marks would only flicker.
export const BLOCKING_AGE_MS = 5000;
const PAUSE_MS = 4000;

/**
 * Return a function that gives the mark for some topics, or false.  A list also works without these marks.
 * @param {AbortSignal} signal @param {() => void} redraw
 */
export function blockedMarks(signal, redraw) {
  /** The oldest such transaction of each topic. @type {Map<string, string>} */
  let holders = new Map();
  const denied = new AbortController();
  const step = async () => {
    try {
      const { transactions } = await get("/v1/transactions", { age_min_ms: BLOCKING_AGE_MS }, signal);
      holders = new Map(transactions.toReversed().flatMap((each) => each.partitions.map(({ topic }) => [topic, each.transactional_id])));
      redraw();
    } catch (error) {
      // Each further request would add a denial to the audit log.
      if (isDenial(error)) denied.abort();
    }
  };
  poll(step, AbortSignal.any([signal, denied.signal]), PAUSE_MS);
  return (/** @type {string[]} */ topics) => {
    const holder = topics.map((each) => holders.get(each)).find(Boolean);
    return !!holder && h("span", { title: `The transaction ${holder} is open` }, " ", badge("behind a transaction", "warning"));
  };
}
