// The open transactions, which hold readers back.

import { get } from "./api.js";
import { h } from "./dom.js";
import { count, duration } from "./format.js";
import { some } from "./groups.js";
import { empty, heading, live, muted, table, withCode } from "./parts.js";

/** @param {import("./parts.js").Place} place */
export function transactionsView({ root, signal }) {
  const list = live(
    signal,
    () => get("/v1/transactions", {}, signal),
    ({ transactions, time_ms }) => {
      if (!transactions.length) return empty("No open transactions", "Nothing holds readers back.");
      return [
        ...table(
          transactions.toSorted((a, b) => a.started_ms - b.started_ms),
          {
            "Transactional id": (each) => h("strong", {}, each.transactional_id),
            "#Open for": (each) => duration(Math.max(0, time_ms - each.started_ms)),
            "#Timeout": (each) => duration(each.timeout_ms),
            Partitions: (each) =>
              some(each.partitions.map(({ topic, partition }) => `${topic}:${partition}`)) ||
              muted(each.partition_count ? count(each.partition_count) : "none yet"),
            Producer: (each) => h("code", {}, each.producer_id),
          },
        ),
        muted(withCode("A transaction is aborted after its timeout. `distlog transaction abort ID` aborts it now.")),
      ];
    },
  );
  root.append(heading("Transactions", "Readers of committed records wait behind open transactions"), list.element);
}
