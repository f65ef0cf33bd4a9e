// Shows status.json. All data becomes text nodes, never markup.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
/** Rows of a list until its button is pressed. */
const FIRST_ROWS = 10;
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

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

/**
 * Rounds down, as `ctl` does.
 * @type {(bytes: number | undefined | null) => string}
 */
function size(bytes) {
  if (bytes === undefined || bytes === null) return "";
  const power = Math.max(0, UNITS.findLastIndex((_, index) => bytes >= 1024 ** index));
  const count = bytes / 1024 ** power;
  return `${Number.isInteger(count) ? count : (Math.floor(count * 10) / 10).toFixed(1)} ${UNITS[power]}`;
}

/**
 * Shows what a message has between backticks as code.
 * @type {(tag: string, text: string) => HTMLElement}
 */
const message = (tag, text) => element(tag, ...text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? element("code", part) : part)));

/** @type {(text: string, problem: string) => string | (Node | string)[]} */
const withProblem = (text, problem) => (problem ? [element("div", text, message("small", problem))] : text);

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
    ? [element("p", `Only the leader's page (${leader.name}) shows a controller or a node that does not answer.`)] : [];
  if (problems.length === 0) {
    verdict("good", "No problem is known", ...note);
  } else {
    const headline = problems.length === 1 ? "1 problem" : `${problems.length} problems`;
    verdict("bad", headline, element("ul", ...problems.map((problem) => message("li", problem))), ...note);
  }
}

/** @type {(status: any) => boolean} */
const hasNames = ({ appliances }) => appliances.some(({ name }) => name !== "default");

/** @type {(pair: any) => HTMLElement[]} */
function describePair({ servers, current_copies, automatic_takeover, verification }) {
  const result = verification?.differing_bytes ? `differed in ${size(verification.differing_bytes)}` : "were equal";
  const verified = verification ? ` The copies ${result} on ${new Date(Date.now() - verification.age_ms).toLocaleDateString()}.` : "";
  return [
    element("p", `Current copies: ${current_copies} of 2. Automatic takeover is ${automatic_takeover ? "on" : "off"}.${verified}`),
    table(servers, {
      "Server": ({ address, problem }) => withProblem(address, problem),
      "Role": ({ role, is_serving }) => (is_serving ? `${role}, serves` : role),
      "Copy": (server) => server.copy,
      "Link": (server) => server.link || "no answer",
      "To copy": ({ differing_bytes }) => (differing_bytes ? size(differing_bytes) : ""),
    })];
}

/** @type {(space: any, closed: boolean) => string} */
function describeRoom({ available_bytes, available_preallocated_bytes, disabled_by }, closed) {
  if (closed) return "The pool is closed, and gets no new volumes.";
  if (disabled_by) return "The pool gets no new volumes until its problem is solved.";
  const [thin, preallocated] = [available_bytes, available_preallocated_bytes ?? available_bytes].map(size);
  return `New volumes can get ${thin}${preallocated === thin ? "" : `, and preallocated ones ${preallocated}`}.`;
}

/** @type {(space: any) => HTMLElement[]} */
function describeDisk({ free_bytes, writable_bytes }) {
  if (writable_bytes === null) return [];
  const start = free_bytes > writable_bytes ? "The pool is overcommitted: its" : "Its";
  return [element("p", `${start} disk has room for ${size(writable_bytes)} of new data.`)];
}

/** @type {(space: any) => string} */
function describeTrash({ trash_volumes: count, trash_bytes: bytes }) {
  if (count === null) return "It has no trash: a deletion is final.";
  if (count === 0) return "The trash is empty.";
  return `The trash has ${count} deleted volume${count === 1 ? "" : "s"} with ${size(bytes)}, which counts as free.`;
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
  return [title, meter,
    element("p", `Of ${size(space.total_bytes)}, volumes have ${size(space.volume_bytes)} and snapshots ${size(space.snapshot_bytes)}.`),
    element("p", describeRoom(space, closed)),
    ...describeDisk(space),
    element("p", describeTrash(space)),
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
    "Phase": (volume) => withProblem(volume.phase, volume.problem),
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
    "Phase": (snapshot) => withProblem(snapshot.phase, snapshot.problem),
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
  show("replicas", element("h2", "Controllers"), table(status.replicas, {
    "Name": (replica) => replica.name,
    "Role": (replica) => replica.role,
    "Lag": (replica) => (replica.role === "unreachable" ? "" : `${replica.lag ?? ""}`),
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
