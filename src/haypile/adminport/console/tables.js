// Tables: what was chosen for each, and how much is in it.
import { bytes, get, number, table } from "./base.js";

const COLUMNS = [
  ["Table"], ["SELECT", "number"], ["Layout"], ["Slots", "number"], ["Copies", "number"], ["Consistency"], ["Own password"],
  ["Keys", "number"], ["Space", "number"], ["Failures"],
];

function layout(of, ranges) {
  const primaries = [...new Set(ranges.filter((range) => range.table === of.table).map((range) => range.primary))];
  if (!primaries.length) return "?";
  const text = of.layout === "single" && !of.single ? "becoming single" : of.layout;
  return { text, note: primaries.length === 1 ? `primary ${primaries[0]}` : `${primaries.length} primaries` };
}

export function show({ cluster, totals }) {
  const rows = cluster.tables.map((of) => [
    of.name || { text: "the first", kind: "none" },
    String(of.table),
    layout(of, cluster.slots),
    { text: number(of.slots), href: `#slots/${of.table}` },
    String(of.copies),
    of.consistency,
    of.password ? "yes" : "no",
    { text: number(totals?.keys_by_table[of.table] ?? 0), note: totals?.keys_complete ? "" : "incomplete" },
    of.bytes === null ? "?" : bytes(of.bytes),
    of.may_fail?.text ?? "?",
  ]);
  table(get("tables"), "tables-title", COLUMNS, rows, "");
}
