// Nodes: what each does beside what it is to do, and how old that is.
import { OLD_MS, ago, bytes, get, number, table } from "./base.js";

const COLUMNS = [
  ["Node"], ["Heard"], ["Primary of", "number"], ["Copies", "number"], ["Behind", "number"], ["Commands/s", "number"],
  ["Clients", "number"], ["Keys", "number"], ["Memory", "number"], ["Data files", "number"], ["Disk free", "number"], ["Actions"],
];

function orders({ address, there, drained, given_up }) {
  if (!there) return given_up ? [] : [["Replace …", { order: "replace", node: address }]];
  return drained ? [["Undrain …", { order: "keep", node: address }]] : [["Drain …", { order: "drain", node: address }]];
}

function row(node, age, voters) {
  const heard = node.heard_ms === null ? null : node.heard_ms + age;
  const isOld = !node.there || heard >= OLD_MS;
  const kind = isOld ? "old" : "";
  const notes = [node.own && "this node", node.rack && `rack ${node.rack}`, voters.includes(node.address) && "voter", node.actual?.version, node.actual && !node.actual.usage && "earlier version", node.drained && "is to be empty", node.given_up && "given up"];
  const name = { text: node.address, note: notes.filter(Boolean).join(", ") };
  const part = (is, wanted) => {
    if (isOld && node.actual) return { text: `was ${number(is)}`, kind };
    return { text: `${number(is)} of ${number(wanted)}`, kind: is === wanted ? "" : "differs" };
  };
  const { serves = 0, copies = 0, ...is } = node.actual ?? {};
  const figure = (value, as = number) => ({ text: value === undefined ? "?" : as(value), kind });
  const { usage } = is;
  // An earlier version counts links as clients, and the log as data.
  const mixed = (value, as, note) => ({ ...figure(value, as), note: value === undefined ? "" : note });
  return [
    name,
    { text: isOld ? `${ago(heard)}: old` : "now", kind },
    part(serves, node.wanted.serves),
    part(copies, node.wanted.copies),
    figure(is.behind),
    usage ? figure(usage.commands_per_second) : mixed(is.ops_per_second, number, "with links"),
    usage ? figure(is.clients) : mixed(is.clients, number, "with links"),
    figure(usage ? Object.values(usage.keys).reduce((all, keys) => all + keys, 0) : undefined),
    figure(is.memory_bytes, bytes),
    usage ? mixed(usage.file_bytes, bytes, `log ${bytes(usage.log_bytes)}`) : mixed(is.data_bytes, bytes, "with log"),
    figure(is.free_bytes, bytes),
    { text: "", orders: orders(node) },
  ];
}

export function show({ cluster }, age) {
  const nodes = cluster.nodes.toSorted((a, b) => a.address.localeCompare(b.address, "en", { numeric: true }));
  table(get("nodes"), "nodes-title", COLUMNS, nodes.map((node) => row(node, age, cluster.registry.voters)), "No node has joined yet.");
}
