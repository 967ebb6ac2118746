// The fragment of the URL names the view and its filters: #/sessions?theme=ship&phase=parked
// So a link to a view can be shared, survives a reload, and works under any path.

import { store } from "./store.js";

function read() {
  const [place = "", query = ""] = location.hash.replace(/^#\/?/, "").split("?", 2);
  const parts = place.split("/").filter(Boolean).map(decoded);
  return { parts, query: Object.fromEntries(new URLSearchParams(query)) };
}

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

export const route = store(read());

let shownHash = location.hash;

function follow() {
  if (location.hash === shownHash) return;
  shownHash = location.hash;
  route.set(read());
}
addEventListener("hashchange", follow);

// The link to a view: href(["themes", "ship"], { phase: "parked" })
export function href(parts, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value || value === 0);
  const text = new URLSearchParams(given).toString();
  return `#/${parts.map(encodeURIComponent).join("/")}${text && `?${text}`}`;
}

export function go(parts, query) {
  location.hash = href(parts, query);
  follow();
}

// Change the address without a new entry in the browser's history.
export function refine(parts, query) {
  history.replaceState(null, "", href(parts, query));
  follow();
}
