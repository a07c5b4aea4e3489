// The overview: health as in `quorate status`, the causes of any problem, and what to do.

import { eventList } from "./activity.js";
import { h } from "./dom.js";
import { charts } from "./metrics.js";
import {
  badge,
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
  table,
} from "./widgets.js";

const VERDICTS = {
  HEALTHY: ["good", "Healthy", "All keys are served."],
  DEGRADED: ["warn", "Degraded", "Keys are served, but with reduced fault tolerance."],
  UNKNOWN: ["warn", "Unknown", "Placement has a new leader, which waits for the stores' reports."],
  UNAVAILABLE: ["bad", "Unavailable", "Some keys are not served."],
};
const TONES = { up: "good", down: "bad", away: "bad", left: "idle" };
/** Twice the longest `--interval` of a backup stream. */
const LAGGING_MS = 120e3;

export const verdict = (status) => VERDICTS[status.health];
export const processState = (state) => badge(TONES[state] ?? "warn", state);
export const heartbeat = ({ silent_ms }) =>
  silent_ms < 3e3 ? "now" : `${duration(silent_ms)} ago`;
export const build = ({ version, commit }) => (commit ? `${version} (${commit})` : version);

export const overview = {
  title: "Overview",
  requests: () => ({ charts: "charts" }),
  render: ({ cluster: { status, events, backups }, outage, responses, params, update }) => [
    health(status, outage),
    charts(responses.charts, ["throughput", "latency", "error-summary"], { params, update }),
    card("store-list", "Stores", null, stores(status.stores)),
    h(
      "div.pair",
      card("members", "Placement", null, members(status.placement)),
      card("latest", "Latest events", link("#events", "All events"), eventList(events.slice(-5))),
    ),
    backups && card("backups", "Continuous backup", null, streams(backups)),
    status.tls?.some((one) => one.mode !== "off" || one.exposed.length) &&
      card("tls", "TLS", null, transports(status.tls)),
  ],
};

function health(status, outage) {
  const [tone, word, meaning] = verdict(status);
  const survives = status.survives_node_failures ?? status.survives_store_failures;
  const failure = status.survives_node_failures == null ? "store failure" : "node failure";
  const reserve = survives ? plural(survives, failure) : `no ${failure}`;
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
    !outage && h("p.muted", `${meaning} The cluster survives ${reserve}.`),
    h("div.reasons", list("Why", status.troubles), list(adviceTitle, advice(status))),
    facts([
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
  const command = (text) => h("code.command", `quorate ${text}`);
  const sentence = (text) =>
    `${text[0].toUpperCase()}${text.slice(1)}.`
      .split("`")
      .map((part, at) => (at % 2 ? h("code.command", part) : part));
  const steps = status.advice.map(sentence);
  const nodeOf = (name) => status.nodes.find((one) => [one.store, one.placement].includes(name));
  // Both ends of a broken link are running.
  const linked = new Set(status.broken_links.flatMap(({ from, to }) => [from, to]));
  if (linked.size) {
    steps.push(`Check the firewalls, routes and MTU between ${[...linked].join(", ")}.`);
    steps.push(["See ", link("#nodes", "which links are broken"), "."]);
  }
  const away = status.stores.filter(
    ({ store, state }) => ["silent", "suspect", "down"].includes(state) && !linked.has(store),
  );
  for (const { store, address } of away) {
    // `status.advice` covers the nodes.
    if (nodeOf(store)) continue;
    if (status.without_quorum) {
      // Without a majority no replica can be replaced.
      if (address) steps.push(`Start ${store} at ${address}.`);
    } else if (address) {
      const replace = command(`store replace ${store} --with STORE`);
      steps.push([`Start ${store} at ${address}. If it is permanently lost: `, replace]);
    } else {
      const remove = command(`store remove ${store} --dead`);
      steps.push([`Another store has the address of ${store}. Remove the old store: `, remove]);
    }
  }
  if (status.lost_majorities) {
    const lost = away.map(({ store }) => store).join(",") || "STORES";
    const reason = `Without a majority: ${plural(status.lost_majorities, "region")}. `;
    steps.push([reason, "If the stores are permanently lost: ", command(`recover plan --lost ${lost}`)]);
  }
  for (const { placement, address, state } of status.placement) {
    if (state === "up" || linked.has(placement) || nodeOf(placement)) continue;
    steps.push(`Start ${placement} at ${address}, or repair its network.`);
  }
  const present = status.stores.filter(({ state }) => state !== "left");
  if (!status.nodes.length && present.length < status.replicas) {
    const reason = `Add stores: ${plural(status.replicas, "replica")} need as many. `;
    steps.push([reason, command("store --join PLACEMENT")]);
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
    ["Process", (one) => one.process],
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
