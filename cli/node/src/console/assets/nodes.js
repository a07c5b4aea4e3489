// The nodes of the cluster, and the links between their processes.

import { h } from "./dom.js";
import { build, processState } from "./processes.js";
import {
  address,
  badge,
  bytes,
  card,
  empty,
  exact,
  link,
  muted,
  plural,
  table,
} from "./widgets.js";

/** In a larger cluster, the matrix has only the ends of broken links. */
const MAX_ENDS = 12;
const SILENT = ["joining", "silent", "suspect", "down", "away"];

export const nodes = {
  title: "Nodes",
  requests: () => ({ charts: "charts" }),
  render: ({ cluster, responses }) => [
    card("node-list", "Nodes", null, nodeTable(cluster, responses.charts)),
    links(cluster.status),
  ],
};

/** Returns the nodes by zone, and then each store and placement member that is a process of its own. */
function processes({ nodes, stores, placement }) {
  const byZone = nodes.toSorted((one, other) => (one.zone ?? "").localeCompare(other.zone ?? ""));
  const combined = byZone.map((node) => ({
    name: node.name,
    node,
    store: stores.find((one) => one.store === node.store),
    member: placement.find((one) => one.placement === node.placement),
  }));
  const taken = new Set(combined.flatMap(({ store, member }) => [store, member]));
  const separate = (all) => all.filter((one) => !taken.has(one) && one.state !== "left");
  return [
    ...combined,
    ...separate(stores).map((store) => ({ name: store.store, address: store.address, store })),
    ...separate(placement).map((one) => ({ name: one.placement, address: one.address, member: one })),
  ];
}

const mainPart = ({ store, member }) => store ?? member;
const idOf = ({ store, member }) => store?.store ?? member.placement;

export function nodeTable({ status, store_details }, charts) {
  const stateOf = (one) => one.node?.condition ?? mainPart(one).state;
  const name = (one) => [
    one.store ? link(address("#stores", { id: one.store.store }), one.name) : one.name,
    one.address && muted(` ${one.address}`),
  ];
  const zone = ({ node }) =>
    status.failed_zones.includes(node?.zone) ? badge("bad", `${node.zone} is down`) : node?.zone;
  const seat = (one) =>
    one.member &&
    (one.member.state !== "up" && stateOf(one) === "up" ? processState("silent") : one.member.role);
  // The last sample of a silent store is out of date.
  const usage = (show) => (one) => {
    const point = !SILENT.includes(stateOf(one)) && charts?.data?.stores[one.store?.store];
    return point ? show(point) : null;
  };
  const disk = ({ store, node }) =>
    store?.disk && node?.capacity_bytes ? `${store.disk} of ${bytes(node.capacity_bytes)}` : store?.disk;
  const hasZones = status.nodes.some((node) => node.zone);
  const labels = ({ store, node }) => {
    const all = store_details[store?.store]?.labels ?? [];
    const shown = all.filter((label) => label !== `zone=${node?.zone}`);
    return shown.length ? h("div.labels", shown.map((label) => h("span", label))) : null;
  };
  return table(processes(status), idOf, [
    ...(hasZones ? [["Zone", zone]] : []),
    ["Node", name, "name"],
    ["State", (one) => processState(stateOf(one))],
    ["Placement", seat],
    ["Labels", labels, "name"],
    ["Version", (one) => build(mainPart(one)), "phrase"],
    ["Regions", ({ store }) => exact(store?.regions), "number"],
    ["Leaders", ({ store }) => exact(store?.leaders), "number"],
    ["CPU", usage((point) => `${point.cpu_cores.toFixed(2)} cores`), "number"],
    ["Memory", usage((point) => bytes(point.resident_bytes)), "number"],
    ["Disk", disk, "number phrase"],
  ]);
}

function links(status) {
  const broken = status.broken_links;
  // The name `placement` stands for all members.
  const has = ({ store, member }, name) =>
    name === store?.store || (member && [member.placement, "placement"].includes(name));
  const isAffected = (end) => broken.some(({ from, to }) => has(end, from) || has(end, to));
  const isSilent = (end) => [...SILENT, "unknown"].includes(mainPart(end).state);
  const isBroken = (sender, receiver) =>
    sender !== receiver && broken.some(({ from, to }) => has(sender, from) && has(receiver, to));
  const cell = (sender, receiver) => {
    if (sender === receiver) return null;
    if (isBroken(sender, receiver)) return badge("bad", "broken");
    return isSilent(sender) || isSilent(receiver) ? badge("idle", "unknown") : badge("good", "ok");
  };
  const all = processes(status);
  const ends = all.length > MAX_ENDS ? all.filter(isAffected) : all;
  const count = ends.flatMap((from) => ends.filter((to) => isBroken(from, to))).length;
  const sender = (end) => end.name;
  const columns = ends.map((end) => [`To ${end.name}`, (from) => cell(from, end)]);
  return card(
    "links",
    "Links",
    count ? badge("bad", `${plural(count, "direction")} broken`) : muted("None is reported broken"),
    empty("Links are tested by heartbeats. Stores that share no region do not test theirs."),
    ends.length > 1 && table(ends, idOf, [["From", sender], ...columns]),
  );
}
