// The overview: health as in `quorate status`, the causes of any problem, and what to do.

import { eventList } from "./activity.js";
import { h } from "./dom.js";
import { charts } from "./metrics.js";
import { nodeTable } from "./nodes.js";
import { build, heartbeat, processState } from "./processes.js";
import {
  badge,
  bytes,
  card,
  count,
  duration,
  empty,
  exact,
  facts,
  link,
  moment,
  plural,
  storeLink,
  storeName,
  table,
} from "./widgets.js";

const VERDICTS = {
  HEALTHY: ["good", "Healthy", "All keys are served."],
  DEGRADED: ["warn", "Degraded", "Keys are served, but with reduced fault tolerance."],
  UNKNOWN: ["warn", "Unknown", "Placement has a new leader, which waits for the stores' reports."],
  UNAVAILABLE: ["bad", "Unavailable", "Some keys are not served."],
};
/** Twice the longest `--interval` of a backup stream. */
const LAGGING_MS = 120e3;

export const verdict = (status) => VERDICTS[status.health];

export const overview = {
  title: "Overview",
  requests: () => ({ charts: "charts" }),
  render({ cluster, outage, responses, params, update }) {
    const { status, events, backups, quotas } = cluster;
    const newest = eventList(events.slice(-5));
    const latest = card("latest", "Latest events", link("#events", "All events"), newest);
    const processes = status.nodes.length
      ? [card("node-list", "Nodes", null, nodeTable(cluster, responses.charts)), latest]
      : [
          card("store-list", "Stores", null, stores(status.stores)),
          h("div.pair", card("members", "Placement", null, members(status.placement)), latest),
        ];
    return [
      health(status, outage),
      charts(responses.charts, ["throughput", "latency", "error-summary"], { params, update }),
      ...processes,
      quotas.length > 0 && card("quotas", "Quotas", null, usage(quotas)),
      backups && card("backups", "Continuous backup", null, streams(backups)),
      status.tls?.some((one) => one.mode !== "off" || one.exposed.length) &&
        card("tls", "TLS", null, transports(status.tls)),
    ];
  },
};

function health(status, outage) {
  const [tone, word, meaning] = verdict(status);
  const survives = status.survives_node_failures ?? status.survives_store_failures;
  const failure = status.survives_node_failures == null ? "store failure" : "node failure";
  const reserve = survives ? plural(survives, failure) : `no ${failure}`;
  const zones = { true: ", or the loss of a zone", false: ". It does not survive the loss of a zone" };
  const list = (title, items) =>
    items.length > 0 &&
    h(
      "div",
      h("h3", title),
      h(
        "ul",
        items.map((item) => h("li", item)),
      ),
    );
  const unhealthy = (number) => (number ? link("#regions?unhealthy=true", exact(number)) : "0");
  const adviceTitle = status.health === "HEALTHY" ? "What would improve that" : "What to do";
  const fullest = status.fullest_store_percent;
  return h(
    "section.card",
    { id: "health" },
    h("h2", outage ? badge("idle", `Last known: ${word.toLowerCase()}`) : badge(tone, word)),
    !outage && h("p.muted", `${meaning} The cluster survives ${reserve}${zones[status.survives_zone_loss] ?? ""}.`),
    h(
      "div.reasons",
      list("Why", status.troubles),
      list("Zones", status.zone_warnings.map((text) => h("span.warn", text))),
      list("Large regions", status.size_warnings.map((text) => h("span.warn", text))),
      list("Placement rules", status.rule_warnings.map((text) => h("span.warn", text))),
      list("Drained", status.drained),
      list("Write load", status.saturated),
      list(adviceTitle, advice(status)),
    ),
    facts([
      ["Data", status.data_bytes == null ? "–" : bytes(status.data_bytes)],
      ["Keys", status.data_keys == null ? "–" : count(status.data_keys)],
      ["Regions", exact(status.regions)],
      ["Under-replicated", unhealthy(status.under_replicated)],
      ["Without a leader", unhealthy(status.leaderless)],
      ["Moving", status.moving ? link("#scheduling", exact(status.moving)) : "0"],
      ["Operations/s", count(status.operations_per_second)],
      ["Fullest disk", fullest == null ? "–" : `${fullest} %`],
    ]),
  );
}

