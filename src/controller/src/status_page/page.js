// Polls status.json, and shows its verdict and its lists.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
/** Rows of a list until its button is pressed. */
const FIRST_ROWS = 10;
const FIRST_PROBLEMS = 5;

const search = /** @type {HTMLInputElement} */ (document.getElementById("search"));
/** @type {Set<string>} */
const expanded = new Set();
/** @type {any} */
let latest;
let timer = 0;
let requests = 0;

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
 * Refers to a problem that is listed at the top, which thousands of rows may share.
 * @type {(text: string, problem: string, problems: string[]) => string | Node[]}
 */
function withProblem(text, problem, problems) {
  if (!problem) return text;
  const number = problems.findIndex((listed) => listed.startsWith(problem)) + 1;
  return [box("affected", text, message("small", number ? `see problem ${number}` : problem))];
}

/** @type {(state: string, headline: string, ...details: Node[]) => void} */
function verdict(state, headline, ...details) {
  document.body.className = state;
  document.title = `rds-csi: ${headline}`;
  show("verdict", element("strong", headline), ...details);
}

/** @type {(status: any) => void} */
function renderVerdict({ problems, replicas, leads, health }) {
  const leader = replicas.find((replica) => replica.role === "leader");
  const note = leader && !leads
    ? [element("p", `Only the leader's page (${leader.name}) shows the health of all controllers and nodes, and I/O.`)] : [];
  if (problems.length === 0) {
    const isAllGood = Object.values(health).every(({ count, good_count }) => good_count === count);
    verdict(isAllGood ? "good" : "unknown", "No problem is known", ...note);
  } else {
    const shown = expanded.has("verdict") ? problems : problems.slice(0, FIRST_PROBLEMS);
    const rest = shown.length < problems.length ? [element("button", `Show ${problems.length - shown.length} more`)] : [];
    verdict("bad", counted(problems.length, "problem"), element("ol", ...shown.map((problem) => message("li", problem))), ...rest, ...note);
  }
}

/** @type {(status: any) => boolean} */
const hasNames = ({ appliances }) => appliances.some(({ name }) => name !== "default");

/** @type {(status: any) => void} */
function renderLists(status) {
  list("volumes", "Volumes", status.volumes, status.volume_count, {
    "Claim": (volume) => (volume.names ? [claim(volume.names), element("small", volume.id)] : volume.id),
    "VM": vms,
    ...(hasNames(status) ? { "Pool": (volume) => volume.appliance } : {}),
    "Size": (volume) => size(volume.size_bytes),
    "Used": (volume) => size(volume.written_bytes),
    "Phase": (volume) => withProblem(volume.phase, volume.problem, status.problems),
    "Attached to": (volume) => volume.attachments
      .map((one) => (one.phase === "Granted" ? one.node_id : `${one.node_id} (${one.phase})`)).join(", "),
  });
  list("migrations", "Migrations", status.migrations, status.migration_count, {
    "Claim": (migration) => claim(migration.names, migration.volume_id),
    "VM": vms,
    "Nodes": (migration) => `${migration.source_node_id} to ${migration.target_node_id}`,
    "State": (migration) => migration.outcome || migration.phase,
    "Decided by": ({ outcome, decided_by, evidence }) =>
      (decided_by && (outcome !== "success" || decided_by.startsWith("the reaper")) ? `${decided_by}: ${evidence}` : ""),
  });
  list("snapshots", "Snapshots", status.snapshots, status.snapshot_count, {
    "Of claim": (snapshot) => [claim(snapshot.names, snapshot.volume_id), element("small", snapshot.id)],
    "Name": ({ snapshot_names: names }) =>
      (names ? [`${names.namespace}/${names.name}`, element("small", names.vm_snapshot)] : ""),
    "VM": vms,
    "Taken": (snapshot) => (snapshot.taken_unix_ms ? new Date(snapshot.taken_unix_ms).toLocaleString() : ""),
    "Size": (snapshot) => size(snapshot.size_bytes),
    "Data": (snapshot) => size(snapshot.data_bytes),
    "Frees": (snapshot) => size(snapshot.frees_bytes),
    "Phase": (snapshot) => withProblem(snapshot.phase, snapshot.problem, status.problems),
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
  renderOverview(status);
  renderTraffic(status);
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
  (target.parentElement.id === "verdict" ? renderVerdict : renderLists)(latest);
});
refresh();
