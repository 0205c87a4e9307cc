// Elements out of text and numbers, and changing what is shown into what should be shown.
//
// Every text goes in as a text node: nothing here, or anywhere in the console, makes HTML of a string.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path", "circle", "line", "rect", "g"]);
const HANDLERS = ["onclick", "onsubmit", "oninput", "onchange", "onkeydown", "ontoggle"];

// h("a", { href: "#/x", class: "quiet" }, "text", [more])
// `key` tells an element among its siblings; with `keep`, what was made first stays; `style` is an object.
export function h(tag, props, ...children) {
  const node = SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (HANDLERS.includes(name)) node[name] = value;
    else if (name === "key" || name === "keep") node[`_${name}`] = value;
    else if (name === "style") for (const [key, text] of Object.entries(value)) node.style.setProperty(key, text);
    else node.setAttribute(name, value === true ? "" : String(value));
  }
  add(node, children);
  return node;
}

function add(node, children) {
  for (const child of children.flat(Infinity)) {
    if (child === undefined || child === null || child === false || child === "") continue;
    node.append(child instanceof Node ? child : document.createTextNode(String(child)));
  }
}

// Makes the children of `parent` those given, and leaves alone what is the same already: focus, scrolling, text selected.
export function show(parent, ...children) {
  const wanted = document.createDocumentFragment();
  add(wanted, children);
  const focused = document.activeElement;
  patchChildren(parent, wanted);
  // An element loses the focus when it is moved.
  if (focused !== document.activeElement && focused.isConnected) focused.focus({ preventScroll: true });
}

function same(a, b) {
  return a && b && a.nodeName === b.nodeName && a._key === b._key;
}

function patchChildren(parent, wanted) {
  let at = parent.firstChild;
  for (const next of [...wanted.childNodes]) {
    if (!same(at, next) && next._key !== undefined) {
      const found = [...parent.childNodes].find((node) => same(node, next));
      if (found) {
        parent.insertBefore(found, at);
        at = found;
      }
    }
    if (same(at, next)) {
      patch(at, next);
      at = at.nextSibling;
    } else {
      parent.insertBefore(next, at);
    }
  }
  while (at) {
    const gone = at;
    at = at.nextSibling;
    gone.remove();
  }
}

function patch(old, next) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  if (old._keep) return;
  for (const { name } of [...old.attributes]) {
    // Whether it is open is the reader's.
    if (name !== "style" && name !== "open" && !next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (name !== "style" && name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== next.style.cssText) old.style.cssText = next.style.cssText;
  for (const name of HANDLERS) if (old[name] !== next[name]) old[name] = next[name];
  patchChildren(old, next);
}
