// All data from the cluster enters the page through these functions, as text and never as markup.

export function element(name, attributes = {}, ...children) {
  const node = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) node.setAttribute(key, value === true ? "" : value);
  }
  node.append(...children.filter((one) => one !== undefined && one !== ""));
  return node;
}

// Characters that are invisible or change the direction of text.
const HIDDEN = /[\p{Cc}\p{Cf}\p{Cs}\p{Co}\p{Cn}\u2028\u2029]/gu;

// Renders a user's text on one line, with every invisible character escaped.
export function userText(text, attributes = {}) {
  const shown = text.replace(HIDDEN, (one) => `\\u{${one.codePointAt(0).toString(16)}}`);
  return element("bdi", attributes, shown);
}

// Renders one of our own messages, in which backticks mark commands.
export function withCommands(text) {
  return text.split("`").map((part, at) => (at % 2 ? element("code", {}, part) : part));
}

export async function fetchJson(path, options = {}, timeoutMs = 15000) {
  const response = await fetch(path, { ...options, signal: AbortSignal.timeout(timeoutMs) });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
  return body;
}
