// The read-only browser for keys and tables. The URL's fragment selects the view.

import { element, fetchJson, userText, withCommands } from "./dom.js";
import { LOGIN, logOut, read } from "./session.js";
import { readUsage, usage } from "./usage.js";
import { cell, count, inForms } from "./values.js";

const [places, shown, leave] = ["#places", "#shown", "#leave"].map((one) => document.querySelector(one));
let latestView = 0; // a slow response must not replace a later view, or follow a logout

const at = (where) => `#${new URLSearchParams(where)}`;
const refusal = (text) => element("p", { class: "refused", role: "alert" }, text);

// Removes all data from the page, and starts a new view so that pending responses are dropped.
function clear(...parts) {
  leave.hidden = true;
  places.replaceChildren();
  shown.replaceChildren(...parts);
  return ++latestView;
}

// --- logging in and out ---------------------------------------------------------------------------
function field(label, attributes) {
  return element("label", {}, label, element("input", { required: true, ...attributes }));
}

async function logIn() {
  sessionStorage.removeItem(LOGIN);
  const view = clear();
  const content = await fetchJson("/status/login").then(loginForm, (error) => refusal(`${error.message}.`));
  if (view !== latestView) return;
  shown.replaceChildren(content);
  content.querySelector("input")?.focus();
}

function loginForm({ users, closed }) {
  const why = users
    ? "Log in as a user of the cluster to browse the keys and databases that this user may read."
    : "Authentication is disabled, so log in with the cluster token. To print it, run `dqlite-py token` on a server.";
  const form = element(
    "form",
    { class: "login" },
    element("h1", {}, "Log in"),
    element("p", {}, ...withCommands(why)),
    ...(users
      ? [field("User", { name: "name", autocomplete: "username" }), field("Password", { name: "password", type: "password", autocomplete: "current-password" })]
      : [field("Cluster token", { name: "password", type: "password", autocomplete: "off" })]),
    refusal(closed),
    element("button", { class: "main" }, "Log in"),
  );
  if (closed) form.querySelectorAll("input, button").forEach((one) => (one.disabled = true));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const given = new FormData(form);
    try {
      const { login } = await fetchJson("/status/login", {
        method: "POST",
        headers: { "content-type": "application/json" },
        body: JSON.stringify({ name: given.get("name") ?? "", password: given.get("password") }),
      });
      sessionStorage.setItem(LOGIN, login);
      await show();
    } catch (error) {
      form.querySelector(".refused").textContent = `${error.message}.`;
    }
  });
  return form;
}

leave.addEventListener("click", async () => {
  const view = clear(element("h1", {}, "Logging out…"));
  try {
    await logOut();
    if (view === latestView) await logIn();
  } catch (error) {
    if (view !== latestView) return;
    shown.replaceChildren(refusal(`The logout is not confirmed, so only this tab is logged out: ${error.message}.`));
    leave.hidden = false;
  }
});

// --- pages ----------------------------------------------------------------------------------------
function table(label, heads, rows, kind) {
  const head = element("tr", {}, ...heads.map((one) => element("th", { scope: "col" }, userText(one))));
  return element(
    "div",
    { class: "scroll", tabindex: 0, role: "region", "aria-label": label },
    element("table", { class: kind }, element("thead", {}, head), element("tbody", {}, ...rows)),
  );
}

const line = (...cells) => element("tr", {}, ...cells.map((one) => element("td", {}, one)));
const note = (...parts) => element("p", { class: "note" }, ...parts);
const link = (where, ...parts) => element("a", { href: at(where) }, ...parts);
const only = (where, ...names) => Object.fromEntries(Object.entries(where).filter(([name]) => names.includes(name)));

function facts(texts) {
  const fact = ([name, text]) => element("div", {}, element("dt", {}, name), element("dd", {}, text));
  return element("dl", { class: "facts" }, ...Object.entries(texts).map(fact));
}

// Shows a position, and links to the adjacent pages. `previous` and `next` are values for the URL's `parameter`.
function pager(position, where, parameter, { previous, next }) {
  const step = (value, rel, text) => (value === null ? "" : element("a", { href: at({ ...where, [parameter]: value }), rel }, text));
  return element("nav", { class: "pager", "aria-label": "Position" }, element("span", {}, position), step(previous, "prev", "Previous"), step(next, "next", "Next"));
}

function span(noun, skipped, length, total) {
  if (!length) return `No more ${noun.toLowerCase()}`;
  return `${noun} ${count(skipped + 1)}–${count(skipped + length)}${total === undefined ? "" : ` of ${count(total)}`}`;
}

// Shows a value. A long one comes in parts, and `where.parts` lists the first byte of each part so far.
function valueParts(value, where) {
  const [, , start, end, size] = value;
  const starts = (where.parts ?? "0").split(",");
  const adjacent = { previous: starts.slice(0, -1).join() || null, next: end < size ? [...starts, end].join() : null };
  return [end - start < size ? pager(span("Bytes", start, end - start, size), where, "parts", adjacent) : "", inForms(value)];
}

const partStart = ({ parts = "0" }) => parts.split(",").at(-1);

function searchForm(prefix) {
  const form = element("form", { role: "search", class: "search" }, field("Key prefix", { name: "prefix", value: prefix, required: false, autocomplete: "off", autocapitalize: "off", spellcheck: "false" }), element("button", {}, "Search"));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    go(at({ prefix: new FormData(form).get("prefix") }));
  });
  return form;
}

