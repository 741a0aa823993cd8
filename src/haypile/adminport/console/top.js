// Top: the busiest keys, clients, users and tables. The nodes record them only while this page is visible.
import { bytes, element, get, lines, micros, number, say, sentence, table } from "./base.js";
import * as login from "./login.js";

const WAIT_MS = 9000;
const nanos = (value) => micros(Math.round(value / 1000));
// Title, what is named, what is counted, and how that is written.
const LISTS = {
  key_calls: ["Keys by calls", "Key", "Calls/s", number],
  key_nanos: ["Keys by CPU", "Key", "CPU/s", nanos],
  key_bytes: ["Keys by bytes", "Key", "Bytes/s", bytes],
  value_bytes: ["Longest values in use", "Key", "Length", bytes],
  value_elements: ["Largest collections in use", "Key", "Elements", number],
  client_calls: ["Clients by calls", "Client", "Calls/s", number],
  client_bytes: ["Clients by bytes", "Client", "Bytes/s", bytes],
  user_calls: ["Users by calls", "User", "Calls/s", number],
  user_bytes: ["Users by bytes", "User", "Bytes/s", bytes],
  table_calls: ["Tables by calls", "Table", "Calls/s", number],
  table_nanos: ["Tables by CPU", "Table", "CPU/s", nanos],
  table_bytes: ["Tables by bytes", "Table", "Bytes/s", bytes],
};

const form = get("top-login");
for (const [id, [title]] of Object.entries(LISTS)) {
  const part = element("div");
  part.append(element("h3", title, { id: `${id}-title` }), element("div", undefined, { id }));
  get("top-lists").append(part);
}

let last = null;
let failure = "";
// The node wants a login. It is asked again when there is one.
let isRefused = false;

export async function look() {
  const hadLogin = login.isKnown();
  if (document.hidden || (isRefused && !hadLogin)) return;
  try {
    [last, failure, isRefused] = [await login.send("/api/top", WAIT_MS), "", false];
  } catch (error) {
    [last, isRefused] = [null, [401, 403, 429].includes(error.status)];
    failure = error.status === 401 && !hadLogin ? "" : error.status ? error.message : "this node does not answer";
  }
}

export function show() {
  form.hidden = !isRefused;
  get("top-lists").hidden = isRefused;
  say(get("top-error"), sentence(failure));
  lines(get("top-missing"), Object.entries(last?.missing ?? {}).map(([node, why]) => `${node} is left out: ${why}.`));
  for (const [id, [, named, counted, written]] of Object.entries(LISTS)) {
    const { total, names = [] } = last?.lists[id] ?? {};
    const isRate = counted.endsWith("/s");
    const rows = names.map(({ name, table, amount }) => [
      { text: name, note: table ? `table ${table}` : "" },
      ...(isRate ? [written((amount * 1000) / last.duration_ms), `${number((100 * amount) / total)} %`] : [written(amount)]),
    ]);
    const columns = [[named], [counted, "number"], ...(isRate ? [["Share", "number"]] : [])];
    table(get(id), `${id}-title`, columns, rows, last ? "None." : "Asking this node …");
  }
}

// again: asks the node, and shows the page.
export function listen(again) {
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    login.take(form);
    again();
  });
}
