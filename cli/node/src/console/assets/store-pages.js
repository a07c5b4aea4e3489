// The page of one store: its state, charts, regions and events.

import { eventList, events, knownEvents } from "./activity.js";
import { h } from "./dom.js";
import { COMMON, chartHeading, charts } from "./metrics.js";
import { build, heartbeat, processState } from "./processes.js";
import { regionTable } from "./regions.js";
import { address, card, choice, duration, empty, exact, facts, link, loaded, storeName } from "./widgets.js";

/** Number of regions and of events shown. */
const LISTED = 8;
const ORDERS = [
  ["written_keys", "Writes"],
  ["read_keys", "Reads"],
  ["size", "Size"],
];

const selected = ({ cluster, params }) =>
  cluster?.status.stores.find((one) =>
    params.id ? [one.store, storeName(one.store)].includes(params.id) : one.state !== "left",
  );
const filters = (store, params) => ({ store, order: params.order ?? ORDERS[0][0] });

export const stores = {
  title: "Stores",
  requests(context) {
    const store = selected(context)?.store;
    return {
      ...events.requests(context),
      storeCharts: store && address("charts", { store }),
      storeRegions: store && address("regions", filters(store, context.params)),
    };
  },
  render(context) {
    const { cluster, params, responses } = context;
    const one = selected(context);
    const present = cluster.status.stores.filter(({ state }) => state !== "left");
    const options = present.map(({ store }) => [store, storeName(store)]);
    const picker = options.length > 0 && choice("Store", "id", options);
    if (!one) {
      const reason = params.id ? `There is no store ${params.id}.` : "No store has joined yet.";
      return card("store", "Stores", picker, empty(reason));
    }
    // Responses for the previously selected store remain until the new ones arrive.
    const named = new RegExp(`\\b${one.store}\\b`);
    const own = (response) => (named.test(response?.url) ? response : undefined);
    const history = own(responses.storeCharts);
    const mentions = knownEvents(cluster).filter(({ subjects }) => subjects.includes(one.store));
    const about = summary(one, cluster.store_details[one.store], history?.data?.uptime_ms);
    return [
      card("store", `Store ${storeName(one.store)}`, picker, about),
      chartHeading("Metrics"),
      charts(history, [...COMMON, "replicas", "in-flight"], context),
      topRegions(own(responses.storeRegions), filters(one.store, params)),
      card(
        "store-events",
        "Latest events",
        link("#events", "All events"),
        eventList(mentions.slice(-LISTED)),
      ),
    ];
  },
};

function summary(one, { labels, conditions }, uptimeMs) {
  const known = [
    ["State", processState(one.state)],
    ["Id", storeName(one.store) !== one.store && one.store],
    ["Address", one.address && h("code", one.address)],
    ["Status address", one.status && h("code", one.status)],
    ["Version", build(one)],
    ["Uptime", uptimeMs && duration(uptimeMs)],
    ["Last heartbeat", heartbeat(one)],
    ["Data", one.data],
    ["Disk used", one.disk],
    ["Labels", labels.join(", ")],
  ].filter(([, value]) => value);
  return [conditions.map((text) => h("p.problem", `${storeName(one.store)} ${text}`)), facts(known)];
}

function topRegions(response, filters) {
  const list = ({ regions, total }) => [
    regionTable(regions.slice(0, LISTED), (region) => address("#regions", { ...filters, region })),
    total > LISTED && h("div.pager", link(address("#regions", filters), `All ${exact(total)}`)),
  ];
  const order = choice("Order", "order", ORDERS);
  return card("store-regions", "Top regions", order, loaded(response, list));
}
