// All data from the cluster enters the page through these functions, as text and never as markup.

export function element(name, attributes = {}, ...children) {
  const node = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) node.setAttribute(key, value === true ? "" : value);
  }
  node.append(...children.filter((one) => one !== undefined && one !== ""));
  return node;
}

// Characters that are invisible, look like a space, or change the direction of text. A lone surrogate
// stands for a byte that is not UTF-8.
const HIDDEN = /(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}\u2800]/u;
// Spaces that are easy to miss or to miscount.
const SPACES = /^ +| +$| {2,}/mu;
// A combining accent, which can look the same as part of an accented letter.
const ACCENT = /\p{M}/u;
const SPECIAL = new RegExp(`(${SPACES.source})|(${HIDDEN.source})|${ACCENT.source}`, "gmu");
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const LAYOUT = { "\n": "newline", "\t": "tab" };

export const hex = (byte) => byte.toString(16).padStart(2, "0");
export const isRawByte = (code) => code >= 0xdc80 && code <= 0xdcff;

function escaped(character) {
  const code = character.codePointAt(0);
  return ESCAPES[character] ?? (code < 0x80 || isRawByte(code) ? `\\x${hex(code & 0xff)}` : `\\u{${code.toString(16)}}`);
}

// Renders a user's text so that different texts look different. Escapes are highlighted, which tells
// them from a stored backslash. With `multiline`, newlines and tabs are marked instead of escaped.
export function userText(text, attributes = {}, { multiline = false } = {}) {
  const node = element("bdi", attributes);
  let done = 0;
  for (const { 0: found, 1: spaces, 2: hidden, index } of text.matchAll(SPECIAL)) {
    const accented = text.slice(Math.max(0, index - 1), index) + found;
    if (!spaces && !hidden && accented === accented.normalize()) continue;
    const mark = spaces ? "spaces" : multiline && LAYOUT[found];
    if (index > done) node.append(text.slice(done, index));
    if (!mark && node.lastChild?.className === "escape") node.lastChild.firstChild.appendData(escaped(found));
    else node.append(element("span", { class: mark || "escape" }, mark ? found : escaped(found)));
    done = index + found.length;
  }
  node.append(text.slice(done));
  return node;
}

// Renders one of our own messages, in which backticks mark commands.
export function withCommands(text) {
  return text.split("`").map((part, at) => (at % 2 ? element("code", {}, part) : part));
}

export async function fetchJson(path, options = {}, timeoutMs = 15000) {
  const unreachable = () => Promise.reject(new Error("the server did not respond. Check that it is running, and try again"));
  const response = await fetch(path, { ...options, signal: AbortSignal.timeout(timeoutMs) }).catch(unreachable);
  const body = await response.json().catch(() => ({ error: `the server's response (HTTP ${response.status}) is unreadable. Try again` }));
  if (!response.ok || body.error) throw Object.assign(new Error(body.error), { status: response.status });
  return body;
}
