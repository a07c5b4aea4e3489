// The heat map: time on the x axis, keys on the y axis. Each cell is one scaled canvas pixel.

import { h } from "./dom.js";
import { regionTable } from "./regions.js";
import {
  address,
  boundText,
  bytes,
  card,
  choice,
  clock,
  count,
  duration,
  empty,
  exact,
  facts,
  keyRange,
  link,
  loaded,
  muted,
  percent,
  regionLink,
} from "./widgets.js";

const METRICS = [
  ["written_keys", "Writes"],
  ["read_keys", "Reads"],
  ["written_bytes", "Bytes written"],
];
const PERIODS = [
  ["10m", "10 min"],
  ["2h", "2 h"],
  ["24h", "24 h"],
];
/** A short history is stretched, but no further than this. */
const MIN_COLUMNS = 12;
const KEY_LABELS = 16;
const LISTED = 8;

/** `{ key, ms }`, not a row and a column: it stays in place as time passes and regions change. */
let selected = null;

/** Lays out a response: `columns` has one slot per interval, empty if nothing was sampled. */
class Grid {
  static of(response) {
    return response?.data?.columns.length ? (response.grid ??= new Grid(response)) : null;
  }

  constructor({ url, data: { rows, decoded_rows, columns, column_ms, max_columns, usual_peak } }) {
    const newest = columns.at(-1).start_ms;
    const known = (newest - columns[0].start_ms) / column_ms + 1;
    const length = Math.min(max_columns, Math.max(MIN_COLUMNS, known));
    const byTime = new Map(columns.map((column) => [column.start_ms, column]));
    this.metric = new URLSearchParams(url.split("?")[1]).get("metric") ?? METRICS[0][0];
    this.rows = rows;
    this.bounds = decoded_rows;
    this.step = column_ms;
    this.first = newest - (length - 1) * column_ms;
    this.columns = Array.from({ length }, (_, x) => byTime.get(this.time(x)));
    this.peak = Math.max(...columns.map((one) => (1e3 * Math.max(...one.counts)) / one.sampled_ms));
    // The rate at the middle of the palette. A burst cannot push ordinary load below it.
    this.middle = Math.min(usual_peak, this.peak / 4);
  }

  /** Maps a rate to the palette, from 0 to 1: by square root up to the middle, then by logarithm. */
  shade(rate) {
    const ratio = rate / this.middle;
    if (ratio <= 1) return Math.sqrt(ratio) / 2;
    return (1 + Math.log(ratio) / Math.log(this.peak / this.middle)) / 2;
  }

  time(x) {
    return this.first + x * this.step;
  }

  rate(x, y) {
    const column = this.columns[x];
    return column && (1e3 * column.counts[y]) / column.sampled_ms;
  }

  formatRate(rate) {
    if (rate === undefined) return "not sampled";
    return this.metric === "written_bytes" ? `${bytes(rate)}/s` : `${count(rate)} keys/s`;
  }

  within(x, y) {
    const clamp = (at, { length }) => Math.max(0, Math.min(length - 1, Math.floor(at)));
    return [clamp(x, this.columns), clamp(y, this.rows)];
  }

  /** The selected cell; without one, the hottest of the newest column. */
  cursor() {
    const { counts } = this.columns.at(-1);
    if (!selected) return this.within(Infinity, counts.indexOf(Math.max(...counts)));
    const key = sortable(selected.key);
    const y = this.rows.findLastIndex((row) => sortable(row) <= key);
    return this.within((selected.ms - this.first) / this.step, y);
  }

  /** Returns the request for the regions under the cursor. */
  filters() {
    const [, y] = this.cursor();
    return { from: this.rows[y], to: this.rows[y + 1], order: this.metric };
  }
}

/** Unescapes a key to one character per byte, so that strings compare in key order. */
function sortable(key) {
  const raw = String.fromCharCode(...new TextEncoder().encode(key));
  const byte = (_, hex) => (hex ? String.fromCharCode(parseInt(hex, 16)) : "\\");
  return raw.replace(/\\\\|\\x(..)/g, byte);
}

export const heat = {
  title: "Heat map",
  requests({ params: { metric, period }, responses }) {
    const grid = Grid.of(responses.heat);
    const row = grid && address("regions", grid.filters());
    return { heat: address("heat", { metric, period }), row };
  },
  render({ responses, update }) {
    const grid = Grid.of(responses.heat);
    const tools = [choice("Metric", "metric", METRICS), choice("Period", "period", PERIODS)];
    const show = () =>
      grid ? figure(grid, update) : empty("The first sample takes a few seconds.");
    return [
      card("heat-map", "Heat map", h("div.tools", tools), loaded(responses.heat, show)),
      grid && cell(grid, responses.row),
    ];
  },
  drawn({ responses }) {
    const grid = Grid.of(responses.heat);
    if (grid) paint(grid);
  },
};

