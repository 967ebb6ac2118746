// The page: header, footer, and the view that the URL names, or the form to sign in.

import { html, render, useEffect, useErrorBoundary, useRef, useState } from "../vendor/preact.js";
import { Now } from "../views/now.js";
import { SignIn } from "../views/signing.js";
import { hasNoFunctions, hasOnlyFunctions, learnWho, lostSince, me, readThemes, signOut } from "./api.js";
import { keepFocusIn } from "./focus.js";
import { staleParts } from "./live.js";
import { Act, Announcements, Failure, NoPage } from "./parts.js";
import { go, href, route } from "./routing.js";
import { useStore } from "./store.js";
import { showsExact, timeOfDay } from "./time.js";

// Views that are loaded after the first view, or when they are opened.
/** @type {Map<string, [title: string, load: () => Promise<{ default: () => any }>]>} */
const VIEWS = new Map([
  ["functions", ["Functions", () => import("../views/functions.js")]],
  ["runs", ["Runs", () => import("../views/runs.js")]],
  ["questions", ["Questions", () => import("../views/questions.js")]],
  ["themes", ["Themes", () => import("../views/themes.js")]],
  ["sessions", ["Sessions", () => import("../views/sessions.js")]],
  ["events", ["Events", () => import("../views/events.js")]],
  ["messages", ["Parked messages", () => import("../views/parked-messages.js")]],
]);

// The views that this cluster has little use for. Their links are in the footer.
function useSecondaryViews() {
  const hasOnly = useStore(hasOnlyFunctions);
  const hasNone = useStore(hasNoFunctions);
  if (hasOnly) return ["themes", "sessions", "events", "messages"];
  return hasNone ? ["functions", "runs", "questions", "messages"] : ["messages"];
}

const link = (name, place) => html`<a href=${href(name ? [name] : [])}
  aria-current=${place === name ? "page" : undefined}>${VIEWS.get(name)?.[0] ?? "Now"}</a>`;

function Head({ place, isIn }) {
  const secondary = useSecondaryViews();
  const names = ["", ...VIEWS.keys()].filter((one) => !secondary.includes(one));
  return html`<header>
    <a class="skip" href="#main" onClick=${skip}>Skip to content</a>
    <a class="brand" href=${href([])}><img src="console/app/icon.svg" alt="" width="24"
      height="24" />Ritornello</a>
    ${
      isIn &&
      html`<nav aria-label="Views">${names.map((one) => link(one, place))}</nav>
      <${Search} />`
    }
  </header>`;
}

function skip(event) {
  event.preventDefault();
  document.getElementById("main")?.focus();
}

function Search() {
  const field = useRef();
  const hint = useStore(hasNoFunctions) ? "Key or id" : "Key, id or argument";
  useEffect(() => {
    const press = (event) => {
      const isWriting = event.target.closest("input, textarea, select, dialog");
      if (event.key !== "/" || isWriting || event.ctrlKey || event.metaKey || event.altKey) return;
      event.preventDefault();
      field.current.focus();
    };
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, []);
  const find = (event) => {
    event.preventDefault();
    const text = field.current.value.trim();
    if (text) go(["sessions"], { find: text });
    field.current.value = "";
  };
  return html`<form class="search" role="search" onSubmit=${find}>
    <input ref=${field} type="search" placeholder=${hint}
      aria-label="Find by id, group, argument, or a part of the key"
      aria-keyshortcuts="/" autocomplete="off" spellcheck="false" />
    <kbd aria-hidden="true">/</kbd>
  </form>`;
}

// Why the page may be out of date. Undefined if it is current.
function useStaleness() {
  const since = useStore(lostSince);
  const parts = useStore(staleParts);
  if (since) return `The node has not responded since ${timeOfDay(since)}. This page is out of date, and reconnects automatically.`;
  const [oldest] = parts.toSorted((a, b) => a.loadedMs - b.loadedMs);
  return oldest && `Data on this page is from ${timeOfDay(oldest.loadedMs)}, and cannot be reloaded. ${oldest.error.detail ?? ""}`;
}

function View({ parts }) {
  const name = parts[0] ?? "";
  const [loaded, setLoaded] = useState(/** @type {any} */ ({}));
  const [defect] = useErrorBoundary((error) => console.error(error));
  useEffect(() => {
    const [, load] = VIEWS.get(name) ?? [];
    load?.().then(
      (module) => setLoaded({ name, Found: module.default }),
      () =>
        setLoaded({
          name,
          error: { detail: "Part of this page could not be loaded. Reload the page." },
        }),
    );
  }, [name]);
  useEffect(() => {
    document.title = name
      ? `${parts.slice(1).join("/") || VIEWS.get(name)?.[0] || "No such page"} · Ritornello`
      : "Ritornello";
  }, []);
  if (defect) return html`<${Failure} error=${defect} />`;
  if (!name) return html`<${Now} />`;
  if (!VIEWS.has(name)) return html`<${NoPage} />`;
  if (loaded.name !== name) return null;
  return loaded.error ? html`<${Failure} error=${loaded.error} />` : html`<${loaded.Found} />`;
}

function Foot() {
  const who = useStore(me);
  const isExact = useStore(showsExact);
  const secondary = useSecondaryViews();
  return html`<footer>
    <label><input type="checkbox" checked=${isExact}
      onChange=${() => showsExact.set(!isExact)} /> Exact times</label>
    ${who?.scope && secondary.map((one) => link(one))}
    <a href="openapi.json">API</a>
    ${
      who?.wants_token &&
      who.scope &&
      html`<span>Signed in as <b>${who.name}</b> (${who.scope})</span>
      ${!who.is_person && html`<${Act} kind="quiet" act=${signOut}>Sign out<//>`}`
    }
  </footer>`;
}

function Page() {
  const { parts } = useStore(route);
  const who = useStore(me);
  const staleness = useStaleness();
  const [error, setError] = useState();
  const main = useRef();
  const isFirst = useRef(true);
  useEffect(() => {
    let timer;
    const ask = () =>
      learnWho().then(
        () => setError(),
        (found) => {
          setError(found);
          timer = setTimeout(ask, 1000);
        },
      );
    ask();
    return () => clearTimeout(timer);
  }, []);
  // The first view reads the themes itself.
  useEffect(() => void (who?.scope && parts.length && readThemes().catch(() => {})), [who]);
  const place = parts.join("/");
  useEffect(() => {
    // So that a screen reader announces the new view.
    if (!isFirst.current) main.current.focus({ preventScroll: true });
    isFirst.current = false;
    scrollTo(0, 0);
  }, [place]);
  return html`<${Head} place=${parts[0] ?? ""} isIn=${Boolean(who?.scope)} />
    <main id="main" class=${staleness && "stale"} ref=${main} tabindex="-1">
      ${!who?.scope && error && html`<${Failure} error=${error} />`}
      ${
        who &&
        (who.scope
          ? html`<${View} key=${parts.join("/")}
        parts=${parts} />`
          : html`<${SignIn} />`)
      }
    </main>
    <${Foot} />
    <div class="lost" role="status">${staleness && html`<p>${staleness}</p>`}</div>
    <${Announcements} />`;
}

const root = /** @type {HTMLElement} */ (document.querySelector("#app"));
render(html`<${Page} />`, root);
keepFocusIn(root);

// Load the other views early, because the node may be restarting when they are opened.
addEventListener("load", () => {
  for (const [, load] of VIEWS.values()) load().catch(() => {});
});
