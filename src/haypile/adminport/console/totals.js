// The totals of the cluster, or of a node that is in none: what they are now, and their graphs.
import { bytes, count, get, moment, number, say, table } from "./base.js";
import { draw } from "./graph.js";

const MINUTE_MS = 60000;

const compact = (value) => value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
const rate = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 0 });
const sum = (counts) => Object.values(counts).reduce((all, one) => all + one, 0);
const SIZE = { text: bytes, label: (value) => bytes(value).replace(".0 ", " "), base: 1024, leastStep: 1024 };

// By the name of the figure in /api/history. text: how a value is written.
const GRAPHS = {
  commands_per_second: { text: number, label: compact },
  errors_per_second: { text: rate, label: compact, leastStep: 0.5 },
  clients: { text: number, label: compact },
  keys: { text: number, label: compact },
  memory_bytes: SIZE,
  file_bytes: SIZE,
};

// The last answer of /api/history, and when it came.
let history = null;
let heardAt = 0;
// What was last shown, and the x of the mouse in each graph.
let shown = null;
const pointers = {};

export function note(answer) {
  history = answer;
  heardAt = Date.now();
}

// The value and the note of each figure.
function texts(totals, cluster, node) {
  const errors = history ? count(sum(history.errors_last_hour), "error") : "";
  const free = totals.least_free_bytes === null ? "" : `; ${bytes(totals.least_free_bytes)} free${cluster ? " on the fullest disk" : ""}`;
  return {
    commands_per_second: [number(totals.commands_per_second), cluster ? "From clients; a forwarded one counts once" : "From clients"],
    errors_per_second: [rate(history?.errors_per_second.at(-1) ?? 0), errors && `${errors} in the last hour`],
    clients: [number(totals.clients), cluster ? "Connections, without those between nodes" : "Connections"],
    keys: [number(totals.keys), totals.keys_complete ? `Estimated${cluster ? "; each counts once" : ""}` : "Incomplete: not every primary reports its keys"],
    memory_bytes: [bytes(totals.memory_bytes), cluster ? "In RAM, on all nodes that answer" : `In RAM; the budget is ${bytes(node?.memory.budget_bytes ?? 0)}`],
    file_bytes: [bytes(totals.file_bytes), `${cluster ? "All copies. " : ""}Logs reserve ${bytes(totals.log_bytes)} more${free}`],
  };
}

function showGraph(name) {
  const [value, note] = shown.texts[name];
  const card = get(`graph-${name}`);
  const points = history ? history.ago_ms.map((ago, at) => [heardAt - ago, history[name][at]]) : [];
  const to = Date.now();
  const span = { from: to - shown.minutes * MINUTE_MS, to, gapMs: 3 * (history?.every_ms ?? 0) };
  const chosen = draw(card.querySelector("svg"), { ...GRAPHS[name], ...span, points, pointer: pointers[name] });
  say(card.querySelector("b"), chosen ? GRAPHS[name].text(chosen[1]) : value);
  say(card.querySelector("small"), chosen ? `At ${moment(chosen[0])}` : note);
}

function showErrors(totals, cluster) {
  const counts = [history?.errors_last_minute ?? {}, history?.errors_last_hour ?? {}, totals.errors];
  const kinds = [...new Set(counts.flatMap(Object.keys))];
  const of = (kind, column) => counts[column][kind] ?? 0;
  kinds.sort((a, b) => of(b, 1) - of(a, 1) || a.localeCompare(b));
  const rows = kinds.map((kind) => [kind, ...counts.map((_, column) => number(of(kind, column)))]);
  const columns = [["Kind"], ["Last minute", "number"], ["Last hour", "number"], ["Since the start", "number"]];
  table(get("errors"), "errors-title", columns, rows, `No client has got an error${cluster ? " from any node that answers" : ""}.`);
}

// about: the minutes that the address asks for. Without any, a node that has just started shows few.
export function show({ totals, cluster, node }, about) {
  const isYoung = history !== null && (history.ago_ms[0] ?? 0) < 5 * MINUTE_MS;
  const minutes = ["5", "60"].includes(about) ? Number(about) : isYoung ? 5 : 60;
  for (const link of get("spans").children) {
    if (link.hash === `#now/${minutes}`) link.setAttribute("aria-current", "true");
    else link.removeAttribute("aria-current");
  }
  shown = { texts: texts(totals, cluster, node), minutes };
  Object.keys(GRAPHS).forEach(showGraph);
  const earlier = totals.earlier_versions;
  get("earlier").hidden = !earlier.length;
  const have = earlier.length === 1 ? "has an earlier version. Only its" : "have an earlier version. Only their";
  say(get("earlier"), `${earlier.join(", ")} ${have} memory and free space are in these figures.`);
  showErrors(totals, cluster);
}

for (const name of Object.keys(GRAPHS)) {
  const svg = get(`graph-${name}`).querySelector("svg");
  const point = (x) => {
    pointers[name] = x;
    if (shown) showGraph(name);
  };
  svg.addEventListener("pointermove", (event) => point(event.clientX - svg.getBoundingClientRect().left));
  svg.addEventListener("pointerleave", () => point(undefined));
}
