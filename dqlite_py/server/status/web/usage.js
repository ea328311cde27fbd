// The usage report, as tables with a bar for each row's live data and history.

import { element, userText } from "./dom.js";
import { measure } from "./plot.js";
import { read } from "./session.js";
import { count } from "./values.js";

const TIMEOUT_MS = 300000;
const size = (bytes) => measure(bytes, "bytes");
const bytesOf = (row) => row.live_bytes + row.history_bytes;

// The prefix is hexadecimal, because keys need not be text.
export const readUsage = (prefix = "") => read("usage", { prefix }, TIMEOUT_MS);

function bar(row, largest) {
  const parts = ["live", "history"].map((kind) => {
    const part = element("span", { class: kind });
    part.style.width = `${(100 * row[`${kind}_bytes`]) / largest}%`;
    return part;
  });
  return element("div", { class: "bar", "aria-hidden": "true" }, ...parts);
}

function ranking(heading, { rows, others, exact }, label) {
  if (!rows.length) return "";
  const all = others ? [...rows, others] : rows;
  const largest = Math.max(...all.map(bytesOf));
  const line = (row) => {
    const figures = [count(row.keys), size(row.live_bytes), size(row.history_bytes), count(row.recent_writes)];
    const name = element("th", { scope: "row" }, row === others ? element("i", {}, "Others") : label(row), bar(row, largest));
    return element("tr", {}, name, ...figures.map((text) => element("td", {}, text)));
  };
  const heads = [heading, "Keys", "Live data", "History", "Writes"].map((text) => element("th", { scope: "col" }, text));
  const caption = exact ? "" : element("caption", { class: "note" }, "These rows are lower bounds, because there are too many. Select a prefix.");
  return element(
    "div",
    { class: "scroll usage", tabindex: 0, role: "region", "aria-label": `Usage by ${heading.toLowerCase()}` },
    element("table", {}, caption, element("thead", {}, element("tr", {}, ...heads)), element("tbody", {}, ...all.map(line))),
  );
}

export function usage(report, { usage: prefix }) {
  const { total } = report;
  const fact = (name, text, kind) => element("div", {}, element("dt", { class: kind }, name), element("dd", {}, text));
  const named = ({ name }) => (name ? userText(name) : element("i", {}, "Cluster-scoped"));
  const linked = ({ name, name_hex: hex }) => {
    const text = userText(name, { class: "mono" });
    return /[/:_.|-]$/.test(name) && hex !== prefix ? element("a", { href: `#usage=${hex}` }, text) : text;
  };
  return [
    element("h1", { class: "name" }, ...(prefix ? ["Usage of ", userText(report.prefix, { class: "mono" })] : ["Keyspace usage"])),
    element(
      "dl",
      { class: "facts" },
      fact("Keys", count(total.keys)),
      fact("Live data", size(total.live_bytes), "legend live"),
      fact("History", size(total.history_bytes), "legend history"),
      fact("Writes", `${count(total.recent_writes)} since revision ${report.recent_after_revision}`),
    ),
    element("p", {}, userText(`${report.largest || "No keys found"}.`)),
    report.restricted ? element("p", { class: "note" }, "Keys that you may not read are not counted.") : "",
    ranking("Kind", report.kinds, named),
    ranking("Namespace", report.namespaces, named),
    ranking("Prefix", report.prefixes, linked),
  ];
}
