// Displays stored values. A value is an array with the fields of `Cell` in cells.py.

import { element, hex, isRawByte, userText } from "./dom.js";

const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/gs;
const MAX_INDENT = 40; // levels; bounds the size of deeply nested JSON
const encoder = new TextEncoder();

export const count = (number) => number.toLocaleString("en-US");

function bytesOf(text) {
  return [...text].flatMap((one) => (isRawByte(one.codePointAt(0)) ? one.codePointAt(0) & 0xff : [...encoder.encode(one)]));
}

// Renders a key, or the preview of a value in a list.
export function cell([kind, text, , end, size]) {
  if (kind === "null" || (kind === "text" && !size)) return element("i", { class: "null" }, text || "empty");
  const content = kind === "blob" ? element("span", { class: "mono escape" }, `x'${bytesOf(text).map(hex).join("")}'`) : userText(text, { class: `mono ${kind}` });
  return end < size ? element("span", {}, content, element("small", {}, `… ${count(size)} bytes`)) : content;
}

function dump([, text, start], width) {
  const [bytes, lines] = [bytesOf(text), []];
  for (let at = 0; at < bytes.length; at += width) {
    const row = bytes.slice(at, at + width);
    const letters = row.map((one) => (one > 31 && one < 127 ? String.fromCharCode(one) : "·")).join("");
    lines.push(`${(start + at).toString(16).padStart(5, "0")}  ${row.map(hex).join(" ").padEnd(3 * width)} ${letters}`);
  }
  return lines.join("\n");
}

function isJsonDocument(text) {
  try {
    return JSON.parse(text) instanceof Object;
  } catch {
    return false;
  }
}

// Changes only the space between tokens. Parsing would round numbers, and merge or reorder members.
function indented(text) {
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  const layOut = (token) => {
    const [opens, closes] = ["{[".includes(token), "}]".includes(token)];
    depth += opens - closes;
    return closes ? line() + token : opens || token === "," ? token + line() : token === ":" ? ": " : token;
  };
  const lines = document.createDocumentFragment();
  const parts = text.match(JSON_TOKEN).map(layOut).join("").split(/(\n *)/);
  parts.forEach((part, at) => lines.append(at % 2 ? part : userText(part)));
  return lines;
}

// Renders a value, or a part of it, with buttons for its forms. The first form is the stored one.
export function inForms(value) {
  const [kind, text, start, end, size] = value;
  const box = element("pre", { tabindex: 0, "aria-label": "Value" }, size ? "" : cell(value));
  if (!size) return box; // NULL, a number, or empty
  const Text = () => userText(text, {}, { multiline: true });
  const Hex = () => dump(value, matchMedia("(max-width: 48rem)").matches ? 8 : 16);
  const forms = kind === "blob" ? { Hex, Text } : { Text, Hex };
  if (end - start === size && isJsonDocument(text)) forms["Indented JSON"] = () => indented(text);
  const buttons = Object.entries(forms).map(([name, render]) => {
    const button = element("button", { type: "button" }, name);
    button.addEventListener("click", () => {
      box.replaceChildren(render());
      box.classList.toggle("dump", render === Hex);
      buttons.forEach((one) => one.setAttribute("aria-pressed", one === button));
    });
    return button;
  });
  buttons[0].click();
  return element("div", {}, element("div", { class: "forms", role: "group", "aria-label": "Show as" }, ...buttons), box);
}
