// Makes texts and elements. Whatever comes from a node is text: nothing becomes markup.

// Figures that are older are marked.
export const OLD_MS = 5000;

// With less room than this, in all or for each column, a table of many columns is shown as cards.
const TABLE_WIDTH = 730;
const COLUMN_WIDTH = 96;

export const get = (id) => document.getElementById(id);

export function element(name, text, attributes = {}) {
  const made = document.createElement(name);
  if (text !== undefined) made.textContent = text;
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  return made;
}

// The text as nodes, with places at which a long word may break. An IPv4 address has none, and a longer name breaks
// after its punctuation where it can.
function breakable(text) {
  const pieces = (word) => word.match(/(\d+(\.\d+){3}(:\d+)?|[^.,:/_-]{1,20})[.,:/_-]*|[.,:/_-]+/gu).flatMap((piece) => piece.match(/.{1,24}/gu));
  return text.split(/(\S{25,})/u).flatMap((part, at) => (at % 2 ? pieces(part).flatMap((piece) => [piece, element("wbr")]) : part));
}

// Leaves what has not changed: a screen reader would read it again.
export function say(where, text) {
  if (where.textContent !== text) where.replaceChildren(...breakable(text));
}

// Fills a list with texts.
export function lines(list, all) {
  while (list.children.length > all.length) list.lastElementChild.remove();
  while (list.children.length < all.length) list.append(element("li"));
  all.forEach((line, at) => say(list.children[at], line));
}

export const sentence = (text) => text && `${text[0].toUpperCase()}${text.slice(1)}.`;

export const number = (value) => Math.round(value).toLocaleString("en");

export const count = (value, of) => `${number(value)} ${of}${value === 1 ? "" : "s"}`;

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  while (value >= 1024 && at < units.length - 1) {
    value /= 1024;
    at += 1;
  }
  return `${at && value < 10 ? value.toFixed(1) : Math.round(value)} ${units[at]}`;
}

export function duration(ms) {
  const s = Math.floor(ms / 1000);
  if (s < 60) return `${s} s`;
  if (s < 600) return `${Math.floor(s / 60)} min ${s % 60} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor(s / 60) % 60} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor(s / 3600) % 24} h`;
}

export const ago = (ms) => (ms === null ? "never" : ms < 2000 ? "now" : `${duration(ms)} ago`);

export const micros = (us) => (us < 1000 ? `${us} µs` : us < 1e6 ? `${(us / 1000).toFixed(1)} ms` : `${(us / 1e6).toFixed(1)} s`);

// Like 2026-12-21 21:04:32; of today only the time.
export function moment(ms) {
  const [day, time] = new Date(ms).toLocaleString("sv").split(" ");
  return day === new Date().toLocaleDateString("sv") ? time : `${day} ${time}`;
}

// Writes the times in a node's report as this page writes them.
export const localTimes = (line) => line.replace(/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ/g, (time) => moment(Date.parse(time)));

// Fills a list of titles and texts: {title: text}, or {title: [text, link]}.
export function figures(list, all) {
  const titles = Object.keys(all);
  if (list.children.length !== titles.length) {
    list.replaceChildren(...titles.map(() => {
      const pair = element("div");
      pair.append(element("dt"), element("dd"));
      return pair;
    }));
  }
  titles.forEach((title, at) => {
    const [text, link] = [all[title]].flat();
    const [name, value] = list.children[at].children;
    if (link && !name.firstElementChild) name.replaceChildren(element("a", "", { href: link }));
    say(link ? name.firstElementChild : name, title);
    say(value, text);
  });
}

// What is in a cell: a text, or {text, kind: a class, note: a second line, href, part: a bar from 0 to 1, orders: buttons}.
function content({ text, note, href, part, orders = [] }) {
  const made = element("div");
  made.append(...(href ? [element("a", text, { href })] : breakable(text)));
  if (part !== undefined) made.append(element("progress", undefined, { value: part, "aria-hidden": true }));
  if (note) {
    made.append(" ", element("small"));
    say(made.lastChild, note);
  }
  for (const [label, order] of orders) {
    made.append(element("button", label, { type: "button", "data-order": JSON.stringify(order) }));
  }
  return made;
}

function heading(columns) {
  const head = element("thead", undefined, { role: "rowgroup" });
  const line = element("tr", undefined, { role: "row" });
  for (const [title, kind = ""] of columns) {
    line.append(element("th", title, { role: "columnheader", scope: "col", class: kind }));
  }
  head.append(line);
  return head;
}

function row(columns) {
  const line = element("tr", undefined, { role: "row" });
  columns.forEach(([title], column) => {
    const attributes = column ? { role: "cell", "data-label": title } : { role: "rowheader", scope: "row" };
    line.append(element(column ? "td" : "th", "", attributes));
  });
  return line;
}

// Fills a table, whose title has the id `label`. columns: [title, class]. The first column names the row. none: what is said
// if there are no rows.
export function table(where, label, columns, rows, none) {
  if (!rows.length) {
    if (where.textContent !== none) where.replaceChildren(element("p", none, { class: "none" }));
    return;
  }
  let made = where.querySelector("table");
  if (made?.tHead.rows[0].cells.length !== columns.length) {
    // With roles: as cards on a phone, it stays a table for screen readers.
    made = element("table", undefined, { role: "table", "aria-labelledby": label });
    made.append(heading(columns), element("tbody", undefined, { role: "rowgroup" }));
    where.replaceChildren(made);
  }
  made.classList.toggle("cards", columns.length > 4 && where.clientWidth < Math.max(TABLE_WIDTH, COLUMN_WIDTH * columns.length));
  const body = made.tBodies[0];
  while (body.rows.length > rows.length) body.deleteRow(-1);
  while (body.rows.length < rows.length) body.append(row(columns));
  rows.forEach((cells, at) => {
    cells.forEach((cell, column) => {
      const there = body.rows[at].cells[column];
      const wanted = typeof cell === "string" ? { text: cell } : cell;
      const kind = `${columns[column][1] ?? ""} ${wanted.kind ?? ""}`.trim();
      if (there.className !== kind) there.className = kind;
      // What has not changed keeps its focus.
      const shown = JSON.stringify(wanted);
      if (there.shown !== shown) {
        there.replaceChildren(content(wanted));
        there.shown = shown;
      }
    });
  });
}
