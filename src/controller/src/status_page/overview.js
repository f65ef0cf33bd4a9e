// The health of pools, controllers and nodes, and a card for each pool.
"use strict";

/** @typedef {{level: "bad" | "warning" | "unknown" | "good", name: string, state: string}} Member */
/** @typedef {{count: number, good_count: number, members: Member[]}} Group Its worst member comes first. */

const MEMBERS_SHOWN = 5;

/** @type {(member: Member) => HTMLElement} */
const describeMember = ({ level, name, state }) => box(`member ${level}`, element("span", name), element("span", state));

/** @type {(id: string, title: string, group: Group) => HTMLElement} */
function describeGroup(id, title, { count, good_count, members }) {
  const level = members[0]?.level ?? "unknown";
  const known = level === "unknown" ? `${count - good_count} of ${count} unknown` : `${good_count} of ${count} healthy`;
  const rest = count > MEMBERS_SHOWN ? [element("small", `and ${count - MEMBERS_SHOWN} more`)] : [];
  const head = box("head", element("h2", title), element("strong", count ? known : "none yet"));
  return Object.assign(box(`card group ${level}`, head, ...members.slice(0, MEMBERS_SHOWN).map(describeMember), ...rest), { id });
}

/** @type {(server: any) => Member["level"]} */
function levelOfSide({ role, copy, link, is_serving, problem }) {
  if (!link || copy === "failed" || (role === "primary" && !is_serving)) return "bad";
  if (role === "unknown" || copy === "unknown") return "unknown";
  return copy === "current" && !problem ? "good" : "warning";
}

/** @type {(server: any) => HTMLElement} */
function describeSide(server) {
  const { address, role, copy, link, is_serving, differing_bytes, problem } = server;
  return box("side",
    describeMember({ level: levelOfSide(server), name: address, state: is_serving ? `${role}, serves` : role }),
    element("p", `Copy: ${copy}. Link: ${link || "no answer"}.${differing_bytes ? ` To copy: ${size(differing_bytes)}.` : ""}`),
    message("small", problem ?? ""));
}

/** @type {(pair: any) => HTMLElement[]} */
function describePair({ servers, current_copies, automatic_takeover, verification }) {
  const result = verification?.differing_bytes ? `differed in ${size(verification.differing_bytes)}` : "were equal";
  const verified = verification ? ` The copies ${result} on ${new Date(Date.now() - verification.age_ms).toLocaleDateString()}.` : "";
  return [
    box("sides", ...servers.map(describeSide)),
    element("p", `Current copies: ${current_copies} of 2. Automatic takeover is ${automatic_takeover ? "on" : "off"}.${verified}`)];
}

/** @type {(space: any, closed: boolean) => string} */
function describeRoom({ available_bytes, available_preallocated_bytes, disabled_by }, closed) {
  if (closed) return "The pool is closed, and gets no new volumes.";
  if (disabled_by) return "The pool gets no new volumes until its problem is solved.";
  const [thin, preallocated] = [available_bytes, available_preallocated_bytes ?? available_bytes].map(size);
  return `New volumes can get ${thin}${preallocated === thin ? "" : `, and preallocated ones ${preallocated}`}.`;
}

/** @type {(space: any) => HTMLElement[]} */
function describeOvercommit({ free_bytes, writable_bytes }) {
  if (writable_bytes === null || free_bytes <= writable_bytes) return [];
  return [element("p", `The pool is overcommitted: its disk has room for ${size(writable_bytes)} of new data.`)];
}

/** @type {(space: any) => string} */
function describeTrash({ trash_volumes: count, trash_bytes: bytes, trash_held_bytes: held }) {
  if (count === null) return "It has no trash: a deletion is final, unless a class on RouterOS has trashSeconds.";
  if (count === 0) return "The trash is empty.";
  const content = `The trash has ${counted(count, "item")} with ${size(bytes)}`;
  return held ? `${content}, of which ${size(held)} is held and not free.` : `${content}, which counts as free.`;
}

/** @type {(space: any, closed: boolean) => HTMLElement[]} */
function describeSpace(space, closed) {
  if (!space) return [element("p", "It does not answer, so its space is unknown.")];
  const { total_bytes, volume_bytes, snapshot_bytes } = space;
  const value = (volume_bytes + snapshot_bytes) / (total_bytes || 1);
  const assigned = `Of ${size(total_bytes)}, volumes have ${size(volume_bytes)} and snapshots ${size(snapshot_bytes)}.`;
  return [
    Object.assign(element("meter"), { max: 1, high: 0.85, optimum: 0, value, ariaLabel: "Assigned space" }),
    element("p", `${assigned} ${describeRoom(space, closed)} ${describeTrash(space)}`),
    ...describeOvercommit(space)];
}

/** @type {(pool: any) => HTMLElement} */
function describePool({ name, kind, address, space, closed, pair, version, volumes }) {
  const type = pair ? "Mirrored pair" : kind === "linux" ? "Linux server" : "RouterOS";
  const facts = [`${type} ${address}`, counted(volumes, "volume"), ...(version === null ? [] : [`version ${release(version)}`])];
  return box("card",
    box("head", element("h2", `Pool ${name}`), element("small", facts.join(", "))),
    ...describeSpace(space, closed),
    ...(pair ? describePair(pair) : []));
}

/** @type {(status: any) => void} */
function renderOverview({ health, appliances, replicas }) {
  const controllers = health.controllers.members.map((member) => {
    const { lag, role } = replicas.find(({ name }) => name === member.name);
    return lag && role !== "unreachable" ? { ...member, state: `${member.state}, lag ${lag}` } : member;
  });
  show("health",
    describeGroup("pool-health", "Pools", health.pools),
    describeGroup("controller-health", "Controllers", { ...health.controllers, members: controllers }),
    describeGroup("node-health", "Nodes", health.nodes));
  show("pools", ...appliances.map(describePool));
}
