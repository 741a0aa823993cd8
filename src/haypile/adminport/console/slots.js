// Slots: a cell for each slot of a table, and the same in words.
import { count, element, get, moment, number, say, table } from "./base.js";

// So many colours there are for nodes (console.css).
const COLOURS = 8;
// The largest cell, in CSS pixels: a table may have very few slots.
const CELL_MAX = 36;
// Longer lists of slots are cut: /api/now has them in full.
const TEXT_MAX = 160;

// What is drawn: by slot its range, and how many slots are in a row.
let drawn = { slots: [], columns: 1, key: "" };

const numbers = (text) => text.split(",").flatMap((part) => {
  const [first, last = first] = part.split("-").map(Number);
  return Array.from({ length: last - first + 1 }, (_, at) => first + at);
});

const short = (text) => (text.length > TEXT_MAX ? `${text.slice(0, text.lastIndexOf(",", TEXT_MAX))} …` : text);

const others = (range) => range.copies.join(" ") || "nobody";

// What is different from what is wanted.
function state(range) {
  const [now, next] = [[range.primary, ...range.copies], range.next];
  const [come, go] = [next.filter((node) => !now.includes(node)), now.filter((node) => next.length && !next.includes(node))];
  const parts = [];
  if (!range.served) parts.push("not served");
  if (range.missing) parts.push(`${range.missing === 1 ? "a copy is" : `${range.missing} copies are`} missing`);
  if (come.length) parts.push(`${come.join(" ")} copies them${go.length ? ` in place of ${go.join(" ")}` : ""}`);
  else if (go.length) parts.push(`${go.join(" ")} gives them up`);
  if (range.next_primary) parts.push(`${range.next_primary} is to be their primary`);
  return { text: parts.join("; ") || "as wanted", kind: !range.served ? "differs" : range.missing ? "lacks" : "" };
}

// How wide the map is, in pixels of the screen, and in slots: about twice as wide as high, and square on a phone.
function measure(total) {
  const width = Math.floor(get("cells").parentElement.clientWidth * devicePixelRatio);
  const columns = Math.min(total, 2 ** Math.ceil(Math.log2(total) / 2 + (innerWidth > 760 ? 1 : 0)));
  return [Math.max(2, Math.floor(Math.min(width / columns, CELL_MAX * devicePixelRatio))), columns];
}

function draw(ranges, nodes) {
  const total = ranges.reduce((sum, range) => sum + range.count, 0);
  const [size, columns] = measure(total);
  const isDark = matchMedia("(prefers-color-scheme: dark)").matches;
  const key = JSON.stringify([size, columns, isDark, nodes, ranges.map(({ since_ms, ...range }) => range)]);
  if (drawn.key === key) return;
  drawn = { slots: [], columns, key };
  const canvas = get("cells");
  [canvas.width, canvas.height] = [size * columns, size * Math.ceil(total / columns)];
  const context = canvas.getContext("2d");
  const colours = getComputedStyle(document.documentElement);
  const inner = size - Math.max(1, Math.round(size / 10));
  const part = Math.ceil(inner / 3);
  const legend = new Map();
  // Fills the same part of the cell of each slot.
  const fill = (name, kind, slots, [x, y, width, height]) => {
    context.fillStyle = colours.getPropertyValue(`--${kind}`);
    for (const slot of slots) context.fillRect((slot % columns) * size + x, Math.floor(slot / columns) * size + y, width, height);
    legend.set(name, [kind, (legend.get(name)?.[1] ?? 0) + slots.length]);
  };
  for (const range of ranges) {
    const slots = numbers(range.slots);
    for (const slot of slots) drawn.slots[slot] = range;
    const whole = [0, 0, inner, inner];
    if (range.served) fill(range.primary, `node${Math.max(0, nodes.indexOf(range.primary)) % COLOURS}`, slots, whole);
    else fill("not served", "lost", slots, whole);
    if (range.served && range.missing) fill("lack a copy", "missing", slots, [0, inner - part, inner, part]);
    if (range.next.length || range.next_primary) fill("on the move", "moving", slots, [part, Math.floor(part / 2), part, part]);
  }
  get("legend").replaceChildren(...[...legend].sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true })).map(([name, [kind, slots]]) => {
    const item = element("li", ` ${name}: ${number(slots)}`);
    item.prepend(element("i", undefined, { class: kind }));
    return item;
  }));
}

get("cells").addEventListener("pointermove", (event) => {
  const box = get("cells").getBoundingClientRect();
  const size = box.width / drawn.columns;
  const [x, y] = [event.clientX - box.left, event.clientY - box.top].map((at) => Math.floor(at / size));
  const slot = y * drawn.columns + x;
  const range = drawn.slots[slot];
  if (!range) return;
  say(get("cell"), `Slot ${slot}: primary ${range.primary}, copied by ${others(range)}; ${state(range).text}`);
});

function showTables(tables, chosen) {
  const links = get("slots-tables");
  links.hidden = tables.length < 2;
  const names = JSON.stringify([tables.map((of) => [of.table, of.name]), chosen.table]);
  if (links.shown === names) return;
  links.shown = names;
  links.replaceChildren(...tables.map((of) => {
    const link = element("a", of.name || "the first table", { href: `#slots/${of.table}` });
    if (of === chosen) link.setAttribute("aria-current", "true");
    return link;
  }));
}

export function show({ cluster }, age, about) {
  const chosen = cluster.tables.find((of) => String(of.table) === about) ?? cluster.tables[0];
  showTables(cluster.tables, chosen);
  const ranges = cluster.slots.filter((range) => range.table === chosen.table);
  get("map").hidden = !ranges.length;
  say(get("slots-hint"), `${count(chosen.slots, "slot")}, ${chosen.copies === 1 ? "one copy" : `${chosen.copies} copies`} of each.`);
  if (ranges.length) draw(ranges, [...new Set(cluster.nodes.map((node) => node.address))].sort());
  const columns = [["Slots", "range"], ["Number", "number"], ["Primary"], ["Copied by"], ["State"], ["Since", "range"]];
  const rows = ranges.map((range) => [short(range.slots), number(range.count), range.primary, others(range), state(range), moment(range.since_ms)]);
  table(get("ranges"), "ranges-title", columns, rows, "They are not shared out yet.");
}
