// Shows status.json. All data becomes text nodes, never markup.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;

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

/** @type {(rows: object[], columns: Record<string, (row: any) => string>) => HTMLElement} */
function table(rows, columns) {
  if (rows.length === 0) return element("p", "None.");
  const cells = (row) => Object.entries(columns).map(([label, text]) => {
    const cell = element("td");
    cell.textContent = text(row);
    cell.dataset.label = label;
    return cell;
  });
  const head = element("tr", ...Object.keys(columns).map((label) => element("th", label)));
  return element("table", element("thead", head), element("tbody", ...rows.map((row) => element("tr", ...cells(row)))));
}

/** @type {(bytes: number) => string} */
function size(bytes) {
  const [unit, power] = bytes >= 2 ** 40 ? ["TiB", 40] : bytes >= 2 ** 30 ? ["GiB", 30] : ["MiB", 20];
  return `${Number((bytes / 2 ** power).toFixed(1))} ${unit}`;
}

/** @type {(state: string, headline: string, ...details: Node[]) => void} */
function verdict(state, headline, ...details) {
  document.body.className = state;
  document.title = `rds-csi: ${headline}`;
  show("verdict", element("strong", headline), ...details);
}

/** @type {(status: any) => void} */
function render(status) {
  const { problems, volumes, volume_count: count } = status;
  show("source", `As seen by ${status.name} in term ${status.term}, at ${new Date().toLocaleTimeString()}`);
  const leader = status.replicas.find((replica) => replica.role === "leader");
  const note = leader && !status.leads
    ? [element("p", `Only the leader's page (${leader.name}) shows a replica or an appliance that does not answer.`)] : [];
  if (problems.length === 0) {
    verdict("good", "No problem is known", ...note);
  } else {
    const headline = problems.length === 1 ? "1 problem" : `${problems.length} problems`;
    verdict("bad", headline, element("ul", ...problems.map((problem) => element("li", problem))), ...note);
  }
  show("replicas", element("h2", "Replicas"), table(status.replicas, {
    "Name": (replica) => replica.name,
    "Role": (replica) => replica.role,
    "Lag": (replica) => `${replica.lag ?? ""}`,
  }));
  const shown = volumes.length < count ? `${volumes.length} of ${count}, changing ones first` : count;
  show("volumes", element("h2", `Volumes (${shown})`), table(volumes, {
    "ID": (volume) => volume.id,
    "Size": (volume) => size(volume.size_bytes),
    "Phase": (volume) => volume.phase,
    "Attached to": (volume) => volume.attachments.map((one) => `${one.node_id} (${one.phase})`).join(", "),
  }));
  show("migrations", element("h2", "Migrations"), table(status.migrations, {
    "Volume": (migration) => migration.volume_id,
    "Nodes": (migration) => `${migration.source_node_id} to ${migration.target_node_id}`,
    "State": (migration) => migration.outcome || migration.phase,
    "Decided by": (migration) => migration.decided_by && `${migration.decided_by}: ${migration.evidence}`,
  }));
}

/** @type {() => Promise<void>} */
async function refresh() {
  try {
    const response = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    render(await response.json());
  } catch {
    verdict("stale", "The controller does not answer", element("p", "The data below is old. Is kubectl port-forward still running?"));
  }
  setTimeout(refresh, REFRESH_MS);
}

refresh();
