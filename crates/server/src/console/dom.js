// Builds elements without parsing markup, so text can never become HTML. A small reconciler keeps the focus
// while the page is redrawn every second.

const SVG = "http://www.w3.org/2000/svg";
const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onkeydown", "onpointermove", "onpointerleave", "ontoggle"];

/** An HTML element. `props`: attributes, `on...` handlers, `style` as an object, `key` for lists. */
export function h(tag, props, ...children) {
  return fill(document.createElement(tag), props, children);
}

/** An SVG element. */
export function s(tag, props, ...children) {
  return fill(document.createElementNS(SVG, tag), props, children);
}

function fill(element, props, children) {
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element[name] = value;
    else if (name === "key") element.dataset.key = value;
    else if (name === "style") for (const [k, v] of Object.entries(value)) element.style.setProperty(k, v);
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  append(element, children);
  return element;
}

/** Spells out the characters that would reverse the text around them. An editor's text stays as it is. */
function plain(element, text) {
  if (element.tagName === "TEXTAREA") return text;
  return text.replace(/[\u202a-\u202e\u2066-\u2069]/g, (mark) => `\\u${mark.charCodeAt(0).toString(16)}`);
}

function append(element, children) {
  for (const child of children) {
    if (child === undefined || child === null || child === false || child === "") continue;
    if (Array.isArray(child)) append(element, child);
    else element.append(child instanceof Node ? child : document.createTextNode(plain(element, String(child))));
  }
}

/** Updates the children of `target` to match `children` with few DOM changes. */
export function draw(target, ...children) {
  const next = document.createElement("div");
  append(next, children);
  const focused = document.activeElement;
  reconcile(target, next);
  // Moving a row in the DOM drops its focus, so restore it.
  if (focused !== document.activeElement && focused?.isConnected) focused.focus({ preventScroll: true });
}

function reconcile(target, next) {
  const wanted = [...next.childNodes];
  const keys = new Set(wanted.map((node) => node.dataset?.key).filter(Boolean));
  const keyed = new Map();
  for (const child of [...target.childNodes]) {
    const key = child.dataset?.key;
    if (key && keys.has(key)) keyed.set(key, child);
    else if (key) child.remove();
  }
  let at = target.firstChild;
  for (const node of wanted) {
    const key = node.dataset?.key;
    let old = key ? keyed.get(key) : at;
    if (!key && old?.dataset?.key) old = undefined;
    if (old && same(old, node)) {
      if (old !== at) target.insertBefore(old, at);
      else at = at.nextSibling;
      morph(old, node);
    } else {
      target.insertBefore(node, at);
    }
  }
  while (at) {
    const gone = at;
    at = at.nextSibling;
    gone.remove();
  }
}

function same(a, b) {
  return a.nodeType === b.nodeType && a.nodeName === b.nodeName && a.dataset?.key === b.dataset?.key;
}

function morph(old, node) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  // An element with `data-keep` manages its own content.
  if (old.nodeType !== Node.ELEMENT_NODE || old.dataset.keep !== undefined) return;
  for (const { name } of [...old.attributes]) {
    if (name !== "style" && name !== "open" && !node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of [...node.attributes]) {
    if (name !== "style" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== node.style.cssText) old.style.cssText = node.style.cssText;
  for (const handler of HANDLERS) {
    if (old[handler] !== node[handler]) old[handler] = node[handler];
  }
  if (old.tagName !== "TEXTAREA") reconcile(old, node);
}

const OWN_MS = 5_000;
let ownUntil = 0;
let waiting;

/** Sends text to screen readers only. */
export function say(text) {
  document.getElementById("announcement").textContent = text;
  ownUntil = Date.now() + OWN_MS;
}

/** Like `say`, for background events. It waits until feedback on the user's own action has been read out. */
export function announce(text) {
  clearTimeout(waiting);
  const wait = ownUntil - Date.now();
  if (wait > 0) waiting = setTimeout(announce, wait, text);
  else document.getElementById("announcement").textContent = text;
}

/** Cancels the dialogs that are open. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.dispatchEvent(new Event("cancel"));
}

/** Opens a dialog. Resolves to the value that `body` passes to `done`, or `undefined`. */
export function ask(title, body) {
  return new Promise((resolve) => {
    const dialog = document.createElement("dialog");
    const done = (value) => {
      dialog.close();
      dialog.remove();
      resolve(value);
    };
    dialog.setAttribute("aria-labelledby", "dialog-title");
    dialog.append(h("h2", { id: "dialog-title" }, title), body(done));
    dialog.oncancel = (event) => {
      event.preventDefault();
      done(undefined);
    };
    document.getElementById("dialogs").append(dialog);
    dialog.showModal();
  });
}
