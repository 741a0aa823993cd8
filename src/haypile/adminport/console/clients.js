// Clients: who is connected to which node. The node may ask for a login first.
import { OLD_MS, ago, bytes, count, duration, get, lines, say, sentence, table } from "./base.js";
import * as login from "./login.js";

const WAIT_MS = 8000;
// The flags of CLIENT LIST that say what a client is doing.
const STATES = { b: "blocked", P: "subscribed", x: "in MULTI", O: "monitoring", t: "tracking", M: "primary" };

const form = get("clients-login");

// The last list, and when it came.
let last = null;
let heardAt = 0;
// Why there is no newer one.
let failure = "";
// The node wants a login. It is asked again when there is one.
let isRefused = false;

export async function look() {
  if (isRefused && !login.isKnown()) return;
  const hadLogin = login.isKnown();
  try {
    [last, heardAt, failure, isRefused] = [await login.send("/api/clients", WAIT_MS), performance.now(), "", false];
  } catch (error) {
    isRefused = [401, 403, 429].includes(error.status);
    if (isRefused) last = null;
    failure = error.status === 401 && !hadLogin ? "" : error.status ? error.message : "this node does not answer";
  }
}

function row(client, node) {
  const state = [...client.flags].map((flag) => STATES[flag]).filter(Boolean).join(", ");
  return [
    { text: client.address, note: client.name },
    ...(node ? [node] : []),
    client.user,
    client.library,
    String(client.table),
    { text: client.command, note: state },
    duration(client.idle_ms),
    duration(client.age_ms),
    bytes(client.memory_bytes),
  ];
}

export function show({ cluster = null }) {
  form.hidden = !isRefused;
  get("clients-list").hidden = isRefused;
  say(get("clients-error"), sentence(failure));
  const nodes = (last?.nodes ?? []).toSorted((a, b) => a.address.localeCompare(b.address, "en", { numeric: true }));
  const all = nodes.flatMap((node) => node.clients.toSorted((a, b) => a.id - b.id).map((client) => [client, node.address]));
  const wanted = get("clients-filter").value.trim().toLowerCase();
  const matches = ([of, node]) => [of.address, of.name, of.user, of.library, of.command, node].some((text) => text.toLowerCase().includes(wanted));
  const rows = all.filter(matches).map(([client, node]) => row(client, cluster && node));
  const columns = [
    ["Client"], ...(cluster ? [["Node"]] : []), ["User"], ["Library"], ["Table", "number"], ["Last command"], ["Idle", "number"],
    ["Connected for", "number"], ["Buffers", "number"],
  ];
  const none = !last ? "Asking this node …" : all.length ? "No client matches." : "No client is connected.";
  table(get("clients"), "clients-title", columns, rows, none);
  const age = performance.now() - heardAt;
  say(get("clients-count"), last ? `${wanted ? `${rows.length} of ` : ""}${count(all.length, "client")}${age >= OLD_MS ? `, as of ${ago(age)}` : ""}` : "");
  lines(get("clients-missing"), nodes.flatMap(({ address, clients, error }) => {
    if (error) return [`The clients of ${address} are missing: ${error}.`];
    return clients.length < last.most ? [] : [`Of ${address}, only the ${last.most} clients that were active last are listed.`];
  }));
}

// again: asks the node, and shows the page. draw: only shows it.
export function listen(again, draw) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    login.take(form);
    again();
  });
  get("clients-filter").addEventListener("input", draw);
}
