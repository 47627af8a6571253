/* Build and update the page's elements. Text is never parsed as HTML. */

export const $ = (id) => document.getElementById(id);

const isPresent = (child) => child !== null && child !== undefined && child !== "";

/* Create an element with a class and children. Missing children are left out. */
export const make = (tag, kind, ...children) => {
  const element = document.createElement(tag);
  if (kind) element.className = kind;
  element.append(...children.filter(isPresent));
  return element;
};

const keyOf = (node) => node.dataset?.key;

/* Give an element new children. Nodes that have not changed stay, and so do the reader's selection, focus and scrolling.
   A node with a data-key also stays if others are added or removed before it. */
export const render = (parent, ...children) => {
  const wanted = children.filter(isPresent).map((child) => (child instanceof Node ? child : new Text(child)));
  const keys = new Set(wanted.map(keyOf));
  for (const node of [...parent.childNodes]) if (!keys.has(keyOf(node))) node.remove();

  wanted.forEach((node, place) => {
    const current = parent.childNodes[place] ?? null;
    if (current !== null && keyOf(current) === keyOf(node)) update(current, node);
    else parent.insertBefore(node, current);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
};

const update = (node, wanted) => {
  if (node.isEqualNode(wanted)) return;
  if (node.nodeName !== wanted.nodeName || node instanceof Text) {
    node.replaceWith(wanted);
    return;
  }
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  for (const {name, value} of wanted.attributes) node.setAttribute(name, value);
  render(node, ...wanted.childNodes);
};

/* Create a table row. A cell is its content, or [content, class]. The first cell names the row. */
export const row = (cells, kind = "", tag = "td") => make("tr", kind, ...cells.map((cell, place) => {
  const [content, cellKind] = Array.isArray(cell) ? cell : [cell, ""];
  return make(place ? tag : "th", cellKind, content);
}));

/* Create a table that scrolls sideways if it must. Each row is a list of cells, or the result of row(). */
export const table = (headings, rows) => make("div", "table", make("table", "",
  make("thead", "", row(headings, "", "th")),
  make("tbody", "", ...rows.map((cells) => (Array.isArray(cells) ? row(cells) : cells)))));

/* Mark a cell that narrow windows leave out. */
export const wide = (content) => [content, "wide"];

export const whole = (number) => number.toLocaleString("en");
export const plural = (number, noun) => `${whole(number)} ${noun}${number === 1 ? "" : "s"}`;
