// Requests for data that needs a login.

import { fetchJson } from "./dom.js";

export const LOGIN = "dqlite-py login"; // the key in sessionStorage, which is per tab and per port

export function read(what, parameters = {}, timeoutMs = undefined) {
  const headers = { authorization: sessionStorage.getItem(LOGIN) ?? "" };
  return fetchJson(`/status/data/${what}?${new URLSearchParams(parameters)}`, { headers }, timeoutMs);
}
