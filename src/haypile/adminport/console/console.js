// Asks the node again and again, and shows the page that the address names.
import { OLD_MS, duration, element, get, moment, say } from "./base.js";
import * as clients from "./clients.js";
import * as events from "./events.js";
import * as moves from "./moves.js";
import * as nodes from "./nodes.js";
import * as now from "./now.js";
import * as slots from "./slots.js";
import * as tables from "./tables.js";
import * as top from "./top.js";
import * as totals from "./totals.js";
import * as orders from "./orders.js";

const EVERY_MS = 2000;
const WAIT_MS = 5000;

const PAGES = { now, nodes, tables, slots, moves, clients, top, events };
// The pages of a node that is in no cluster.
const OF_NODE = ["now", "clients", "top"];
// Where the cause of a problem is shown, by the first word of its id.
const CAUSES = { silent: "nodes", office: "nodes", disk: "nodes", begin: "nodes", copy: "moves", lacking: "slots" };

let last;
let heardAt = performance.now();

const exists = (name) => (last?.cluster ? Object.hasOwn(PAGES, name) : Boolean(last) && OF_NODE.includes(name));

// `#slots/2` is the page `slots`, about `2`.
function chosen() {
  const [name, about = ""] = location.hash.slice(1).split("/");
  return exists(name) ? [name, about] : ["now", ""];
}

function showHealth(health, age, hasPages) {
  get("health").dataset.state = age >= OLD_MS ? "unknown" : health.state;
  say(get("sentence"), health.sentence);
  const list = get("problems");
  const wanted = new Set(health.problems.map((problem) => problem.id));
  for (const item of [...list.children]) if (!wanted.has(item.dataset.id)) item.remove();
  for (const [at, problem] of health.problems.entries()) {
    let item = [...list.children].find((of) => of.dataset.id === problem.id);
    if (!item) {
      item = element("li");
      item.dataset.id = problem.id;
      item.append(element("b"), element("span"), " ", element("time"), " ", element("a"));
    }
    if (list.children[at] !== item) list.insertBefore(item, list.children[at] ?? null);
    const [what, doing, since, cause] = item.children;
    item.dataset.state = problem.state;
    say(what, problem.what);
    say(doing, problem.doing);
    const forMs = problem.for_ms + age;
    say(since, `Since ${moment(Date.now() - forMs)}, for ${duration(forMs)}.`);
    const page = hasPages && CAUSES[problem.id.split(" ")[0]];
    cause.hidden = !page;
    if (page) {
      cause.setAttribute("href", `#${page}`);
      say(cause, get(`${page}-title`).textContent);
    }
  }
}

function show() {
  const age = performance.now() - heardAt;
  const [name, about] = chosen();
  document.body.dataset.page = name;
  if (last) {
    const { health, cluster = null, node = null } = last;
    showHealth(health, age, Boolean(cluster));
    get("pages").hidden = false;
    for (const link of get("pages").children) {
      link.hidden = !exists(link.hash.slice(1));
      if (link.hash === `#${name}`) link.setAttribute("aria-current", "page");
      else link.removeAttribute("aria-current");
    }
    for (const page of Object.keys(PAGES)) get(`page-${page}`).hidden = page !== name;
    PAGES[name].show(last, age, about);
    const place = cluster ? `${cluster.name}, seen from ${node ? node.address : "this node"}` : node ? node.address : "";
    say(get("where"), node ? `${place}, version ${node.version}` : place);
    const page = name === "now" ? "" : `${get(`${name}-title`).textContent}, `;
    document.title = `${health.state === "good" ? "" : "▲ "}${page}haypile: ${health.sentence}`;
  }
  document.body.classList.toggle("silent", age >= OLD_MS);
  const silent = age >= OLD_MS ? `This node does not answer. What is shown here is from ${moment(Date.now() - age)}.` : "";
  say(get("age"), silent);
}

async function ask(path) {
  const answer = await fetch(path, { signal: AbortSignal.timeout(WAIT_MS) });
  if (!answer.ok) throw new Error(answer.statusText);
  return answer.json();
}

async function look() {
  try {
    last = await ask("/api/now");
    heardAt = performance.now();
    orders.note(last.cluster);
    const [name] = chosen();
    if (name === "now") totals.note(await ask("/api/history"));
    if (name === "clients") await clients.look();
    if (name === "top") await top.look();
    if (name === "events") events.note(await ask("/api/events"));
  } catch {
    // The page says for how long there was no answer.
  }
  show();
}

async function lookAgainAndAgain() {
  await look();
  setTimeout(lookAgainAndAgain, EVERY_MS);
}

addEventListener("hashchange", () => {
  const before = document.body.dataset.page;
  show();
  const [name] = chosen();
  if (name === before) return;
  scrollTo(0, 0);
  // A screen reader goes on from here.
  if (name !== "now") get(`${name}-title`).focus({ preventScroll: true });
  look();
});
addEventListener("resize", show);
clients.listen(look, show);
top.listen(look);

lookAgainAndAgain();
