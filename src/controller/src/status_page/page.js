// Shows status.json. All data becomes text nodes, never markup.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
/** Rows of a list until its button is pressed. */
const FIRST_ROWS = 10;
/** The bytes of 0.1 MiB: less could be shown as 0. */
const LEAST_SIZE = 2 ** 20 / 10;

const search = /** @type {HTMLInputElement} */ (document.getElementById("search"));
/** @type {Set<string>} */
const expanded = new Set();
/** @type {any} */
let latest;
let timer = 0;
let requests = 0;

/** @type {(tag: string, ...children: (Node | string)[]) => HTMLElement} */
function element(tag, ...children) {
  const node = document.createElement(tag);
  node.append(...children);
  return node;
}

/**
 * Leaves an unchanged part alone, so that selected text stays selected.
 * @type {(id: string, ...children: (Node | string)[]) => void}
 */
function show(id, ...children) {
  const present = document.getElementById(id);
  const next = present.cloneNode();
  next.append(...children);
  if (!next.isEqualNode(present)) present.replaceChildren(...next.childNodes);
}

/** @type {(rows: object[], columns: Record<string, (row: any) => string | (Node | string)[]>) => HTMLElement} */
function table(rows, columns) {
  if (rows.length === 0) return element("p", "None.");
  const cells = (row) => Object.entries(columns).map(([label, text]) => {
    const cell = element("td", ...[text(row)].flat().filter((part) => part !== ""));
    cell.dataset.label = label;
    return cell;
  });
  const head = element("tr", ...Object.keys(columns).map((label) => element("th", label)));
  return element("table", element("thead", head), element("tbody", ...rows.map((row) => element("tr", ...cells(row)))));
}

/** @type {(id: string, title: string, rows: object[], count: number, columns: object) => void} */
function list(id, title, rows, count, columns) {
  const shown = expanded.has(id) ? rows : rows.slice(0, FIRST_ROWS);
  const rest = [];
  if (shown.length < rows.length) {
    rest.push(element("button", `Show ${rows.length - shown.length} more`));
  } else if (shown.length < count) {
    rest.push(element("p", `${count - shown.length} more are not listed; the search finds them.`));
  }
  show(id, element("h2", `${title} (${count})`), table(shown, columns), ...rest);
}

/** @type {(bytes: number | undefined | null) => string} */
function size(bytes) {
  if (bytes === undefined || bytes === null) return "";
  const [unit, power] = bytes >= 2 ** 40 ? ["TiB", 40] : bytes >= 2 ** 30 ? ["GiB", 30] : ["MiB", 20];
  return `${Number((bytes / 2 ** power).toFixed(1))} ${unit}`;
}

/** @type {(state: string, headline: string, ...details: Node[]) => void} */
function verdict(state, headline, ...details) {
  document.body.className = state;
  document.title = `rds-csi: ${headline}`;
  show("verdict", element("strong", headline), ...details);
}

/** @type {(names: any, id: string) => string} */
const claim = (names, id) => (names ? `${names.namespace}/${names.claim}` : id);
/** @type {(row: any) => string} */
const vms = (row) => row.names?.vms.join(", ") ?? "";

/** @type {(version: string | null) => string} */
const release = (version) => (version === "" ? "before 0.4.0" : version ?? "");

/** @type {(status: any) => void} */
function renderVerdict({ problems, replicas, leads }) {
  const leader = replicas.find((replica) => replica.role === "leader");
  const note = leader && !leads
    ? [element("p", `Only the leader's page (${leader.name}) shows a replica or a node that does not answer.`)] : [];
  if (problems.length === 0) {
    verdict("good", "No problem is known", ...note);
  } else {
    const headline = problems.length === 1 ? "1 problem" : `${problems.length} problems`;
    verdict("bad", headline, element("ul", ...problems.map((problem) => element("li", problem))), ...note);
  }
}

/** @type {(status: any) => boolean} */
const hasNames = ({ appliances }) => appliances.some(({ name }) => name !== "default");

/** @type {(pair: any) => HTMLElement[]} */
function describePair({ servers, current_copies, automatic_takeover }) {
  return [
    element("p", `Current copies: ${current_copies} of 2. Automatic takeover is ${automatic_takeover ? "on" : "off"}.`),
    table(servers, {
      "Server": ({ address, problem }) => (problem ? [address, element("small", problem)] : address),
      "Role": ({ role, is_serving }) => (is_serving ? `${role}, serves` : role),
      "Copy": (server) => server.copy,
      "Link": (server) => server.link || "no answer",
      "To copy": ({ differing_bytes }) => (differing_bytes ? size(Math.max(differing_bytes, LEAST_SIZE)) : ""),
    })];
}

