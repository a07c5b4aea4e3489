// Fetches and renders. A view lists its `requests`, and `render` turns the responses into elements.

import { events, scheduling } from "./activity.js";
import { h, patch } from "./dom.js";
import { heat } from "./heat.js";
import { locks } from "./locks.js";
import { metrics } from "./metrics.js";
import { nodes } from "./nodes.js";
import { overview, verdict } from "./overview.js";
import { withCurrentStates } from "./processes.js";
import { regions } from "./regions.js";
import { slow } from "./slow.js";
import { stores } from "./store-pages.js";
import { badge, clock, empty, route, setNodes } from "./widgets.js";

const VIEWS = new Map(
  Object.entries({
    overview,
    metrics,
    nodes,
    stores,
    heat,
    regions,
    locks,
    slow,
    scheduling,
    events,
  }),
);
const REFRESH_MS = 1000;
/** Responses that are refreshed less often. A lock scan visits every region, so it never repeats. */
const MAX_AGE_MS = { charts: 2500, storeCharts: 2500, slow: 2500, locks: Infinity };
const TIMEOUT_MS = 10000;

/** Responses by name: `{ url, data, at, error }`. A failure keeps the same URL's earlier data. */
const responses = {};
/** The URL in flight for each name; at most one per name. */
const inFlight = new Map();
let paused = false;

const currentView = () => VIEWS.get(route().view) ?? overview;

function context() {
  const { data, error } = responses.overview ?? {};
  let cluster = data?.cluster;
  if (cluster && outage()) {
    cluster = { ...cluster, status: withCurrentStates(cluster.status, error ? {} : data.answers) };
  }
  return { params: route().params, responses, cluster, outage: outage(), update, get };
}

async function get(url) {
  let response;
  try {
    response = await fetch(`api/${url}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  } catch {
    throw new Error(`${location.host} does not respond.`);
  }
  if (!response.ok) throw new Error((await response.text()) || response.statusText);
  return response.json();
}

async function load(name, url) {
  inFlight.set(name, url);
  try {
    responses[name] = { url, data: await get(url), at: Date.now() };
  } catch (error) {
    const before = responses[name]?.url === url ? responses[name] : {};
    responses[name] = { ...before, url, error: error.message };
  }
  inFlight.delete(name);
  update();
}

/** Renders, and fetches missing data; with `refresh`, also refreshes the rest. */
function update(refresh = false) {
  const requests = { overview: "overview", ...currentView().requests?.(context()) };
  for (const [name, url] of Object.entries(requests)) {
    const age = Math.abs(Date.now() - (responses[name]?.at ?? 0));
    const due = refresh && age >= (MAX_AGE_MS[name] ?? 0);
    if (!url) delete responses[name];
    else if (!inFlight.has(name) && (due || responses[name]?.url !== url)) load(name, url);
  }
  draw();
}

/** Returns why the displayed data is stale, if it is. */
function outage() {
  const { data, error } = responses.overview ?? {};
  if (error) {
    const advice = "Every placement member serves this console at its status address.";
    return { label: "Disconnected", title: "No data from this member.", advice, error };
  }
  if (!data?.error) return null;
  const title = `${data.member} reaches no placement leader.`;
  const nameAt = (address) => data.cluster?.status.nodes.find((one) => one.node === address)?.name;
  const silent = Object.keys(data.answers).filter((address) => !data.answers[address]);
  const names = silent.map((address) => nameAt(address) ?? address).join(", ");
  const advice =
    (names && `No answer from ${names}. `) +
    "Start the members that are down, or repair the network: a majority must be up.";
  return { label: "No leader", title, advice, error: data.error };
}

function draw() {
  const [view, now] = [currentView(), context()];
  const { cluster, outage } = now;
  setNodes(cluster?.status.nodes ?? []);
  const { data, at } = responses.overview ?? {};
  const asOf = cluster && `${clock(at - data.age_ms)} UTC`;
  let [tone, word] = cluster ? verdict(cluster.status) : ["idle", "Connecting"];
  if (outage) [tone, word] = ["bad", outage.label];
  else if (paused) [tone, word] = ["idle", "Paused"];
  document.title = `${word} · ${view.title} · Quorate`;

  const part = (selector, children) => patch(document.querySelector(selector), children);
  part("header", header(view, badge(tone, word)));
  part("#notice", outage && notice(outage, asOf));
  const nothing = outage ? "Nothing is known of the cluster yet." : "Loading…";
  part("main", cluster ? view.render(now) : empty(nothing));
  document.querySelector("main").classList.toggle("old", Boolean(outage));
  part("footer", cluster && footer(cluster.status, data.member, asOf));
  if (cluster) view.drawn?.(now);
}

function header(view, state) {
  const tab = ([name, one]) =>
    h("a", { href: `#${name}`, "aria-current": one === view && "page" }, one.title);
  const onclick = () => {
    paused = !paused;
    update(!paused);
  };
  return [
    h("h1", h("img", { src: "icon.svg", alt: "" }), "Quorate"),
    h("nav", { "aria-label": "Views" }, [...VIEWS].map(tab)),
    h("span", { id: "state", role: "status" }, state),
    h("button", { id: "pause", onclick }, paused ? "Resume" : "Pause"),
  ];
}

function notice({ title, advice, error }, asOf) {
  return h(
    "div.problem",
    h("p", h("strong", title), asOf && ` This data is stale: it is from ${asOf}.`),
    h("p", advice),
    h("p.detail", { "aria-live": "off" }, error),
  );
}

function footer(status, member, asOf) {
  return [
    h("span", `Cluster ${status.cluster_id}, version ${status.cluster_version}`),
    h("span", `Served by ${member}, Quorate ${status.version} (${status.commit})`),
    h("span", { id: "as-of" }, `As of ${asOf}`),
  ];
}

function tick() {
  if (!paused && !document.hidden) update(true);
}

let shown = route();
addEventListener("hashchange", () => {
  const before = shown;
  shown = route();
  if (shown.view !== before.view) delete responses.locks;
  update(!paused);
  if (shown.view !== before.view) scrollTo(0, 0);
  // Move the focus to the opened view, so that it does not stay on a removed element.
  if (shown.params.region !== before.params.region) document.querySelector("#region")?.focus();
  if (document.activeElement === document.body) {
    document.querySelector("main").focus({ preventScroll: true });
  }
});
document.addEventListener("visibilitychange", tick);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
setInterval(tick, REFRESH_MS);
update();
