// Requests for data that needs a login.

import { fetchJson } from "./dom.js";

export const LOGIN = "dqlite-py login"; // the key in sessionStorage, which is per tab and per port

let endingSession = ""; // kept for a retry, in case the server does not confirm the logout

// Forgets the session at once, and then ends it on the server. Rejects unless the server confirms that.
export async function logOut() {
  endingSession = sessionStorage.getItem(LOGIN) ?? endingSession;
  sessionStorage.removeItem(LOGIN);
  try {
    // With keepalive, the request is sent even if the user closes the tab.
    await fetchJson("/status/login", { method: "DELETE", headers: { authorization: endingSession }, keepalive: true });
  } catch (error) {
    if (error.status !== 401) throw error; // 401 means that the session has already ended
  }
}

export function read(what, parameters = {}, timeoutMs = undefined) {
  const headers = { authorization: sessionStorage.getItem(LOGIN) ?? "" };
  return fetchJson(`/status/data/${what}?${new URLSearchParams(parameters)}`, { headers }, timeoutMs);
}
