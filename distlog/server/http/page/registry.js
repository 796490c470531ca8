// The schema registry: its subjects, and the difference between two versions of one.

import { readRegistry, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, indentedJson } from "./format.js";
import { empty, field, filterBox, filtered, go, heading, live, muted, problem, select, stats, table, withQuery } from "./parts.js";

/** @typedef {{id: number, schemaType: string, schema: string, references?: {name: string, subject: string, version: number}[]}} Version */
/** @typedef {[sign: string, text: string]} Line */

const LIST_PAUSE_MS = 10_000;
// Beyond so many pairs of lines, the part that differs is shown as removed and added.
const PAIR_COUNT_MAX = 16_000_000;

/** @param {import("./parts.js").Place} place */
export function subjectsView({ root, signal }) {
  /** @param {string[]} names */
  const draw = (names) =>
    names.length
      ? table(filtered(names.map((name) => ({ name }))), {
          // The router takes an unusual name from the parameter `topic`.
          Subject: ({ name }) => h("a", { href: url("/registry/{topic}", { topic: name }) }, name),
        })
      : empty("No schemas", "A subject appears when a producer registers its first schema.");
  const list = live(signal, () => readRegistry(["subjects"], signal), draw, LIST_PAUSE_MS);
  root.append(heading("Schemas", "The subjects of the schema registry"), filterBox("Filter subjects", list.redraw), list.element);
}

/** @param {import("./parts.js").Place} place */
export function subjectView(place) {
  const content = h("div", { class: "stack" }, muted("Loading…"));
  place.root.append(heading(place.name, h("a", { href: url("/registry") }, "All subjects")), content);
  comparison(place).then(
    (parts) => content.replaceChildren(...parts),
    (error) => patch(content, problem(error)),
  );
}

/** @param {import("./parts.js").Place} place */
async function comparison({ name, query, signal }) {
  const path = ["subjects", name, "versions"];
  const numbers = /** @type {number[]} */ (await readRegistry(path, signal)).map(String);
  const to = query.get("to") ?? numbers[numbers.length - 1];
  const from = query.get("from") ?? numbers[numbers.indexOf(to) - 1] ?? to;
  /** @type {Version[]} */
  const [old, chosen] = await Promise.all([from, to].map((each) => readRegistry([...path, each], signal)));
  /** @param {string} parameter @param {string} label @param {string} current */
  const choice = (parameter, label, current) =>
    field(
      label,
      select(
        parameter,
        numbers.map((each) => [each, `Version ${each}`]),
        current,
        {
          onchange: ({ target }) => go(withQuery({ from, to, [parameter]: target.value })),
        },
      ),
    );
  const lines = difference(linesOf(old), linesOf(chosen)).map(([sign, text]) =>
    h(sign === "+" ? "ins" : sign === "-" ? "del" : "span", {}, `${sign} ${text}\n`),
  );
  return [
    stats({ Type: chosen.schemaType, Versions: count(numbers.length), [`Id of version ${to}`]: chosen.id }),
    h("div", { class: "row" }, choice("from", "Changes from", from), choice("to", "To", to)),
    h("pre", { class: "card difference", tabindex: 0 }, lines),
  ];
}

/** @param {Version} version */
function linesOf({ schema, references = [] }) {
  const imports = references.map(({ name, subject, version }) => `// ${name} is version ${version} of ${subject}`);
  return [...imports, ...(indentedJson(schema) ?? schema).trimEnd().split(/\r?\n/)];
}

/** Keep the longest common subsequence of lines, and mark the others. @param {string[]} old @param {string[]} next @returns {Line[]} */
function difference(old, next) {
  let [head, tail] = [0, 0];
  const shorter = Math.min(old.length, next.length);
  while (head < shorter && old[head] === next[head]) head++;
  while (head + tail < shorter && old.at(-1 - tail) === next.at(-1 - tail)) tail++;
  const [a, b] = [old.slice(head, old.length - tail), next.slice(head, next.length - tail)];
  // The number of lines that a[i…] and b[j…] have in common.
  const common = a.length * b.length > PAIR_COUNT_MAX ? [] : Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = common.length - 2; i >= 0; i--)
    for (let j = b.length - 1; j >= 0; j--)
      common[i][j] = a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
  /** @type {Line[]} */
  const lines = old.slice(0, head).map((text) => [" ", text]);
  for (let [i, j] = [0, 0]; i < a.length || j < b.length;) {
    const removes = j === b.length || (i < a.length && (!common.length || common[i + 1][j] >= common[i][j + 1]));
    if (a[i] === b[j]) {
      lines.push([" ", a[i++]]);
      j++;
    } else lines.push(removes ? ["-", a[i++]] : ["+", b[j++]]);
  }
  for (const text of old.slice(old.length - tail)) lines.push([" ", text]);
  return lines;
}
