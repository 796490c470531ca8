// Mirror topics: only `distlog mirror` writes to them, until it promotes them.

import { h } from "./dom.js";
import { ago } from "./format.js";
import { withCode } from "./parts.js";

const SOURCE = "distlog.mirror.source";
const SYNCED = "distlog.mirror.synced.ms";
export const MIRROR_CONFIGS = [SOURCE, SYNCED, "distlog.mirror.behind"];

/** @param {{settings: import("./settings.js").Settings}} topic */
export const isMirror = (topic) => !!topic.settings.configs?.[SOURCE];

/** @param {import("./browse.js").Topic} topic */
export function mirrorNotice(topic) {
  const configs = topic.settings.configs ?? {};
  const syncedMs = Number(configs[SYNCED]);
  const caughtUp = syncedMs ? ago(syncedMs, topic.time_ms) : "unknown";
  // The element is always there, so that the tabs behind it keep their focus.
  return h(
    "div",
    { class: "notice accent", hidden: !isMirror(topic) },
    isMirror(topic) && [
      h("strong", {}, "This topic is a read-only mirror of ", h("code", {}, configs[SOURCE]), "."),
      h("p", {}, `Last caught up: ${caughtUp}. That time begins at the topic's creation, and advances every ten minutes.`),
      h("p", {}, withCode("Writes and retention begin after `distlog mirror SOURCE --promote`.")),
    ],
  );
}
