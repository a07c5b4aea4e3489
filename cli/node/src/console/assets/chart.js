// Line charts over time. All charts of a page share one time axis and one cursor.

import { h } from "./dom.js";
import { card, clock, muted, percent, plural } from "./widgets.js";

/** The width and height of a plot in SVG units. The style sheet stretches it. */
const SIZE = 1000;
/** A short history is stretched, but no further than this. */
const MIN_SPAN_MS = 120e3;
const TICK_MINUTES = [1, 2, 5, 10, 15];

/** The time under the cursor. Without one, legends show the current values. */
let cursorMs = null;
addEventListener("hashchange", () => (cursorMs = null));

/** Returns true if a point is recent enough to stand for the present. */
export const isCurrent = (point, data) => data.now_ms - point?.at_ms < 2 * data.interval_ms;

/** The points of a response that lie within the last `periodMs`. */
export class Timeline {
  constructor(data, periodMs) {
    const newest = data.points.at(-1);
    this.origin = data.origin_ms;
    this.step = data.interval_ms;
    this.end = isCurrent(newest, data) ? newest.at_ms : data.now_ms;
    const known = this.end - (data.points[0]?.at_ms ?? this.end);
    this.span = Math.min(periodMs, Math.max(MIN_SPAN_MS, known));
    this.start = this.end - this.span;
    this.points = data.points.filter((point) => point.at_ms >= this.start);
    const at = this.clamp(cursorMs ?? this.end);
    this.selected = this.points.find((point) => Math.abs(point.at_ms - at) <= 0.55 * this.step);
    this.cursor = this.selected?.at_ms ?? at;
  }

  clamp(ms) {
    return Math.max(this.start, Math.min(this.end, ms));
  }

  share(ms) {
    return (ms - this.start) / this.span;
  }

  /** Returns a few round times. */
  ticks() {
    const step = 60e3 * TICK_MINUTES.find((minutes) => this.span <= 5 * 60e3 * minutes);
    const last = this.end - ((this.origin + this.end) % step);
    return [4, 3, 2, 1, 0].map((back) => last - back * step).filter((ms) => ms >= this.start);
  }

  /** Returns an SVG path that is interrupted where points or values are missing. */
  path(valueOf, top) {
    let previous = -Infinity;
    const segment = (point) => {
      const value = valueOf(point);
      if (value == null) return "";
      const xy = [this.share(point.at_ms), 1 - value / top].map((at) => (SIZE * at).toFixed(1));
      const continues = point.at_ms - previous < 1.5 * this.step;
      previous = point.at_ms;
      // `h0` draws an isolated point as a dot.
      return continues ? `L${xy}` : `M${xy}h0`;
    };
    return this.points.map(segment).join("");
  }
}

/** Returns round values from zero to at least `peak`. */
function levels(peak, { binary, least }) {
  const top = Math.max(peak, least);
  const base = binary ? 2 : 10;
  const power = base ** Math.floor(Math.log(top / 4) / Math.log(base));
  const step = power * [1, 2, 5, 10].find((factor) => 4 * factor * power >= top);
  return Array.from({ length: Math.ceil(top / step) + 1 }, (_, index) => index * step);
}

/** A line is `[name, colour, point => value]`. `none` is shown if no line has a value above 0. */
export function chart({ id, title, about, unit, lines, none }, timeline, update) {
  const { points, selected, cursor, origin } = timeline;
  const values = lines.flatMap(([, , valueOf]) => points.map((point) => valueOf(point) ?? 0));
  const peak = Math.max(0, ...values);
  const grid = levels(peak, unit);
  const level = (value) =>
    h(
      "div.level",
      { style: { bottom: percent(value / grid.at(-1)) } },
      h("span", value ? unit.format(value) : "0"),
    );
  const at = (ms) => ({ style: { left: percent(timeline.share(ms)) } });
  const tick = (ms) => h("span.tick", at(ms), clock(origin + ms).slice(0, 5));
  const line = ([, colour, valueOf]) =>
    h(`path.${colour}`, { d: timeline.path(valueOf, grid.at(-1)) });
  // Lines that stay at zero would only cover each other.
  const drawn = lines.filter(([, , valueOf], index) => index === 0 || points.some(valueOf));
  const partial = timeline.path((point) => (point.missing_stores ? 1 : null), 1);
  const entry = ([name, colour, valueOf]) => {
    const value = selected && valueOf(selected);
    return h("li", h(`i.${colour}`), muted(name), h("b", value == null ? "–" : unit.format(value)));
  };
  const missing = selected?.missing_stores;
  const aside = h(
    "span.about",
    missing > 0 && h("span.warn", `${plural(missing, "store")} missing`),
    cursorMs === null ? about : clock(origin + cursor),
  );
  const plot = h(
    "div.chart",
    {
      tabindex: 0,
      role: "application",
      "aria-label": `${title}: arrow keys select a time`,
      ...handlers(timeline, update),
    },
    h("div", { "aria-hidden": true }, grid.map(level), timeline.ticks().map(tick)),
    h(
      "svg",
      { viewBox: `0 0 ${SIZE} ${SIZE}`, preserveAspectRatio: "none" },
      partial ? h("path.partial", { d: partial }) : null,
      drawn.map(line).reverse(),
    ),
    !peak && h("p", points.length ? none : "No samples yet"),
    cursorMs !== null && h("div.crosshair", at(cursor)),
  );
  const live = cursorMs !== null && document.activeElement?.parentElement?.id === id;
  const legend = h("ul.values", { "aria-live": live ? "polite" : "off" }, lines.map(entry));
  return card(id, title, aside, plot, legend);
}

function handlers({ start, end, span, step, cursor }, update) {
  const select = (ms) => {
    cursorMs = ms;
    update();
  };
  const point = ({ currentTarget, clientX }) => {
    const box = currentTarget.getBoundingClientRect();
    select(start + (span * (clientX - box.x)) / box.width);
  };
  const keys = {
    ArrowLeft: cursor - step,
    ArrowRight: cursor + step,
    Home: start,
    End: end,
    Escape: null,
  };
  return {
    onclick: point,
    onpointermove: point,
    onpointerleave: () => select(null),
    onkeydown(event) {
      if (!(event.key in keys) || event.altKey || event.ctrlKey || event.metaKey) return;
      event.preventDefault();
      select(keys[event.key]);
    },
  };
}