function advice(status) {
  const sentence = (text) =>
    `${text[0].toUpperCase()}${text.slice(1)}.`
      .split("`")
      .map((part, at) => (at % 2 ? h("code.command", part) : part));
  const steps = status.advice.map(sentence);
  if (status.broken_links.length) {
    steps.push(["See ", link("#nodes", "which links are broken"), "."]);
  }
  if (status.leaderless || status.stopped || status.under_replicated) {
    const affected = link("#regions?unhealthy=true", "which regions are affected");
    steps.push(["See ", affected, ", and ", link("#scheduling", "what is being repaired"), "."]);
  }
  return steps;
}

function stores(all) {
  const bar = (text, share) =>
    text && h("span.gauge", h("span", text), h("i", h("i", { style: { width: `${share}%` } })));
  const beside = (field) => {
    const most = Math.max(1, ...all.map((one) => one[field]));
    return (one) => bar(exact(one[field]), (100 * one[field]) / most);
  };
  return table(all, (one) => one.store, [
    ["Store", ({ store }) => storeLink(store)],
    ["State", (one) => processState(one.state)],
    ["Address", (one) => h("code", one.address)],
    ["Version", build],
    ["Regions", beside("regions")],
    ["Leaders", beside("leaders")],
    ["Disk", (one) => bar(one.disk, parseInt(one.disk))],
    ["Data", (one) => one.data, "number"],
    ["Last heartbeat", heartbeat, "number"],
  ]);
}

function usage(all) {
  const tones = { ok: "good", measuring: "idle", "nearly-full": "warn", exceeded: "bad" };
  const scope = (one) => (one.keyspace ? `keyspace ${one.keyspace}` : one.scope);
  return table(all, (one) => `${scope(one)} ${one.prefix}`, [
    ["Keys", scope],
    ["Prefix", (one) => one.prefix && h("code", one.prefix)],
    ["Live", (one) => (one.live == null ? null : bytes(one.live)), "number"],
    ["Used", (one) => bytes(one.used), "number"],
    ["Limit", (one) => one.limit && `${bytes(one.limit)} ${one.counts}`, "number"],
    ["Share", (one) => one.limit && `${Math.floor((100 * one[one.counts]) / one.limit)} %`, "number"],
    ["State", (one) => badge(tones[one.state], one.state.replace("-", " "))],
  ]);
}

function streams(all) {
  if (!all.length) {
    return empty(["No stream is running. See ", h("code.command", "quorate backup stream --help")]);
  }
  const state = ({ holds_gc, lag_ms }) => {
    if (!holds_gc) return badge("bad", "stopped");
    return lag_ms > LAGGING_MS ? badge("warn", "lagging or stopped") : badge("good", "current");
  };
  return table(all, (one) => one.name, [
    ["Stream", (one) => h("code", one.name)],
    ["State", state],
    ["Stored until", (one) => moment(one.stored_until)],
    ["Lag", (one) => duration(one.lag_ms), "number"],
  ]);
}

function transports(all) {
  const expires = ({ expires_ms }) => expires_ms && new Date(expires_ms).toISOString().slice(0, 10);
  const warnings = ({ exposed, reload_error }) => [
    exposed.length > 0 && h("p", badge("warn", `open without TLS at ${exposed}`)),
    reload_error && h("p", badge("warn", `keeps its old certificates: ${reload_error}`)),
  ];
  return table(all, (one) => one.process, [
    ["Process", (one) => storeName(one.process)],
    ["Mode", (one) => one.mode],
    ["Certificate expires", expires],
    ["Warnings", warnings, "wide"],
  ]);
}

function members(all) {
  return table(all, (one) => one.address, [
    ["Member", (one) => one.placement],
    ["State", (one) => processState(one.state)],
    ["Role", (one) => one.role],
    ["Version", build],
    ["Address", (one) => h("code", one.address)],
  ]);
}
