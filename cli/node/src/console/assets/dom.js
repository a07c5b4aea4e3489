// Views rebuild their elements on every render. `patch` applies only the differences, so focus,
// selection, scrolling and typed input survive a refresh. Strings become text, never markup.

/** Creates an element. `name` may have classes: `td.number`. Skips null and false children. */
export function h(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = SVG_TAGS.includes(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [attribute, value] of Object.entries(attributes)) {
    if (!present(value)) continue;
    if (HANDLERS.includes(attribute)) element[attribute] = value;
    else if (attribute === "style") Object.assign(element.style, value);
    else element.setAttribute(attribute, value);
  }
  element.append(...children.flat(Infinity).filter(present));
  return element;
}

/** Updates the children of `parent`. Those with an `id` or `data-key` are tracked across moves. */
export function patch(parent, children) {
  const focused = document.activeElement;
  patchChildren(parent, h("div", children));
  // An element that is moved loses the focus.
  if (focused?.isConnected && focused !== document.activeElement) {
    focused.focus({ preventScroll: true });
  }
}

const HANDLERS = ["onclick", "onkeydown", "onsubmit", "oninput", "onpointermove", "onpointerleave"];
const SVG_TAGS = ["svg", "path"];
const present = (value) => value != null && value !== false;
const identity = (node) => `${node.nodeName} ${node.id || node.dataset?.key || ""}`;

function patchChildren(parent, model) {
  const unused = Map.groupBy(parent.childNodes, identity);
  const children = [...model.childNodes].map((wanted) => {
    const node = unused.get(identity(wanted))?.shift();
    if (node) patchNode(node, wanted);
    return node ?? wanted;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = next.nextSibling;
    else parent.insertBefore(child, next);
  }
}

function patchNode(node, model) {
  if (node instanceof Text) {
    if (node.data !== model.data) node.data = model.data;
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!model.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) === value) continue;
    // The content security policy allows the property, not the attribute.
    if (name === "style") node.style.cssText = value;
    else node.setAttribute(name, value);
  }
  for (const handler of HANDLERS) node[handler] = model[handler];
  patchChildren(node, model);
}
