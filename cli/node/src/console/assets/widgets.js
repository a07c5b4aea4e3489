// Widgets shared by all views, and helpers for view addresses: `#view?name=value`.

import { h } from "./dom.js";

export function route() {
  const [, view, search] = location.hash.match(/^#?([^?]*)\??(.*)$/);
  return { view, params: Object.fromEntries(new URLSearchParams(search)) };
}

/** Builds `path?name=value`, omitting empty parameters. */
export function address(path, params = {}) {
  const search = new URLSearchParams(Object.entries(params).filter(([, value]) => value));
  return search.size ? `${path}?${search}` : path;
}

/** Returns the current address with some parameters changed. */
export function changed(changes) {
  const { view, params } = route();
  return address(`#${view}`, { ...params, ...changes });
}

export const link = (href, text) => h("a", { href }, text);
export const regionLink = (region) => link(address("#regions", { region }), region);
let knownNodes = [];
/** Records the nodes, with the names that the server has given them. */
export function setNodes(nodes) {
  knownNodes = nodes;
}
export const storeName = (id) => knownNodes.find((one) => one.store === id)?.name ?? id;
/** Says which nodes have the ids in a text. No word is replaced, as a key can look like an id. */
export function withLegend(text) {
  const words = new Set(text?.match(/\w+/g));
  const named = knownNodes.filter((one) => words.has(one.store) && one.name !== one.store);
  const legend = named.map((one) => `${one.store} is ${one.name}`).join(", ");
  return legend ? [text, muted(` (${legend})`)] : text;
}
export const storeLink = (id) => link(address("#stores", { id }), storeName(id));
export const muted = (...text) => h("span.muted", text);
export const empty = (text) => h("p.empty", text);
/** A state label. Its tone (good, warn, bad, idle) only adds colour to the text. */
export const badge = (tone, text) => h(`span.badge.${tone}`, text);

export function card(id, title, aside, ...body) {
  const head = h("div.head", h("h2", { id: `${id}-title` }, title), aside);
  return h("section.card", { id, "aria-labelledby": `${id}-title`, tabindex: -1 }, head, body);
}

/** A selector for the values of a parameter; the first is the default. */
export function choice(label, name, options) {
  const current = route().params[name] ?? options[0][0];
  const option = ([value, text]) => {
    const href = changed({ [name]: value, offset: null });
    return h("a", { href, "aria-current": value === current }, text);
  };
  return h("div.choice", { role: "group", "aria-label": label }, options.map(option));
}

/** A column is `[title, row => cell, class]`. In a narrow window each row becomes a block. */
export function table(rows, keyOf, columns) {
  const head = columns.map(([title, , kind]) => h("th", { scope: "col", class: kind }, title));
  const line = (row) => {
    const cells = columns.map(([title, cell, kind]) =>
      h("td", { "data-label": title, class: kind }, cell(row) ?? muted("–")),
    );
    return h("tr", { "data-key": keyOf(row) }, cells);
  };
  return h("div.table", h("table", h("thead", h("tr", head)), h("tbody", rows.map(line))));
}

export function facts(pairs) {
  const fact = ([name, value, kind]) => h("div", { class: kind }, h("dt", name), h("dd", value));
  return h("dl.facts", pairs.map(fact));
}

/** Renders a response, with a notice if it is missing or could not be refreshed. */
export function loaded({ data, error, at } = {}, show) {
  if (!error) return h("div", data ? show(data) : empty("Loading…"));
  const problem = h("p.problem", { role: "alert" }, data && `As of ${clock(at)}: `, error);
  return [problem, data && h("div.old", show(data))];
}

/** Renders a key or an open-end label. Long keys lose their middle: neighbours differ at the end. */
export function keyText(key, open, most = 36) {
  if (!key) return muted(open);
  if (key.length <= most) return h("code.key", key);
  // Never cut inside a character or an escape.
  const letters = key.match(/\\x..|\\\\|./gsu);
  const fitting = (all, room) => all.filter((letter) => (room -= letter.length) >= 0);
  const first = fitting(letters.slice(0, most), most / 2);
  const last = fitting(letters.slice(-most).reverse(), most / 2 - 1).reverse();
  return h("code.key", first.join(""), muted("…"), last.join(""));
}

/** Renders a decoded region bound, after its kind unless it is a raw key, or an open-end label. */
export function boundText(bound, open, most = 36) {
  if (!bound) return muted(open);
  const { kind, keyspace, key } = bound;
  const label = keyspace ? `keyspace ${keyspace} ${kind} ` : kind !== "raw" && `${kind} `;
  if (!label) return keyText(key, open, most);
  return h("span", muted(label), keyText(key, "first key", Math.max(12, most - label.length)));
}

export function keyRange(start, end) {
  return [boundText(start, "first key"), muted(" → "), boundText(end, "end")];
}

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
export const count = (number) => compact.format(number).replace("K", "k");
export const percent = (share) => `${100 * share}%`;
export const exact = (number) => number?.toLocaleString("en");
export const plural = (number, one) => `${exact(number)} ${one}${number === 1 ? "" : "s"}`;

export function bytes(number) {
  const unit = Math.min(3, Math.floor(Math.log2(Math.max(1, number)) / 10));
  return `${(number / 1024 ** unit).toFixed(unit ? 1 : 0)} ${["B", "KiB", "MiB", "GiB"][unit]}`;
}

export function latency(us) {
  if (us < 999.5) return `${count(us)} µs`;
  return us < 999.5e3 ? `${count(us / 1e3)} ms` : `${count(us / 1e6)} s`;
}

export function duration(ms) {
  if (ms < 120e3) return `${Math.round(ms / 1e3)} s`;
  return ms < 7200e3 ? `${Math.round(ms / 60e3)} min` : `${Math.round(ms / 3600e3)} h`;
}

/** Formats a time in UTC, like logs and commands. */
export const clock = (ms) => new Date(ms).toISOString().slice(11, 19);

/** Formats a time from the API, with its date unless that is today. */
export function moment(text) {
  const [date, time] = text.split(/[TZ]/);
  const today = new Date().toISOString().startsWith(date);
  return h("time", { datetime: text, title: text }, !today && `${date} `, time);
}
