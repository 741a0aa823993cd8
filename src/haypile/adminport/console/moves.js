// Moves: what is being copied where, how far that is, and what it waits for.
import { OLD_MS, ago, duration, get, lines, localTimes, number, say, table } from "./base.js";

const COLUMNS = [["Slots"], ["From"], ["To"], ["Copied"], ["Rate"], ["State"]];

// When this page has first seen each copy, and how far it was: [when, slots].
let seen = new Map();

const key = (move) => `${move.from} ${move.to} ${move.copies}`;

function rate(move) {
  const { copied, wanted } = move.progress;
  const at = performance.now();
  let [since, before] = seen.get(key(move)) ?? [at, copied];
  // It has begun again.
  if (copied < before) [since, before] = [at, copied];
  seen.set(key(move), [since, before]);
  if (copied === before || copied >= wanted) return "";
  const ms = (at - since) / (copied - before);
  return { text: `${(1000 / ms).toFixed(1)} slots/s`, note: `about ${duration(ms * (wanted - copied))} left` };
}

function row(move) {
  const { progress } = move;
  const slots = { text: number(move.count), note: move.slots.length > 60 ? "" : move.slots };
  const line = [slots, move.from, move.to];
  if (!move.copies) return [...line, "all", "", "is to be their primary"];
  if (!progress) return [...line, "nothing yet", "", "has not begun"];
  const { copied, wanted, follows, waits } = progress;
  const part = follows ? 1 : wanted && copied / wanted;
  const state = waits ? { text: `waits: ${waits}`, kind: "lacks" } : follows ? "has all, and takes its place" : "copies";
  return [...line, { text: follows ? "all" : `${number(copied)} of ${number(wanted)}`, part }, rate(move), state];
}

export function show({ cluster }, age) {
  const { moves, reports, registry } = cluster;
  table(get("moves"), "moves-title", COLUMNS, moves.map(row), "Nothing is being copied.");
  const keys = new Set(moves.map(key));
  seen = new Map([...seen].filter(([of]) => keys.has(of)));
  const read = registry.ago_ms === null ? null : registry.ago_ms + age;
  say(get("reports-hint"), `Read from the registry: ${ago(read)}${read === null || read >= OLD_MS ? ", old" : ""}.`);
  lines(get("reports"), reports.length ? reports.map(localTimes) : ["Nothing is waiting."]);
}
