// The regions view: a paged list, a search by key, and the details of one region.

import { decisionList, operatorList } from "./activity.js";
import { h } from "./dom.js";
import { processState } from "./processes.js";
import {
  address,
  badge,
  boundText,
  bytes,
  card,
  changed,
  choice,
  count,
  empty,
  exact,
  facts,
  keyRange,
  link,
  loaded,
  muted,
  storeLink,
  storeName,
  table,
} from "./widgets.js";

const ORDERS = [
  ["", "By key"],
  ["written_keys", "Writes"],
  ["read_keys", "Reads"],
  ["size", "Size"],
];

const KINDS = [
  ["raw", "Raw"],
  ["txn", "Transactional"],
  ["etcd", "etcd"],
];

/** The error of the last search, if any. */
let searchError = null;

export const regions = {
  title: "Regions",
  requests: ({ params: { region, ...filters } }) => ({
    regions: address("regions", filters),
    region: region && `regions/${encodeURIComponent(region)}`,
  }),
  render(context) {
    const { params, responses } = context;
    const close = link(changed({ region: null }), "Close");
    const tools = h(
      "div.tools",
      choice("Which regions", "unhealthy", [
        ["", "All"],
        ["true", "Unhealthy"],
      ]),
      choice("Order", "order", ORDERS),
    );
    const page = (list) => [
      regionTable(list.regions, (region) => changed({ region })),
      pager(list, Number(params.offset ?? 0)),
    ];
    const title = `Region ${responses.region?.data?.region ?? params.region}`;
    return [
      search(context),
      params.region && card("region", title, close, loaded(responses.region, explanation)),
      card("region-list", "Regions", tools, scope(context), loaded(responses.regions, page)),
    ];
  },
};

function search({ get, update }) {
  const holder = async ({ key, kind, keyspace }) => {
    const query = { key: key.value, kind: kind.value, keyspace: keyspace.value };
    const { regions } = await get(address("regions", query));
    if (!regions.length) throw new Error("Placement knows no region for this key yet.");
    return regions[0].region;
  };
  const onsubmit = async (event) => {
    event.preventDefault();
    const fields = event.target.elements;
    const text = fields.key.value;
    try {
      location.hash = changed({ region: /^r\d+$/.test(text) ? text : await holder(fields) });
      searchError = null;
    } catch (error) {
      searchError = error.message;
    }
    update();
  };
  const input = h("input", {
    id: "key",
    type: "search",
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
    placeholder: "A key (\\xNN for a byte), or r17",
    "aria-label": "A key, or the id of a region",
  });
  const kinds = KINDS.map(([value, name]) => h("option", { value }, name));
  const kind = h("select", { id: "kind", "aria-label": "The kind of the key" }, kinds);
  const keyspace = h("input", {
    id: "keyspace",
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
    placeholder: "Keyspace",
    "aria-label": "The keyspace of the key, if it has one",
  });
  const problem = searchError && h("p.problem", { role: "alert" }, searchError);
  const controls = [input, kind, keyspace, h("button", "Find region")];
  return h("form", { role: "search", onsubmit }, controls, problem);
}

function scope({ params: { from, to, store }, responses }) {
  if (!from && !to && !store) return null;
  const list = responses.regions?.data;
  return h(
    "p.scope",
    store && h("span", `With a replica on ${storeName(store)}`),
    (from || to) && list && h("span", keyRange(list.decoded_from, list.decoded_to)),
    link(changed({ from: null, to: null, store: null, offset: null }), "Show all"),
  );
}

const regionState = (state) => badge(state === "healthy" ? "good" : "warn", state);

export function regionTable(rows, addressOf) {
  if (!rows.length) return empty("No region matches.");
  const rate = (field, show) => (one) => (one[field] ? show(one[field]) : null);
  const keys = (one) => keyRange(one.decoded_start, one.decoded_end);
  return table(rows, (one) => one.region, [
    ["Region", ({ region }) => link(addressOf(region), region)],
    ["Keys", (one) => [keys(one), one.note && muted(` (${one.note})`)], "wide"],
    ["State", (one) => regionState(one.state), "words"],
    ["Leader", (one) => storeName(one.leader), "name"],
    ["Replicas", (one) => one.replica_names.join(" "), "name"],
    ["Size", (one) => one.size, "number"],
    ["Key count", (one) => exact(one.approximate_keys), "number"],
    ["Reads/s", rate("read_keys", count), "number"],
    ["Writes/s", rate("written_keys", count), "number"],
    ["Written/s", rate("written_bytes", bytes), "number"],
  ]);
}

function pager({ total, page, regions }, offset) {
  const step = (text, to, possible) => h("a", { href: possible && changed({ offset: to }) }, text);
  if (total <= page && !offset) return null;
  return h(
    "div.pager",
    muted(`${exact(offset + 1)}–${exact(offset + regions.length)} of ${exact(total)}`),
    step("Previous", Math.max(0, offset - page), offset > 0),
    step("Next", offset + page, offset + page < total),
  );
}

function explanation(region) {
  const progress = ({ replica }) => {
    const member = region.members.find((one) => one.replica === replica);
    const snapshot = region.snapshots.find((one) => one.replica === replica);
    const sent = snapshot && `snapshot: ${snapshot.share} of ${snapshot.of}`;
    return [member?.state, member?.reason, sent].filter(Boolean).join(" · ") || null;
  };
  return [
    facts([
      ["State", regionState(region.state)],
      ["Leader", storeName(region.leader)],
      ["Voters", region.voters],
      ["Size", region.size],
      ["Epoch", region.epoch],
      ["Start key", boundText(region.decoded_start, "the first key", Infinity), "wide"],
      ["End key (exclusive)", boundText(region.decoded_end, "no end", Infinity), "wide"],
    ]),
    table(region.replicas, (one) => one.replica, [
      ["Replica", (one) => one.replica],
      ["Store", (one) => storeLink(one.store)],
      ["Store state", (one) => processState(one.store_state)],
      ["Role", (one) => one.leads || one.role],
      ["Entries behind", (one) => exact(one.behind), "number"],
      ["Silent", (one) => one.silent, "number"],
      ["Progress", progress, "wide"],
    ]),
    region.operator &&
      h("div", { id: "operator" }, h("h3", "Running operator"), operatorList([region.operator])),
    region.decisions.length > 0 && [h("h3", "Decisions"), decisionList(region.decisions)],
  ];
}