/** @type {(appliance: any, isNamed: boolean) => HTMLElement[]} */
function describeAppliance({ name, kind, address, space, closed, pair, version }, isNamed) {
  const type = pair ? "Mirrored pair" : kind === "linux" ? "Linux server" : "RouterOS";
  const machine = `${type} ${address}${closed ? " (closed)" : ""}`;
  const sides = pair ? describePair(pair) : [];
  const title = element("h2", isNamed ? `${name}: ${machine}` : machine);
  if (!space) return [title, element("p", "It does not answer."), ...sides];
  const assigned = space.volume_bytes + space.snapshot_bytes;
  const meter = Object.assign(element("meter"), { max: 1, high: 0.85, optimum: 0, value: assigned / (space.total_bytes || 1) });
  const writable = space.writable_bytes === null ? "" : ` ${size(space.writable_bytes)} of the disk are free.`;
  return [title, meter,
    element("p", `Of ${size(space.total_bytes)}, volumes have ${size(space.volume_bytes)} and snapshots ${size(space.snapshot_bytes)}.`),
    element("p", `New volumes can get ${size(space.free_bytes)}.${writable}`),
    ...(version === null ? [] : [element("p", `Version: ${release(version)}`)]), ...sides];
}

/** @type {(status: any) => void} */
function renderLists(status) {
  list("volumes", "Volumes", status.volumes, status.volume_count, {
    "Claim": (volume) => (volume.names ? [claim(volume.names), element("small", volume.id)] : volume.id),
    "VM": vms,
    ...(hasNames(status) ? { "Pool": (volume) => volume.appliance } : {}),
    "Size": (volume) => size(volume.size_bytes),
    "Used": (volume) => size(volume.written_bytes),
    "Phase": (volume) => volume.phase,
    "Attached to": (volume) => volume.attachments
      .map((one) => (one.phase === "Granted" ? one.node_id : `${one.node_id} (${one.phase})`)).join(", "),
  });
  list("migrations", "Migrations", status.migrations, status.migration_count, {
    "Claim": (migration) => claim(migration.names, migration.volume_id),
    "VM": vms,
    "Nodes": (migration) => `${migration.source_node_id} to ${migration.target_node_id}`,
    "State": (migration) => migration.outcome || migration.phase,
    "Decided by": ({ outcome, decided_by, evidence }) => (decided_by && outcome !== "success" ? `${decided_by}: ${evidence}` : ""),
  });
  list("snapshots", "Snapshots", status.snapshots, status.snapshot_count, {
    "Of claim": (snapshot) => [claim(snapshot.names, snapshot.volume_id), element("small", snapshot.id)],
    "VM": vms,
    "Taken": (snapshot) => (snapshot.taken_unix_ms ? new Date(snapshot.taken_unix_ms).toLocaleString() : ""),
    "Size": (snapshot) => size(snapshot.size_bytes),
    "Data": (snapshot) => size(snapshot.data_bytes),
    "Phase": (snapshot) => [snapshot.phase, snapshot.problem].filter(Boolean).join(": "),
  });
  list("nodes", "Nodes", status.nodes, status.node_count, {
    "Name": (node) => node.id,
    "Session": (node) => node.session,
    "Version": (node) => release(node.version),
    "Access": (node) => node.authentication,
    "Volumes": (node) => `${node.volume_ids.length}`,
  });
}

/** @type {(status: any) => void} */
function render(status) {
  latest = status;
  show("source", `As seen by ${status.name} (version ${status.version}) in term ${status.term}, at ${new Date().toLocaleTimeString()}`);
  renderVerdict(status);
  show("appliance", ...status.appliances.flatMap((one) => describeAppliance(one, hasNames(status))));
  show("replicas", element("h2", "Replicas"), table(status.replicas, {
    "Name": (replica) => replica.name,
    "Role": (replica) => replica.role,
    "Lag": (replica) => `${replica.lag ?? ""}`,
  }));
  renderLists(status);
}

/**
 * Only the newest request counts: an older one was for another search.
 * @type {() => Promise<void>}
 */
async function refresh() {
  clearTimeout(timer);
  const request = ++requests;
  const url = `status.json?search=${encodeURI(search.value.trim().toLowerCase()).replaceAll("#", "%23")}`;
  const status = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) }).then((reply) => reply.json()).catch(() => null);
  if (request !== requests) return;
  timer = setTimeout(refresh, REFRESH_MS);
  if (status) {
    render(status);
  } else {
    verdict("stale", "The controller does not answer", element("p", "The data below is old. Is kubectl port-forward still running?"));
  }
}

search.addEventListener("input", refresh);
document.addEventListener("click", ({ target }) => {
  if (!(target instanceof HTMLButtonElement)) return;
  expanded.add(target.parentElement.id);
  renderLists(latest);
});
refresh();
