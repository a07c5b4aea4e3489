// The recent slow requests: who sent them, and what they waited for.

import { h } from "./dom.js";
import {
  address,
  badge,
  card,
  choice,
  empty,
  keyText,
  latency,
  loaded,
  moment,
  muted,
  regionLink,
  storeLink,
  table,
} from "./widgets.js";

/** Stages with a smaller share of a request's time are omitted. */
const MIN_SHARE = 0.05;

export const slow = {
  title: "Slow requests",
  requests: ({ params: { store } }) => ({ slow: address("slow", { store }) }),
  render({ cluster, responses }) {
    const present = cluster.status.stores.filter(({ state }) => state !== "left");
    const options = [["", "All"], ...present.map(({ store }) => [store, store])];
    const picker = choice("Store", "store", options);
    return card("slow-list", "Recent slow requests", picker, loaded(responses.slow, list));
  },
};

function list(requests) {
  if (!requests.length) {
    const command = h("code.command", "quorate config set s1 log.slow_request_ms=50");
    return empty(["No slow request has been logged. To change a store's threshold: ", command]);
  }
  const request = ({ kind, outcome }) => [kind, outcome !== "ok" && h("p", badge("warn", outcome))];
  return table(requests, (one) => `${one.store} ${one.time} ${one.total_us}`, [
    ["Time", (one) => moment(one.time)],
    ["Store", (one) => storeLink(one.store)],
    ["Request", request],
    ["Region", ({ region }) => region && regionLink(region)],
    ["Key", ({ key }) => keyText(key, key === null ? "hidden" : "–", 24), "primary"],
    ["Client", (one) => h("code", one.client)],
    ["Took", (one) => latency(one.total_us), "number"],
    ["Waited for", waits, "wide"],
  ]);
}

function waits({ stages, total_us, followers }) {
  const line = ({ stage, us }) => {
    const awaited = ["quorum", "unknown"].includes(stage) ? followers : [];
    const names = awaited.map((store, at) => [at ? ", " : ", follower ", storeLink(store)]);
    return h("p", stage.replace("_", " "), muted(` ${latency(us)}`), names);
  };
  const long = stages.filter(({ us }) => us >= MIN_SHARE * total_us);
  return long.sort((one, other) => other.us - one.us).map(line);
}
