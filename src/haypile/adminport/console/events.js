// Events: who has changed what, and which nodes fell silent or came back.
import { OLD_MS, ago, get, moment, say, table } from "./base.js";

// The last answer, and when it came.
let last = null;
let heardAt = 0;

export function note(answer) {
  last = answer;
  heardAt = performance.now();
}

export function show() {
  const age = last && last.age_ms !== null ? last.age_ms + performance.now() - heardAt : 0;
  say(get("events-age"), age >= OLD_MS ? `Old: the registry was last read ${ago(age)}.` : "");
  const rows = (last?.events ?? []).map((event) => [moment(event.at_ms), event.by, event.what]);
  const none = last ? (last.error ?? "Nothing has changed yet.") : "Asking this node …";
  table(get("events"), "events-title", [["When", "moment"], ["Who"], ["What"]], rows, none);
}
