// Finds the places at which a record meets the filters of a search, so that the page can mark them.

/** @typedef {[start: number, end: number]} Span */
/** @typedef {Record<string, string | null>} Filters the parameters of a search */

const SPAN_COUNT_MAX = 500;
// As at the node.  A shift beyond all digits cannot change the order of two numbers.
const NUMBER = /^(-?\d{1,400})(?:\.(\d{1,400}))?(?:[eE]([-+]?\d{1,9}))?$/;
const SHIFT_MAX = 801;
const JSON_SIGN = /([{}[\],:])/;
const CODE_ESCAPE = String.raw`\\x[0-9a-f]{2}|\\u(?!d[89a-f])[0-9a-f]{4}|\\U00(?:0[1-9a-f]|10)[0-9a-f]{4}`;
const ESCAPES = [new RegExp(CODE_ESCAPE, "g"), new RegExp(String.raw`${CODE_ESCAPE}|\\[tnr]`, "g")];
// As in `json_escapes.py`.
const JSON_ESCAPE = /\\(?:u[0-9a-fA-F]{4}|["\\/bfnrt])/g;
const DEPTH_MAX = 3;
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"?|[{}[\],:]|[^\s"{}[\],:]+/g;

/**
 * Return the spans in order, without overlaps.
 * @param {Filters} filters @param {"key" | "value" | "headers"} part @param {string} text @param {boolean} isHex the text spells bytes
 */
export function matchesIn(filters, part, text, isHex) {
  if (part === "key" && filters.key) return /** @type {Span[]} */ ([[0, text.length]]);
  const spans = part === "value" && !isHex && filters.field ? fieldSpans(filters, text) : [];
  const sources =
    filters.q && [part, "any"].includes(filters.in || "any") ? sourcesOf(filters.q, filters.encoding === "hex", text, isHex) : [];
  if (sources.length) {
    const pattern = new RegExp(sources.join("|"), filters.ignore_case ? "giu" : "g");
    const depth = isHex || filters.encoding === "hex" ? 0 : DEPTH_MAX;
    spans.push(...spansOf(pattern, text, depth).slice(0, SPAN_COUNT_MAX + 1 - spans.length));
  }
  let end = 0;
  return spans
    .sort(([a], [b]) => a - b)
    .filter((span) => {
      if (span[0] < end) return false;
      end = span[1];
      return true;
    });
}

/**
 * Return the matches in a text, in order, and those that appear when JSON's escapes are decoded up to `depth` times.
 * @param {RegExp} pattern @param {string} text @param {number} depth @returns {Span[]}
 */
function spansOf(pattern, text, depth) {
  /** The end of each match, by its start. @type {Map<number, number>} */
  const ends = new Map();
  for (const { index, 0: found } of text.matchAll(pattern)) if (ends.set(index, index + found.length).size > SPAN_COUNT_MAX) break;
  const decoded = depth ? text.replace(JSON_ESCAPE, unescaped) : text;
  if (decoded === text) return [...ends];
  const escapes = text.matchAll(JSON_ESCAPE);
  let next = escapes.next().value;
  let shift = 0;
  // Turns a position in `decoded` into one in `text`.  The positions must not decrease.
  const stored = (/** @type {number} */ position) => {
    for (; next && next.index < position + shift; next = escapes.next().value) shift += next[0].length - 1;
    return position + shift;
  };
  let reached = 0;
  for (const [start, end] of spansOf(pattern, decoded, depth - 1)) {
    if (start < reached) continue;
    ends.set(stored(start), stored(end));
    reached = end;
  }
  return [...ends].sort(([a], [b]) => a - b);
}

/**
 * Return regular expressions for the forms of a needle in a shown text, as in `shown_texts.py`.
 * @param {string} needle @param {boolean} isHex @param {string} text @param {boolean} toHex
 */
function sourcesOf(needle, isHex, text, toHex) {
  const literal = (/** @type {string} */ each) => each.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
  const needles = isHex ? [needle] : [needle, ...ESCAPES.map((each) => needle.replace(each, unescaped))];
  const forms = needles.map((each) => spelled(each, isHex, toHex));
  if (toHex && /^[0-9a-f]{2}( [0-9a-f]{2})+$/.test(needle)) forms.push(needle);
  const sources = forms.map(literal);
  if (!isHex && !toHex && JSON_SIGN.test(needle) && /^\s*[{[]/.test(text)) {
    for (const form of forms) {
      const pieces = form.split(JSON_SIGN).map((each) => each.trim());
      sources.push(pieces.filter(Boolean).map(literal).join("\\s*"));
    }
  }
  return [...new Set(sources)].filter(Boolean);
}

/** Return the character that `escaped` has spelled. @param {string} spelling */
const unescaped = (spelling) => (spelling.length > 2 ? String.fromCodePoint(parseInt(spelling.slice(2), 16)) : JSON.parse(`"${spelling}"`));

/** Spell a needle as the shown text does. @param {string} needle @param {boolean} isHex @param {boolean} toHex */
function spelled(needle, isHex, toHex) {
  const bytes = isHex ? Uint8Array.from(needle.match(/\w\w/g) ?? [], (each) => parseInt(each, 16)) : new TextEncoder().encode(needle);
  return toHex ? Array.from(bytes, (each) => each.toString(16).padStart(2, "0")).join(" ") : new TextDecoder().decode(bytes);
}

/** @param {string} field */
function pathOf(field) {
  if (field[0] === "/")
    return field
      .slice(1)
      .split("/")
      .map((each) => each.replaceAll("~1", "/").replaceAll("~0", "~"));
  return field
    .replace(/\[\*?\]/g, "")
    .replace(/\[(\d+)\]/g, ".$1")
    .replace(/^\$?\./, "")
    .split(".");
}

/** @param {string} token */
function unquoted(token) {
  try {
    return token[0] === '"' ? String(JSON.parse(token)) : token;
  } catch {
    return token;
  }
}

/** Return the values of the field.  It reads tokens, so the JSON may be cut off. @param {Filters} filters @param {string} text */
function fieldSpans({ field, field_test, field_value }, text) {
  const path = pathOf(field ?? "");
  /** The name or the position in each open object or list. @type {(string | number)[]} */
  const open = [];
  const isAtField = () => {
    let depth = 0;
    // As at the node, the path may leave out a position in a list.
    for (const step of open)
      if (String(step) === path[depth]) depth++;
      else if (typeof step === "string") return false;
    return depth === path.length;
  };
  /** @type {{span: Span, value: string}[]} */
  const found = [];
  let previous = "";
  for (const { index, 0: token } of text.matchAll(TOKEN)) {
    const last = open.at(-1);
    if (token === "}" || token === "]") open.pop();
    else if (token === "," && typeof last === "number") open[open.length - 1] = last + 1;
    else if (typeof last === "string" && (previous === "{" || previous === ",")) open[open.length - 1] = unquoted(token);
    else if (token !== "," && token !== ":") {
      if (token !== "[" && isAtField()) found.push({ span: [index, index + token.length], value: unquoted(token) });
      if (token === "{" || token === "[") open.push(token === "{" ? "" : 0);
    }
    if (found.length > SPAN_COUNT_MAX || open.length > SPAN_COUNT_MAX) break;
    previous = token;
  }
  const passing = found.filter(({ value }) => field_value && passes(value, field_test || "equals", unquoted(field_value)));
  return (passing.length ? passing : found).map((each) => each.span);
}

/** Tells the items of a list apart.  The node has the last word. @param {string} value @param {string} test @param {string} wanted */
function passes(value, test, wanted) {
  if (test === "contains") return value.includes(wanted);
  const [a, b] = wholeNumbers(value, wanted) ?? [value, wanted];
  return { equals: a === b, differs: a !== b, less: a < b, greater: a > b }[test];
}

/**
 * Return two numbers as whole ones in the same order, or null if one is no number.
 * `Number` would take 9007199254740993 for its neighbour.
 * @param {string[]} texts
 */
function wholeNumbers(...texts) {
  const found = texts.map((text) => NUMBER.exec(text));
  const numbers = found.flatMap((parts) => (parts ? [parts] : []));
  if (numbers.length < texts.length) return null;
  const exponents = numbers.map(([, , fraction = "", power = "0"]) => +power - fraction.length);
  const least = Math.min(...exponents);
  return numbers.map(([, whole, fraction = ""], position) => {
    const shift = Math.min(exponents[position] - least, SHIFT_MAX);
    return BigInt(whole + fraction) * 10n ** BigInt(shift);
  });
}