function keys(found, where) {
  const lines = found.keys.map(({ id, key, value, revision }) =>
    line(link({ ...where, key: id }, cell(key)), link({ ...where, key: id }, cell(value)), `${revision}`),
  );
  const position = () => (found.total ? pager(span("Keys", found.skipped, lines.length, found.total), where, "from", found) : "");
  return [
    element("h1", {}, "etcd keys"),
    searchForm(where.prefix ?? ""),
    found.restricted ? note("Keys that you may not read are hidden.") : "",
    position() || element("p", {}, "No keys found."),
    ...(lines.length ? [table("Keys", ["Key", "Value", "Revision"], lines, "keys"), found.next === null ? "" : position()] : []),
  ];
}

function keyValue(found, where) {
  return [
    element("h1", { class: "name" }, cell(found.key)),
    facts({ Size: `${count(found.value[4])} bytes`, Created: `revision ${found.created}`, Modified: `revision ${found.modified}`, Version: `${found.version}`, Lease: found.lease || "none" }),
    ...valueParts(found.value, where),
  ];
}

function tables(found, { database }) {
  const links = found.tables.map((name) => element("li", {}, link({ database, table: name }, userText(name))));
  return [element("h1", { class: "name" }, userText(database)), links.length ? element("ul", { class: "tables" }, ...links) : element("p", {}, "This database has no tables.")];
}

function rows(found, where) {
  const { columns, skipped } = found;
  const lines = found.rows.map(({ cells, id }, row) =>
    line(...cells.map((value, index) => link({ ...where, row: skipped + row, id, column: columns[index] }, cell(value)))),
  );
  const total = found.next === null ? skipped + lines.length : undefined; // counting would read the whole table
  const position = () => (total === 0 ? "" : pager(span("Rows", skipped, lines.length, total), where, "skip", found));
  return [
    element("h1", { class: "name" }, userText(where.table)),
    found.of > columns.length ? note(`Showing the first ${columns.length} of ${found.of} columns.`) : "",
    position() || element("p", {}, "This table has no rows."),
    ...(lines.length ? [table(where.table, columns, lines), found.next === null ? "" : position()] : []),
  ];
}

function tableCell({ value }, where) {
  const size = value[4] ? { Size: `${count(value[4])} bytes` } : {};
  return [
    element("h1", { class: "name" }, userText(where.column)),
    facts({ Table: userText(where.table), Row: count(Number(where.row) + 1), Type: value[0], ...size }),
    ...valueParts(value, where),
  ];
}

// Returns how to read and to draw the view that the URL selects, and the text and target of its link back.
function viewAt(where) {
  const reading = (what) => () => read(what, { ...where, start: partStart(where) });
  if ("usage" in where) return [() => readUsage(where.usage), usage, where.usage && ["all usage", { usage: "" }]];
  if ("key" in where) return [reading("value"), keyValue, ["the keys", { prefix: "", ...only(where, "prefix", "from") }]];
  if ("column" in where) return [reading("cell"), tableCell, ["the rows", only(where, "database", "table", "skip")]];
  if ("table" in where) return [reading("rows"), rows, ["the tables", only(where, "database")]];
  if (where.database) return [reading("tables"), tables];
  return [reading("keys"), keys, where.prefix && ["all keys", { prefix: "" }]];
}

async function drawDatabaseLinks(where, view) {
  const tab = (text, target, isHere) => element("a", { href: at(target), "aria-current": isHere && "true" }, text);
  const { databases } = await read("databases");
  const tabs = databases.map((name) => tab(userText(name), { database: name }, name === where.database));
  if (view === latestView) places.replaceChildren(tab("etcd keys", { prefix: "" }, !where.database), ...tabs);
}

const staleNotice = () =>
  element("p", { class: "notice warning", role: "status" }, "This data may be stale. It is this server's own copy, and the cluster did not confirm that it is current. See the ", element("a", { href: "/" }, "status page"), ".");

async function show() {
  const where = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  const view = ++latestView;
  const isUsage = "usage" in where;
  document.title = `${isUsage ? "Usage" : "Data browser"} · dqlite-py`;
  for (const tab of document.querySelectorAll("header nav a[href*=data]")) {
    tab.ariaCurrent = Boolean(tab.hash) === isUsage ? "page" : null;
  }
  if (!sessionStorage.getItem(LOGIN)) return logIn();
  leave.hidden = false;
  const [fetchData, draw, parent] = viewAt(where);
  const back = parent ? element("a", { href: at(parent[1]), class: "back" }, `Back to ${parent[0]}`) : "";
  try {
    if (isUsage) shown.replaceChildren(element("h1", {}, "Counting keys…"));
    const [found] = await Promise.all([fetchData(), isUsage ? places.replaceChildren() : drawDatabaseLinks(where, view)]);
    if (view === latestView) shown.replaceChildren(found.stale ? staleNotice() : "", back, ...draw(found, where));
  } catch (error) {
    if (view !== latestView) return undefined;
    if (error.status === 401) await logIn();
    else shown.replaceChildren(back, refusal(`${error.message}.`));
  }
  return undefined;
}

async function navigate() {
  await show();
  const heading = shown.querySelector("h1");
  heading?.setAttribute("tabindex", -1); // lets a screen reader announce the new view
  heading?.focus();
}

// Opens a view. The browser reports no change if it is the current one, which must still be read again.
function go(hash) {
  if (hash === location.hash) navigate();
  else location.hash = hash;
}

addEventListener("hashchange", navigate);
addEventListener("click", ({ target }) => {
  if (location.hash && target.closest("a")?.href === location.href) navigate();
});
show();
