// How every view shows a process's state, heartbeat and build.

import { badge, duration } from "./widgets.js";

const TONES = { up: "good", down: "bad", away: "bad", left: "idle", unknown: "idle" };

export const processState = (state) => badge(TONES[state] ?? "warn", state);

/**
 * Replaces the states of a stale status. `answers` says by address whether a node or a placement
 * member has just answered; the state of any other process is unknown.
 */
export function withCurrentStates(status, answers = {}) {
  const stateAt = (address) => ({ true: "up", false: "silent" })[answers[address]] ?? "unknown";
  const nodeAddress = (store) => status.nodes.find((node) => node.store === store)?.node;
  const store = (one) =>
    one.state === "left" ? one : { ...one, state: stateAt(nodeAddress(one.store)) };
  return {
    ...status,
    nodes: status.nodes.map((one) => ({ ...one, condition: stateAt(one.node) })),
    stores: status.stores.map(store),
    placement: status.placement.map((one) => ({ ...one, state: stateAt(one.address) })),
  };
}

export const heartbeat = ({ silent_ms }) =>
  silent_ms < 3e3 ? "now" : `${duration(silent_ms)} ago`;
export const build = ({ version, commit }) => (commit ? `${version} (${commit})` : version);
