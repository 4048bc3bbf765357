// Builds and updates elements. Strings always become text nodes, never HTML.

/** @typedef {Node | string} Content */

const SVG_ELEMENTS = new Set(["svg", "g", "path", "rect", "line", "circle", "text", "title"]);
const COLOURS = 8;

/** @template {Element} [T=HTMLElement] @param {string} selector @returns {T} */
export function find(selector) {
    const found = document.querySelector(selector);
    if (!found) throw new Error(`the page lacks ${selector}`);
    return /** @type {T} */ (found);
}

/** The value of an input or a select. @param {string} selector */
export function valueOf(selector) {
    return /** @type {HTMLInputElement} */ (find(selector)).value;
}

/** @param {string} name @param {Record<string, string | number>} attributes @param {Content[]} children */
export function make(name, attributes = {}, ...children) {
    const element = SVG_ELEMENTS.has(name) ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
    for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, String(value));
    element.append(...children.filter((child) => child !== ""));
    return element;
}

/**
 * Gives an element these children, and changes only what differs. The focus and selected text therefore survive a refresh. An element that
 * is reused keeps its old event listeners, so the children must have none.
 * @param {Node} target @param {Content[]} children
 */
export function update(target, ...children) {
    const wanted = children.filter((child) => child !== "").map((child) => (typeof child === "string" ? document.createTextNode(child) : child));
    wanted.forEach((fresh, at) => {
        const old = target.childNodes[at];
        if (!old) {
            target.appendChild(fresh);
        } else if (old instanceof Element && fresh instanceof Element && old.nodeName === fresh.nodeName) {
            for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
            for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
            update(old, ...fresh.childNodes);
        } else if (!old.isEqualNode(fresh)) {
            old.replaceWith(fresh);
        }
    });
    while (target.childNodes.length > wanted.length) target.lastChild?.remove();
}

/**
 * A table. A heading that starts with `#` has numbers below it, and one that starts with `*` has long values. On a phone, the rows of a table
 * with more than four columns are stacked.
 * @param {string[]} heads @param {Content[][]} rows
 */
export function table(heads, rows) {
    const label = (/** @type {number} */ at) => (heads[at] ?? "").replace(/^[#*]/, "");
    const kind = (/** @type {number} */ at) => (heads[at]?.startsWith("#") ? "number" : heads[at]?.startsWith("*") ? "wide" : "");
    const head = make("tr", {}, ...heads.map((_, at) => make("th", { scope: "col", class: kind(at) }, label(at))));
    const body = rows.map((cells) => make("tr", {}, ...cells.map((cell, at) => make("td", { class: kind(at), "data-label": label(at) }, cell))));
    const isStacked = heads.length > 4 || heads.some((text) => text.startsWith("*"));
    return make("table", { class: isStacked ? "stacked" : "" }, heads.length ? make("thead", {}, head) : "", make("tbody", {}, ...body));
}

/** Labelled values. Those that are empty are left out. @param {[string, Content][]} pairs */
export function facts(pairs) {
    const known = pairs.filter(([, value]) => value !== "");
    return make("dl", { class: "facts" }, ...known.map(([name, value]) => make("div", {}, make("dt", {}, name), make("dd", {}, value))));
}

/** @param {Content[]} content */
export function note(...content) {
    return make("p", { class: "note" }, ...content);
}

/** @param {string} text @param {string} tone `good`, `warn`, `bad` or `faint` */
export function badge(text, tone) {
    return make("span", { class: `badge ${tone}` }, text);
}

/** @param {string} text @param {string} tone */
export function toned(text, tone) {
    return make("span", { class: tone }, text);
}

/** @param {string} text */
export function code(text) {
    return make("code", {}, text);
}

/** @param {Content} label @param {string} kind @param {() => void} onClick */
export function button(label, kind, onClick) {
    const element = make("button", { type: "button", class: kind }, label);
    element.addEventListener("click", onClick);
    return element;
}

/** The class that gives the nth line or shard its colour. @param {number} number */
export function colour(number) {
    return `c${number % COLOURS}`;
}

/** @param {string} selector @param {() => void} handle */
export function onSubmit(selector, handle) {
    find(selector).addEventListener("submit", (event) => {
        event.preventDefault();
        handle();
    });
}
