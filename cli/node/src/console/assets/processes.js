// How every view shows a process's state, heartbeat and build.

import { badge, duration } from "./widgets.js";

const TONES = { up: "good", down: "bad", away: "bad", left: "idle" };

export const processState = (state) => badge(TONES[state] ?? "warn", state);
export const heartbeat = ({ silent_ms }) =>
  silent_ms < 3e3 ? "now" : `${duration(silent_ms)} ago`;
export const build = ({ version, commit }) => (commit ? `${version} (${commit})` : version);
