// Keeps the keyboard's place when the focused element disappears, as a button does after its action.

// The focus moves to the nearest element around the lost one, so Tab continues from there.
/** @param {HTMLElement} root */
export function keepFocusIn(root) {
  /** @type {any[]} */
  let path = [];
  root.addEventListener("focusin", (event) => {
    path = event.composedPath();
  });

  const restore = () => {
    if (document.activeElement !== document.body || !path.length || path[0].isConnected) return;
    const nearest = path.find((element) => element instanceof Element && element.isConnected && element.matches("dialog, li, section, main"));
    if (!(nearest instanceof HTMLElement)) return;
    nearest.tabIndex = -1;
    nearest.focus({ preventScroll: true });
  };
  new MutationObserver(restore).observe(root, { childList: true, subtree: true });
}
