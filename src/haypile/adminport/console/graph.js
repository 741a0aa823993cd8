// Draws a figure over time, with axes.

const HEIGHT = 132;
// The margins, which hold the labels of the axes.
const [LEFT, RIGHT, TOP, BOTTOM] = [58, 6, 8, 20];
// The least distance between two labels of the time axis.
const LABEL_WIDTH = 56;
const MINUTE_MS = 60000;

function shape(name, attributes, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.textContent = text;
  return made;
}

// Round values from 0 to at least `most`. `base` is 1024 for bytes, and 1000 otherwise.
function levels(most, base, leastStep) {
  const unit = base ** Math.max(0, Math.floor(Math.log(most) / Math.log(base)));
  const rough = Math.max(most / 4, leastStep) / unit;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].find((factor) => factor * power >= rough) * power * unit;
  return Array.from({ length: Math.max(1, Math.ceil(most / step)) + 1 }, (_, at) => at * step);
}

// Round times between `from` and `to`, at most `count` of them.
function times(from, to, count) {
  const step = MINUTE_MS * ([1, 2, 5, 10, 15, 30].find((minutes) => (to - from) / (minutes * MINUTE_MS) <= count) ?? 30);
  const first = Math.ceil(from / step) * step;
  return Array.from({ length: Math.floor((to - first) / step) + 1 }, (_, at) => first + at * step);
}

// Splits the points where one is missing.
function runs(points, gapMs) {
  const all = [];
  let before = -Infinity;
  for (const [at, value] of points) {
    if (value !== null && at - before > gapMs) all.push([]);
    if (value !== null) all.at(-1).push([at, value]);
    before = value === null ? -Infinity : at;
  }
  return all;
}

// points: [time, value or null], oldest first. label: the text of a value on the axis. pointer: the x of the mouse, or
// undefined. Returns the point next to the mouse.
export function draw(svg, { points, from, to, gapMs, label, base = 1000, leastStep = 1, pointer }) {
  const width = svg.clientWidth;
  const shown = points.filter(([at]) => at >= from);
  const known = shown.filter(([, value]) => value !== null);
  const marks = levels(Math.max(leastStep, ...known.map(([, value]) => value)), base, leastStep);
  const x = (at) => Math.round(10 * (LEFT + ((width - LEFT - RIGHT) * (at - from)) / (to - from))) / 10;
  const y = (value) => Math.round(TOP + (HEIGHT - TOP - BOTTOM) * (1 - value / marks.at(-1))) + 0.5;
  const parts = marks.flatMap((value) => [
    shape("line", { x1: LEFT, x2: width - RIGHT, y1: y(value), y2: y(value), class: value ? "grid" : "axis" }),
    shape("text", { x: LEFT - 6, y: y(value) + 4, class: "value" }, value ? label(value) : "0"),
  ]);
  for (const at of times(from, to, (width - LEFT - RIGHT) / LABEL_WIDTH)) {
    parts.push(shape("line", { x1: x(at), x2: x(at), y1: y(0), y2: y(0) + 4, class: "axis" }));
    const time = new Date(at).toLocaleTimeString("sv").slice(0, 5);
    parts.push(shape("text", { x: Math.min(x(at), width - 16), y: HEIGHT - 3, class: "time" }, time));
  }
  for (const run of runs(shown, gapMs)) {
    const line = `M${run.map(([at, value]) => `${x(at)} ${y(value)}`).join("L")}`;
    parts.push(shape("path", { d: `${line}V${y(0)}H${x(run[0][0])}Z`, class: "area" }));
    // The last step makes a dot of a single point.
    parts.push(shape("path", { d: `${line}h0`, class: "line" }));
  }
  const distance = ([at]) => Math.abs(x(at) - pointer);
  const [chosen] = pointer === undefined ? [] : known.toSorted((a, b) => distance(a) - distance(b));
  if (chosen) parts.push(shape("circle", { cx: x(chosen[0]), cy: y(chosen[1]), r: 3.5 }));
  svg.setAttribute("height", HEIGHT);
  svg.replaceChildren(...parts);
  return chosen;
}
