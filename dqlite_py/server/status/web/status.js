// The status page: polls the cluster overview and renders it.

import { element, fetchJson, userText, withCommands } from "./dom.js";
import { plot, timeRangeMin } from "./plot.js";
import { LOGIN } from "./session.js";
import { readUsage } from "./usage.js";

const REFRESH_MS = 15000;
const [verdict, details, summary, members, tiles, range, seen] = [
  "#verdict", "#details", "#summary", "#members", ".tiles", "#range", "#seen",
].map((selector) => document.querySelector(selector));
let updatedAt = "";
let verdictKey = "";
let largestConsumer; // the promise of a sentence; the keys are counted once while a quota finding lasts

const capitalize = (text) => text[0].toUpperCase() + text.slice(1);
const quantity = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

// A screen reader announces every change of the verdict, so an unchanged one is not replaced.
function setVerdict(severity, heading, ...children) {
  const parts = [element("h1", {}, heading), ...children];
  const key = JSON.stringify([severity, ...parts.map((part) => part.textContent)]);
  if (key === verdictKey) return;
  verdictKey = key;
  verdict.className = severity;
  verdict.replaceChildren(...parts);
}

// The overview needs no login, so it cannot name keys. The user's own usage report does.
function consumerNote() {
  const link = (text) => element("a", { href: "/status/data.html#usage" }, text);
  if (!sessionStorage.getItem(LOGIN)) return element("p", {}, link("Log in to see the largest consumer"));
  largestConsumer ??= readUsage().then(({ largest }) => largest, (error) => `The largest consumer is unknown (${error.message})`);
  const note = element("p", {}, link("Show usage"));
  largestConsumer.then((text) => text && note.prepend(userText(`${text}.`), " "));
  return note;
}

function finding({ what, remedy, severity, keyspace_quota: isAboutQuota }) {
  return element(
    "li",
    { class: severity },
    element("span", { class: "severity" }, capitalize(severity)),
    element("h2", {}, userText(what)),
    isAboutQuota ? consumerNote() : "",
    remedy && element("p", {}, ...withCommands(`${remedy}.`)),
  );
}

function drawVerdict(overview) {
  const { findings, cluster_id: clusterId, cluster_name: name } = overview;
  const leader = overview.members.find(({ role }) => role === "leader");
  const total = overview.members.length;
  const down = overview.members.filter(({ silent }) => silent).length;
  const size = down ? `${total - down} of ${total} members reachable` : quantity(total, "member");
  const leadership = leader ? ["Leader: ", userText(leader.name)] : ["No leader"];
  const id = userText(clusterId, { class: "mono" });
  const identity = name ? [userText(name), " · ID ", id] : [id];
  const facts = element("p", {}, "Cluster ", ...identity, ` · ${size} · `, ...leadership);
  document.title = `${findings.length ? `(${findings.length}) ` : ""}Cluster ${name || clusterId} · dqlite-py`;
  if (!findings.some((one) => one.keyspace_quota)) largestConsumer = undefined;
  if (!findings.length) return setVerdict("healthy", "Cluster is healthy", facts);
  const list = element("ul", { class: "findings" }, ...findings.map(finding));
  return setVerdict(findings[0].severity, `${quantity(findings.length, "problem")} found`, facts, list);
}

function figureCard(figure, className, ...children) {
  return element(
    "article",
    { class: figure.troubled ? `${className} wrong` : className },
    element("h3", {}, figure.name),
    element("p", { class: "value" }, figure.value),
    element("p", { class: "note" }, userText(figure.note)),
    ...children,
  );
}

function tile(figure, time) {
  const meter = { max: 100, value: Math.round(100 * figure.full), "aria-label": `${figure.name}: share in use` };
  const history = plot(figure, time, true) ?? element("p", { class: "note no-samples" }, "No samples yet");
  return figureCard(figure, "tile", figure.full === null ? "" : element("progress", meter), history);
}

function memberRow(figure, time) {
  return element(
    "div",
    { class: figure.troubled ? "row wrong" : "row" },
    element("dt", {}, figure.name),
    element("dd", {}, figure.value),
    element("dd", {}, plot(figure, time, false)),
  );
}

function memberCard(member, time) {
  const role = member.silent ? "unreachable" : member.role;
  const reason = member.silent || member.note;
  return element(
    "article",
    { class: `member ${role}` },
    element("h3", {}, userText(member.name), " ", element("span", { class: "role" }, capitalize(role))),
    element("p", { class: "note" }, userText([member.address, member.version].filter(Boolean).join(" · "))),
    reason && element("p", { class: "reason" }, reason),
    element("dl", {}, ...member.figures.map((figure) => memberRow(figure, time))),
  );
}

function draw(overview) {
  const plotted = overview.figures.filter(({ hour }) => hour.length);
  const unplotted = overview.figures.filter(({ hour }) => !hour.length);
  const rangeMin = timeRangeMin(plotted, overview.interval_s);
  const time = { endS: overview.at_s, intervalS: overview.interval_s, rangeMin };
  drawVerdict(overview);
  summary.replaceChildren(...unplotted.map((figure) => figureCard(figure, "fact")));
  members.replaceChildren(...overview.members.map((member) => memberCard(member, time)));
  tiles.replaceChildren(...plotted.map((figure) => tile(figure, time)));
  range.textContent = `Last ${rangeMin} minutes, sampled every ${overview.interval_s} s`;
  updatedAt = new Date(1000 * overview.at_s).toLocaleTimeString();
  seen.replaceChildren("Reported by ", userText(overview.seen_by), ` at ${updatedAt}`);
  details.hidden = false;
}

function drawFailure(error) {
  document.title = "No data · dqlite-py";
  if (error.status === 403) return setVerdict("critical", "Access denied", element("p", {}, `${error.message}.`));
  const age = updatedAt && `The data below is from ${updatedAt}. `;
  const advice = "Check that the server is running, or open the status page of another member.";
  return setVerdict("critical", "This server is not responding", element("p", {}, age, advice));
}

async function refresh() {
  try {
    draw(await fetchJson("/status/now"));
    document.body.classList.remove("stale");
  } catch (error) {
    console.error(error);
    document.body.classList.add("stale");
    drawFailure(error);
  }
}

async function run() {
  for (;;) {
    if (!document.hidden) await refresh();
    await new Promise((wake) => {
      setTimeout(wake, REFRESH_MS);
      document.addEventListener("visibilitychange", wake, { once: true });
    });
  }
}

run();
