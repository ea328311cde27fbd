// Line plots of a metric's history. A plot fills its container, and a gap means missing samples.

import { element } from "./dom.js";

const SVG = "http://www.w3.org/2000/svg";
const HEIGHT = 100;
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
const RANGES_MIN = [2, 4, 10, 20, 30, 60]; // even, so that the middle tick is a whole minute

function shape(name, attributes) {
  const node = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  return node;
}

const bytePower = (value) => Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), BYTE_UNITS.length - 1);

// Formats a value with its unit.
export function measure(value, unit) {
  if (unit === "bytes") {
    const power = bytePower(value);
    return `${number(value / 1024 ** power)} ${BYTE_UNITS[power]}`;
  }
  return `${number(value)}${unit ? ` ${unit}` : ""}`;
}

function number(value) {
  const digits = value >= 100 ? 0 : value >= 10 ? 1 : 2;
  return value.toLocaleString("en", { maximumFractionDigits: digits });
}

// Returns the shortest time range, in minutes, that contains every sample of these tiles.
export function timeRangeMin(figures, intervalS) {
  const ages = figures.map(({ hour }) => {
    const first = hour.findIndex((value) => value !== null);
    return first < 0 ? 0 : (hour.length - 1 - first) * intervalS;
  });
  return RANGES_MIN.find((minutes) => 60 * minutes >= Math.max(...ages)) ?? RANGES_MIN.at(-1);
}

// Returns the top of the y axis: a round number, at least `value`, whose half is round too.
function axisTop(value, unit) {
  const scale = unit === "bytes" ? 1024 ** bytePower(value) : 1;
  const decade = 10 ** Math.floor(Math.log10(value / scale));
  const top = decade * [1, 2, 4, 6, 8, 10].find((step) => step * decade >= value / scale);
  return scale * (unit === "bytes" && top >= 1000 ? 1024 : top);
}

// Splits samples into runs without gaps. Each run is a list of [position, value].
function runs(samples) {
  const result = [[]];
  samples.forEach((value, at) => {
    if (value !== null) result.at(-1).push([at, value]);
    else if (result.at(-1).length) result.push([]);
  });
  return result.filter((run) => run.length);
}

function drawSamples(samples, top, gridLines, label) {
  const width = samples.length - 1;
  const y = (value) => (HEIGHT * (1 - value / top)).toFixed(1);
  const drawing = shape("svg", {
    viewBox: `0 0 ${width} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label,
  });
  drawing.append(shape("path", { class: "grid", d: gridLines.map((value) => `M0,${y(value)} H${width}`).join(" ") }));
  for (const run of runs(samples)) {
    const line = run.map(([at, value]) => `${at},${y(value)}`).join(" L");
    if (run.length === 1) {
      drawing.append(shape("path", { class: "dot", d: `M${line} h0` }));
      continue;
    }
    drawing.append(
      shape("path", { class: "area", d: `M${run[0][0]},${HEIGHT} L${line} L${run.at(-1)[0]},${HEIGHT}Z` }),
      shape("path", { class: "line", d: `M${line}` }),
    );
  }
  return drawing;
}

// Returns an element that shows the time and value of the sample under the pointer.
function hoverReading(drawing, samples, unit, { endS, intervalS }) {
  const width = samples.length - 1;
  const mark = drawing.appendChild(shape("path", { class: "mark", d: "" }));
  const reading = element("span", { class: "reading", "aria-hidden": "true" });
  drawing.addEventListener("pointermove", (event) => {
    const box = drawing.getBoundingClientRect();
    const at = Math.round((width * (event.clientX - box.left)) / box.width);
    const value = samples[at];
    if (value === null || value === undefined) return;
    const time = new Date(1000 * (endS - (width - at) * intervalS)).toLocaleTimeString();
    reading.textContent = `${time}: ${measure(value, unit)}`;
    mark.setAttribute("d", `M${at},0 V${HEIGHT}`);
  });
  drawing.addEventListener("pointerleave", () => {
    reading.textContent = "";
    mark.setAttribute("d", "");
  });
  return reading;
}

const axis = (name, labels) =>
  element("div", { class: name, "aria-hidden": "true" }, ...labels.map((text) => element("span", {}, text)));

// Plots a tile's history over `time`, which is { endS, intervalS, rangeMin }. Without `hasAxes`, the
// result is a sparkline. Returns undefined if there are no samples.
export function plot({ name, hour, unit, least }, time, hasAxes) {
  const count = (60 * time.rangeMin) / time.intervalS + 1;
  const samples = [...Array(count).fill(null), ...hour].slice(-count);
  const known = samples.filter((value) => value !== null);
  if (!known.length) return undefined;
  const [lowest, highest] = [Math.min(...known), Math.max(...known)];
  const top = axisTop(Math.max(highest, least), unit);
  const ticks = [top, top / 2, 0];
  const label = `${name} in the last ${time.rangeMin} minutes: ${measure(lowest, unit)} to ${measure(highest, unit)}`;
  const drawing = drawSamples(samples, top, hasAxes ? ticks : [0], label);
  const reading = hoverReading(drawing, samples, unit, time);
  if (!hasAxes) return element("div", { class: "plot" }, drawing, reading);
  const yAxis = axis("y-axis", ticks.map((value) => (value ? measure(value, unit) : "0")));
  const xAxis = axis("x-axis", [`−${time.rangeMin} min`, `−${time.rangeMin / 2} min`, "now"]);
  return element("div", { class: "plot" }, yAxis, drawing, xAxis, reading);
}
