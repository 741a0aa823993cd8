// Gives orders to the cluster: asks for a password, shows the plan, and goes on when that is confirmed.
import { element, get, say, sentence } from "./base.js";
import * as login from "./login.js";

const WAIT_MS = 60000;

const TITLES = {
  drain: ["Drain", "All copies leave this node. Afterwards it can be stopped for good."],
  keep: ["Undrain", "This node keeps the copies that it has, and may get more again."],
  replace: ["Replace", "Other nodes copy at once what this one had. It counts as gone."],
  rebalance: ["Rebalance", "Copies and primaries are spread evenly over the nodes."],
  cancel: ["Cancel moves", "Rebalancing and moves that were ordered end. What has moved stays where it is. Automatic rebalancing pauses until the next Rebalance."],
};

const dialog = get("order");
const form = dialog.querySelector("form");

let order;
// What the next button does: "plan" or "do". Empty: nothing is left to do.
let next;

// Why this node takes none.
let hindrance = null;

export function note(cluster) {
  hindrance = cluster?.no_orders ?? null;
}

function showStep(step) {
  next = step;
  get("login").hidden = get("login").disabled = step !== "plan" || login.isKnown();
  get("order-next").hidden = !step;
  say(get("order-next"), step === "do" ? TITLES[order.order][0] : "Show the plan");
  say(get("order-close"), step === "do" ? "Do nothing" : "Close");
}

function showPlan({ lines }, isDone) {
  const list = element("ul");
  const all = lines.length ? lines : ["nothing has to be copied"];
  list.append(...all.map((line) => element("li", line)));
  get("plan").replaceChildren(element("h3", isDone ? "The nodes do this now" : "The plan"), list);
}

function complain(text) {
  say(get("order-error"), sentence(text));
}

async function goOn() {
  const [step, asked] = [next, order];
  complain("");
  get("order-next").disabled = true;
  // Once it is sent, closing takes nothing back.
  say(get("order-close"), "Close");
  try {
    const said = await login.send(`/api/orders${step === "plan" ? "?plan" : ""}`, WAIT_MS, order);
    // The dialog may be about another order by now.
    if (order !== asked) return;
    showPlan(said, step === "do");
    showStep(step === "plan" ? "do" : "");
  } catch (error) {
    if (order !== asked) return;
    complain(error.name === "TimeoutError" ? "there is no answer: the events will show whether it was done" : error.message);
    showStep("plan");
  }
  get("order-next").disabled = false;
}

document.addEventListener("click", (event) => {
  const button = event.target.closest("[data-order]");
  if (!button) return;
  order = JSON.parse(button.dataset.order);
  const [title, hint] = TITLES[order.order];
  say(get("order-title"), order.node ? `${title} ${order.node}` : title);
  say(get("order-hint"), hint);
  complain(hindrance ?? "");
  get("plan").replaceChildren();
  get("order-next").disabled = false;
  showStep(hindrance ? "" : "plan");
  dialog.showModal();
  if (login.isKnown() && !hindrance) goOn();
});

form.addEventListener("submit", (event) => {
  event.preventDefault();
  if (!login.isKnown()) login.take(form);
  goOn();
});

get("order-close").addEventListener("click", () => dialog.close());
