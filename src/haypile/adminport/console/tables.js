// Tables: what was chosen for each, and how much is in it.
import { bytes, get, number, table } from "./base.js";

const COLUMNS = [
  ["Table"], ["SELECT", "number"], ["Slots", "number"], ["Copies", "number"], ["Consistency"], ["Own password"],
  ["Space", "number"],
];

export function show({ cluster }) {
  const rows = cluster.tables.map((of) => [
    of.name || { text: "the first", kind: "none" },
    String(of.table),
    { text: number(of.slots), href: `#slots/${of.table}` },
    String(of.copies),
    of.consistency,
    of.password ? "yes" : "no",
    of.bytes === null ? "?" : bytes(of.bytes),
  ]);
  table(get("tables"), "tables-title", COLUMNS, rows, "");
}