function figure(grid, update) {
  const [width, height] = [grid.columns.length, grid.rows.length];
  const label = (bound, y) =>
    y % Math.ceil(height / KEY_LABELS) === 0 &&
    h("div", { style: { top: percent(y / height) } }, boundText(bound, "first key", 24));
  const time = (share) =>
    h("span", clock(grid.time(share * width)).slice(0, grid.step < 60e3 ? 8 : 5));
  const scale = h(
    "span.scale",
    h("canvas", { id: "scale", width: 256, height: 1 }),
    grid.peak > 0 && h("span", grid.formatRate(grid.middle)),
  );
  return h(
    "figure",
    h("div.keys", { "aria-hidden": true }, grid.bounds.map(label)),
    plot(grid, update),
    h("div.times", { "aria-hidden": true }, [0, 0.25, 0.5, 0.75, 1].map(time)),
    h(
      "figcaption",
      h("span", { id: "hint" }, "Click a cell, or use the arrow keys; Enter lists its regions."),
      h("span.legend", grid.columns.includes(undefined) && [h("i"), "not sampled"]),
      h("span.legend", "0", scale, grid.peak ? grid.formatRate(grid.peak) : "no traffic"),
    ),
  );
}

function plot(grid, update) {
  const [width, height] = [grid.columns.length, grid.rows.length];
  const [x, y] = grid.cursor();
  const select = ([x, y]) => {
    selected = { key: grid.rows[y], ms: grid.time(x) };
    update();
  };
  const under = ({ currentTarget, clientX, clientY }) => {
    const box = currentTarget.getBoundingClientRect();
    const [across, down] = [(clientX - box.x) / box.width, (clientY - box.y) / box.height];
    return grid.within(across * width, down * height);
  };
  const move = (right, down) => () => select(grid.within(x + right, y + down));
  const keys = {
    ArrowLeft: move(-1, 0),
    ArrowRight: move(1, 0),
    ArrowUp: move(0, -1),
    ArrowDown: move(0, 1),
    PageUp: move(0, -10),
    PageDown: move(0, 10),
    Home: move(-width, 0),
    End: move(width, 0),
    Enter: () => (location.hash = address("#regions", grid.filters())),
    Escape() {
      selected = null;
      update();
    },
  };
  const attributes = {
    id: "plot",
    tabindex: 0,
    role: "application",
    "aria-label": "Heat map: time across, keys down",
    "aria-describedby": "hint",
    onclick: (event) => select(under(event)),
    onkeydown(event) {
      if (!keys[event.key] || event.altKey || event.ctrlKey || event.metaKey) return;
      event.preventDefault();
      keys[event.key]();
    },
  };
  const style = {
    left: percent(x / width),
    top: percent(y / height),
    width: percent(1 / width),
    height: percent(1 / height),
  };
  return h("div", attributes, h("canvas", { width, height }), h("div.cursor", { style }));
}

function cell(grid, response) {
  const [x, y] = grid.cursor();
  const [filters, region] = [grid.filters(), grid.columns[x]?.regions[y]];
  const about = facts([
    ["Rate", grid.formatRate(grid.rate(x, y))],
    ["Time", `${clock(grid.time(x))}, for ${duration(grid.step)}`],
    ["Mostly in", region ? regionLink(`r${region}`) : muted("–")],
    ["Keys", keyRange(grid.bounds[y], grid.bounds[y + 1])],
  ]);
  const list = ({ regions, total }) => [
    regionTable(regions.slice(0, LISTED), (region) => address("#regions", { ...filters, region })),
    total > LISTED && h("div.pager", link(address("#regions", filters), `All ${exact(total)}`)),
  ];
  return card(
    "cell",
    selected ? "Selected cell" : "Hottest now",
    null,
    h("div", { id: "readout", "aria-live": selected ? "polite" : "off" }, about),
    h("h3", "Regions with these keys now"),
    loaded(response, list),
  );
}

/** Colours are read from the legend, which gets them from the style sheet. */
function paint(grid) {
  const legend = document.querySelector("#scale").getContext("2d", { willReadFrequently: true });
  const stops = getComputedStyle(document.body).getPropertyValue("--heat").trim().split(" ");
  const gradient = legend.createLinearGradient(0, 0, 256, 0);
  stops.forEach((colour, index) => gradient.addColorStop(index / (stops.length - 1), colour));
  legend.fillStyle = gradient;
  legend.fillRect(0, 0, 256, 1);
  const palette = new Uint32Array(legend.getImageData(0, 0, 256, 1).data.buffer);

  const image = new ImageData(grid.columns.length, grid.rows.length);
  const pixels = new Uint32Array(image.data.buffer);
  for (let at = 0; at < pixels.length; at++) {
    const rate = grid.rate(at % image.width, Math.floor(at / image.width));
    if (rate === undefined) continue;
    // The offset sets light load apart from zero.
    pixels[at] = palette[rate && 15 + Math.round(240 * grid.shade(rate))];
  }
  document.querySelector("#plot canvas").getContext("2d").putImageData(image, 0, 0);
}
