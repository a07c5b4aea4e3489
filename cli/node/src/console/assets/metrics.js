// The metrics view, and the definitions of the charts on all views.

import { Timeline, chart, isCurrent } from "./chart.js";
import { h } from "./dom.js";
import { bytes, card, choice, count, latency, loaded, storeLink, table } from "./widgets.js";

// `least` is the smallest range of the vertical axis.
const COUNT = { format: count, least: 4 };
const CORES = { format: (cores) => `${count(100 * cores)} %`, least: 0.04 };
const LATENCY = { format: latency, least: 40 };
const BYTES = { format: (size) => bytes(size).replace(".0", ""), least: 4, binary: true };

const percentiles = (title, field, none) => ({
  title,
  about: "inside the store",
  unit: LATENCY,
  none,
  lines: [
    ["p50", "teal", (point) => point[field]?.p50],
    ["p99", "blue", (point) => point[field]?.p99],
    ["p99.9", "grey", (point) => point[field]?.p999],
  ],
});

const CHARTS = {
  throughput: {
    title: "Throughput",
    about: "requests/s",
    unit: COUNT,
    none: "No requests",
    lines: [
      ["Reads", "blue", (point) => point.reads],
      ["Writes", "orange", (point) => point.writes],
    ],
  },
  errors: {
    title: "Errors",
    about: "requests/s",
    unit: COUNT,
    none: "No errors",
    lines: [
      ["Rerouted", "grey", (point) => point.rerouted],
      ["Busy", "orange", (point) => point.busy],
      ["Invalid", "blue", (point) => point.invalid],
      ["Undetermined", "red", (point) => point.undetermined],
    ],
  },
  "error-summary": {
    title: "Errors",
    about: "requests/s",
    unit: COUNT,
    none: "No errors",
    lines: [
      ["Rerouted", "grey", (point) => point.rerouted],
      ["Busy", "orange", (point) => point.busy],
      ["Other", "red", (point) => point.invalid + point.undetermined],
    ],
  },
  latency: {
    title: "Latency",
    about: "p99",
    unit: LATENCY,
    none: "No requests",
    lines: [
      ["Reads", "blue", (point) => point.read_us?.p99],
      ["Writes", "orange", (point) => point.write_us?.p99],
    ],
  },
  "read-latency": percentiles("Read latency", "read_us", "No reads"),
  "write-latency": percentiles("Write latency", "write_us", "No writes"),
  cpu: {
    title: "CPU",
    about: "100 % is one core",
    unit: CORES,
    lines: [["User and system", "blue", (point) => point.cpu_cores]],
  },
  memory: {
    title: "Memory",
    unit: BYTES,
    lines: [["Resident", "blue", (point) => point.resident_bytes]],
  },
  replicas: {
    title: "Replicas",
    unit: COUNT,
    lines: [
      ["Replicas", "blue", (point) => point.replicas],
      ["Leaders", "orange", (point) => point.leaders],
    ],
  },
  "in-flight": {
    title: "Requests in flight",
    unit: COUNT,
    lines: [["In flight", "blue", (point) => point.in_flight]],
  },
};

/** The charts that both the cluster and a store have. */
export const COMMON = ["throughput", "errors", "read-latency", "write-latency", "cpu", "memory"];

/** Draws the charts with these ids. */
export function charts(response, ids, { params, update }) {
  return loaded(response, (data) => {
    const timeline = new Timeline(data, params.period === "10m" ? 600e3 : 3600e3);
    const all = ids.map((id) => chart({ id, ...CHARTS[id] }, timeline, update));
    return h(ids.length === 3 ? "div.charts.three" : "div.charts", all);
  });
}

export function chartHeading(title) {
  const periods = [
    ["", "1 h"],
    ["10m", "10 min"],
  ];
  return h("div.head.bare", h("h2", title), choice("Period", "period", periods));
}

export const metrics = {
  title: "Metrics",
  requests: () => ({ charts: "charts" }),
  render(context) {
    const { responses, cluster } = context;
    const data = responses.charts?.data;
    return [
      chartHeading("All stores"),
      charts(responses.charts, COMMON, context),
      data && card("by-store", "Stores now", null, comparison(cluster.status.stores, data)),
    ];
  },
};

function comparison(stores, data) {
  const column = (title, unit, valueOf) => {
    const cell = ({ store }) => {
      const value = isCurrent(data.stores[store], data) ? valueOf(data.stores[store]) : null;
      return value == null ? null : unit.format(value);
    };
    return [title, cell, "number"];
  };
  const present = stores.filter(({ state }) => state !== "left");
  return table(present, (one) => one.store, [
    ["Store", (one) => storeLink(one.store)],
    column("Reads/s", COUNT, (it) => it.reads),
    column("Writes/s", COUNT, (it) => it.writes),
    column("Errors/s", COUNT, (it) => it.rerouted + it.busy + it.invalid + it.undetermined),
    column("Read p99", LATENCY, (it) => it.read_us?.p99),
    column("Write p99", LATENCY, (it) => it.write_us?.p99),
    column("CPU", CORES, (it) => it.cpu_cores),
    column("Memory", BYTES, (it) => it.resident_bytes),
  ]);
}
