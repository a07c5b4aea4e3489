// The scheduling and events views: what placement is doing and why, and what has happened.

import { h } from "./dom.js";
import {
  badge,
  card,
  choice,
  empty,
  exact,
  moment,
  muted,
  regionLink,
  table,
  withLegend,
} from "./widgets.js";

/** Number of list items shown initially. */
const SHOWN = 100;
/** An event limit above the number that placement retains. */
const KEPT = 5000;

export const scheduling = {
  title: "Scheduling",
  render({ cluster }) {
    const running = cluster.operators.filter((one) => !one.ended);
    const ended = cluster.operators.filter((one) => one.ended).reverse();
    const list = (id, title, all, none) => {
      const cut = all.length > SHOWN && muted(`${SHOWN} of ${exact(all.length)}`);
      return card(id, title, cut, all.length ? operatorList(all.slice(0, SHOWN)) : empty(none));
    };
    const schedulers = table(cluster.schedulers, (one) => one.scheduler, [
      ["Name", (one) => one.scheduler],
      ["State", (one) => badge(one.state === "paused" ? "warn" : "good", one.state)],
      ["Operators", (one) => exact(one.operators), "number"],
      ["Last action, or reason for being idle", (one) => withLegend(one.last) || null, "wide"],
    ]);
    return [
      card("schedulers", "Checkers and schedulers", null, schedulers),
      list("running", "Running", running, "Nothing is being moved or repaired."),
      list("ended", "Recently ended", ended, "No operator has ended recently."),
    ];
  },
};

function entry(key, at, title, ...body) {
  return h("li", { "data-key": key }, moment(at), h("div", h("div.title", title), body));
}

export function operatorList(operators) {
  const item = ({ operator, began, kind, region, reason, steps, done, ended, waits_for }) => {
    const step = (text, index) =>
      h(
        index < done ? "li.done" : "li",
        { "aria-current": index === done && "step" },
        withLegend(text),
        index === done && waits_for && muted(` – waiting: ${waits_for}`),
      );
    const outcome = ended && badge(ended === "done" ? "good" : "warn", ended);
    const title = [h("strong", kind), regionLink(region), muted(`operator ${operator}`), outcome];
    const why = h("p", withLegend(reason));
    return entry(operator, began, title, why, !ended && h("ol.steps", steps.map(step)));
  };
  return h("ul.log", operators.map(item));
}

/** Lists the items newest first. */
export function decisionList(decisions) {
  const item = ({ at, by, decision }) =>
    entry(null, at, h("strong", by), h("p", withLegend(decision)));
  return h("ul.log", decisions.map(item).reverse());
}

/** Lists the items newest first. */
export function eventList(all) {
  const item = ({ sequence, at, severity, event, text, region }) => {
    const grave = severity !== "info" && badge(severity === "warning" ? "warn" : "bad", severity);
    const title = [h("strong", event), region && regionLink(region), grave];
    return entry(sequence, at, title, h("p", text));
  };
  return all.length ? h("ul.log", all.map(item).reverse()) : empty("No events.");
}

/** Caches events, so that each is fetched only once. */
const log = { cluster: null, events: [], filter: "", shown: SHOWN };
const newest = () => log.events.at(-1)?.sequence ?? 0;

/** Returns the events that `events.requests` has fetched and those of the overview. */
export const knownEvents = (cluster) =>
  log.events.concat(cluster.events.filter((one) => one.sequence > newest()));

export const events = {
  title: "Events",
  requests({ responses, cluster }) {
    if (!cluster) return {};
    // A new cluster at the same address restarts its sequence numbers at 1, and the texts
    // contain names, which can pass to other nodes.
    const identity = [cluster.status.cluster_id, ...cluster.status.nodes.map((one) => one.store + one.name)].join();
    if (log.cluster !== identity) {
      Object.assign(log, { cluster: identity, events: [] });
      delete responses.events;
    }
    const fresh = responses.events?.data?.filter((one) => one.sequence > newest()) ?? [];
    log.events = log.events.concat(fresh).slice(-KEPT);
    const behind = cluster.events.at(-1)?.sequence > newest();
    return { events: behind && `events?after=${newest()}` };
  },
  render({ params, cluster, update }) {
    const all = knownEvents(cluster);
    const found = all.filter(
      ({ severity, event, what, text, region }) =>
        (!params.severity || severity !== "info") &&
        `${event} ${region ?? ""} ${what} ${text}`.toLowerCase().includes(log.filter.toLowerCase()),
    );
    const change = (changes) => {
      Object.assign(log, changes);
      update();
    };
    const filter = h("input", {
      id: "filter",
      type: "search",
      value: log.filter,
      placeholder: "Filter: s2, split…",
      "aria-label": "Filter events",
      oninput: ({ target }) => change({ filter: target.value, shown: SHOWN }),
    });
    const severity = choice("Severity", "severity", [
      ["", "All"],
      ["warning", "Warnings and worse"],
    ]);
    const older = h(
      "button",
      { onclick: () => change({ shown: log.shown + SHOWN }) },
      "Show older",
    );
    return card(
      "event-log",
      "Events",
      h("div.tools", filter, severity),
      eventList(found.slice(-log.shown)),
      found.length > log.shown && h("div.pager", older),
    );
  },
};
