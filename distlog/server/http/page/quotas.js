// The quotas, what each client uses of them, and who is slowed down.

import { get, quotaWaits } from "./api.js";
import { h, patch } from "./dom.js";
import { duration, size } from "./format.js";
import { badge, empty, heading, live, muted, section, table, withCode } from "./parts.js";
import { outageNotice } from "./shards.js";

const NOTICE_PAUSE_MS = 1000;

/** @param {number} rate */
const perSecond = (rate) => `${size(rate)}/s`;
/** @param {number} value */
const percent = (value) => `${Number(value.toFixed(value < 1 ? 2 : 1))} %`;

/** @param {string} name of a subject or a client id in a quota @param {string} kind */
function named(name, kind) {
  if (name === "") return muted("all together");
  return name === "*" ? badge(`each ${kind}`) : h("strong", {}, name);
}

/** @param {number | null} limit @param {(value: number) => string} format */
const limited = (limit, format) => (limit === null ? muted("no limit") : format(limit));

/** @param {number} used @param {number | null} limit @param {(value: number) => string} format */
const share = (used, limit, format) => [format(used), limit !== null && muted(` of ${format(limit)}`)];

/** @param {import("./parts.js").Place} place */
export function quotasView({ root, signal }) {
  const lists = live(
    signal,
    () => get("/v1/quotas", {}, signal),
    ({ quotas, usage, unavailable_shards }) => {
      if (!quotas.length) {
        const hint = "Any client may use all of a node. The nodes meter their clients as soon as there is a quota.";
        return empty("No quotas", hint, "distlog quota set --subject '*' --request-percentage 50");
      }
      const clients = table(
        usage,
        {
          Subject: ({ quota }) => h("strong", {}, quota.subject),
          "Client id": ({ quota }) => quota.client_id || muted("none"),
          Node: (each) => [each.node_id, each.shard != null && muted(` shard ${each.shard}`)],
          "#Writes": (each) => share(each.write_rate, each.quota.producer_byte_rate, perSecond),
          "#Reads": (each) => share(each.read_rate, each.quota.consumer_byte_rate, perSecond),
          "#Time of a core": (each) => share(each.time_percentage, each.quota.request_percentage, percent),
          Waits: (each) => (each.throttled_percentage ? badge(percent(Math.ceil(each.throttled_percentage)), "warning") : muted("never")),
        },
        "clients",
      );
      const limits = table(
        quotas,
        {
          Subject: (each) => named(each.subject, "subject"),
          "Client id": (each) => named(each.client_id, "id"),
          "#Writes": (each) => limited(each.producer_byte_rate, perSecond),
          "#Reads": (each) => limited(each.consumer_byte_rate, perSecond),
          "#Time of a core": (each) => limited(each.request_percentage, percent),
        },
        "quotas",
      );
      return [
        outageNotice([{ unavailable_shards }], "The list has only the clients of the other shards."),
        section("Clients", usage.length ? clients : muted("No client is active.")),
        section("Limits at each node", limits),
        muted(withCode("A client that is slowed down waits for a share of the time. `distlog quota set` changes the limits.")),
      ];
    },
  );
  root.append(heading("Quotas", "Who uses what, and who is slowed down, in the last seconds"), lists.element);
}

let noticeTimer = 0;

/** Tell the user which quota the page waits for, until no request has waited for a moment. */
export function showQuotaWaits() {
  const notice = /** @type {HTMLElement} */ (document.getElementById("quota"));
  const [wait] = [...quotaWaits].sort((a, b) => b.untilMs - a.untilMs);
  clearTimeout(noticeTimer);
  if (!wait) {
    notice.hidePopover();
    return;
  }
  const leftS = Math.ceil((wait.untilMs - Date.now()) / 1000);
  // Screen readers would announce each second.
  const left = h("span", { "aria-hidden": "true" }, leftS > 1 && ` in about ${duration(1000 * leftS)}`);
  patch(notice, h("strong", {}, "Waiting for your quota "), h("code", {}, wait.quota), ". The page continues automatically", left, ".");
  // Only a popover that opens after a dialog lies above it.
  if (document.querySelector("dialog[open]")) notice.hidePopover();
  notice.showPopover();
  noticeTimer = setTimeout(showQuotaWaits, NOTICE_PAUSE_MS);
}
