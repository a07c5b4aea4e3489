// The nodes of the cluster, and the links between their processes.

import { h } from "./dom.js";
import { build, processState } from "./overview.js";
import { badge, card, empty, exact, muted, plural, storeLink, table } from "./widgets.js";

/** In a larger cluster, the matrix has only the ends of broken links. */
const MAX_ENDS = 12;
const SILENT = ["joining", "silent", "suspect", "down", "away"];

export const nodes = {
  title: "Nodes",
  render: ({ cluster }) => [
    card("node-list", "Nodes", null, nodeTable(cluster)),
    links(cluster.status),
  ],
};

/** Returns the nodes, and then each store and placement member that is a process of its own. */
function processes({ nodes, stores, placement }) {
  const combined = nodes.map((node) => ({
    name: node.node,
    address: node.node,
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

function nodeTable({ status, store_details }) {
  const seat = ({ placement, role, state }) => [
    `${placement} `,
    state === "up" ? muted(role) : processState(state),
  ];
  return table(processes(status), idOf, [
    ["Address", (one) => h("code", one.address)],
    ["State", (one) => processState(mainPart(one).state)],
    ["Store", ({ store }) => store && storeLink(store.store)],
    ["Placement", ({ member }) => member && seat(member)],
    ["Labels", ({ store }) => store_details[store?.store]?.labels.join(", ") || null],
    ["Version", (one) => build(mainPart(one))],
    ["Regions", ({ store }) => exact(store?.regions), "number"],
    ["Leaders", ({ store }) => exact(store?.leaders), "number"],
  ]);
}

function links(status) {
  const broken = status.broken_links;
  // The name `placement` stands for all members.
  const has = ({ store, member }, name) =>
    name === store?.store || (member && [member.placement, "placement"].includes(name));
  const isAffected = (end) => broken.some(({ from, to }) => has(end, from) || has(end, to));
  const isSilent = (end) => SILENT.includes(mainPart(end).state);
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
  const sender = (end) => [idOf(end), end.name !== idOf(end) && muted(` ${end.name}`)];
  const columns = ends.map((end) => [`To ${idOf(end)}`, (from) => cell(from, end)]);
  return card(
    "links",
    "Links",
    count ? badge("bad", `${plural(count, "direction")} broken`) : muted("None is reported broken"),
    empty("Links are tested by heartbeats. Stores that share no region do not test theirs."),
    ends.length > 1 && table(ends, idOf, [["From", sender], ...columns]),
  );
}
