// A line chart over time, with axes, a legend, and the values under the pointer. The arrow keys move through the values too.

/**
 * @typedef {{ name: string, colour: string, values: [at: number, value: number][] }} Line
 * @typedef {{ format: (value: number) => string, isBinary?: boolean, least: number }} Unit `least` is the smallest step of the axis.
 * @typedef {{ from: number, to: number, stepMs: number }} Range Each point stands for `stepMs`.
 * @typedef {{ title: string, unit: Unit, lines: Line[], range: Range }} Plot
 */

import { make, update } from "./dom.js";
import { clock } from "./format.js";

const HEIGHT = 160;
const MARGIN = { left: 62, right: 8, top: 10, bottom: 22 };
const POINTS = 150;
/** The path of a point without neighbours: a small circle. */
const DOT = "m-1 0a1 1 0 0 0 2 0a1 1 0 0 0 -2 0";
/** The horizontal space for one label of the time axis, in pixels. */
const LABEL_WIDTH = 60;

/** The last `minutes` before `now`. Its points begin at fixed times, so a line keeps its shape as it moves. @param {number} now @param {number} minutes @returns {Range} */
export function lastMinutes(now, minutes) {
    const stepMs = (minutes * 60_000) / POINTS;
    const to = Math.floor(now / stepMs) * stepMs;
    return { from: to - POINTS * stepMs, to, stepMs };
}

/** Whole minutes at which a time axis of this width has a label. @param {Range} range @param {number} width */
export function timeTicks({ from, to }, width) {
    const step = 60_000 * ([1, 2, 5, 10, 15].find((minutes) => ((minutes * 60_000) / (to - from)) * width >= LABEL_WIDTH) ?? 30);
    const first = Math.ceil(from / step);
    return Array.from({ length: Math.floor(to / step) - first + 1 }, (_, at) => (first + at) * step);
}

/** Round values from 0 to at least `most`. @param {number} most @param {Unit} unit */
function valueTicks(most, unit) {
    const rough = Math.max(unit.least, most / 4);
    const magnitude = unit.isBinary ? 2 ** Math.floor(Math.log2(rough)) : 10 ** Math.floor(Math.log10(rough));
    const step = magnitude * ([1, 2, 5].find((factor) => factor * magnitude >= rough) ?? 10);
    return Array.from({ length: Math.max(1, Math.ceil(most / step)) + 1 }, (_, at) => at * step);
}

/** The highest value of each point, so that no spike disappears. @param {Line} line @param {Range} range */
function pointsOf(line, { from, stepMs }) {
    /** @type {(number | undefined)[]} */
    const points = new Array(POINTS + 1).fill(undefined);
    for (const [time, value] of line.values) {
        const at = Math.floor((time - from) / stepMs);
        if (at >= 0 && at <= POINTS) points[at] = Math.max(points[at] ?? 0, value);
    }
    return points;
}

class Chart {
    heading = make("h2");
    drawing = make("svg", { height: HEIGHT, role: "img", tabindex: 0 });
    legend = make("p", { class: "legend" });
    tooltip = make("div", { class: "tooltip", hidden: "" });
    element = make("figure", { class: "chart" }, this.heading, this.drawing, this.legend, this.tooltip);
    /** @type {Plot | null} */
    plot = null;
    /** @type {(number | undefined)[][]} */
    points = [];
    /** The point under the pointer. @type {number | null} */
    cursor = null;

    constructor() {
        const follow = (/** @type {Event} */ event) => {
            const { left, width } = this.drawing.getBoundingClientRect();
            const x = /** @type {PointerEvent} */ (event).clientX - left - MARGIN.left;
            this.moveCursor(Math.round((x / (width - MARGIN.left - MARGIN.right)) * POINTS));
        };
        this.drawing.addEventListener("pointermove", follow);
        this.drawing.addEventListener("pointerdown", follow);
        this.drawing.addEventListener("pointerleave", (event) => {
            // After a tap the values stay until the chart loses the focus.
            if (/** @type {PointerEvent} */ (event).pointerType === "mouse") this.moveCursor(null);
        });
        this.drawing.addEventListener("blur", () => this.moveCursor(null));
        this.drawing.addEventListener("keydown", (event) => {
            const step = { ArrowLeft: -1, ArrowRight: 1 }[/** @type {KeyboardEvent} */ (event).key];
            if (step) this.moveCursor((this.cursor ?? POINTS) + step);
        });
    }

    /** @param {Plot} plot */
    show(plot) {
        this.plot = plot;
        this.points = plot.lines.map((line) => pointsOf(line, plot.range));
        update(this.heading, plot.title);
        this.drawing.setAttribute("aria-label", plot.title);
        // The newest points may not have a sample yet.
        const current = this.points.map((points) => points.slice(-3).reverse().find((value) => value !== undefined));
        update(this.legend, ...this.entries(plot, current).map(([name, value]) => make("span", {}, name, ": ", value)));
        this.draw();
    }

    /** @param {number | null} at */
    moveCursor(at) {
        this.cursor = at === null ? null : Math.max(0, Math.min(POINTS, at));
        this.draw();
    }

    /** The name and the value of each line. @param {Plot} plot @param {(number | undefined)[]} values */
    entries({ lines, unit }, values) {
        return lines.map((line, at) => {
            const value = values[at];
            return [make("span", { class: `swatch ${line.colour}` }, line.name), make("b", {}, value === undefined ? "–" : unit.format(value))];
        });
    }

    draw() {
        const { plot, cursor } = this;
        if (!plot) return;
        const { unit, range } = plot;
        const width = this.drawing.getBoundingClientRect().width;
        const [right, bottom] = [width - MARGIN.right, HEIGHT - MARGIN.bottom];
        const ticks = valueTicks(Math.max(0, ...this.points.map((points) => Math.max(...points.map((value) => value ?? 0)))), unit);
        const x = (/** @type {number} */ at) => Number((MARGIN.left + (at / POINTS) * (right - MARGIN.left)).toFixed(1));
        const y = (/** @type {number} */ value) => Number((bottom - (value / ticks[ticks.length - 1]) * (bottom - MARGIN.top)).toFixed(1));
        const valueAxis = ticks.flatMap((value) => [
            make("line", { class: "grid", x1: MARGIN.left, x2: right, y1: y(value), y2: y(value) }),
            make("text", { x: MARGIN.left - 6, y: y(value) + 4, "text-anchor": "end" }, value ? unit.format(value) : "0"),
        ]);
        const timeAxis = timeTicks(range, right - MARGIN.left).flatMap((time) => {
            const at = x((time - range.from) / range.stepMs);
            return [
                make("line", { class: "grid", x1: at, x2: at, y1: bottom, y2: bottom + 4 }),
                make("text", { x: Math.min(at, width - 17), y: HEIGHT - 5, "text-anchor": "middle" }, clock(time).slice(0, 5)),
            ];
        });
        const paths = this.points.map((points, line) => {
            const steps = points.map((value, at) => {
                if (value === undefined) return "";
                if (points[at - 1] !== undefined) return `L${x(at)} ${y(value)}`;
                return `M${x(at)} ${y(value)}${points[at + 1] === undefined ? DOT : ""}`;
            });
            return make("path", { class: `line ${plot.lines[line].colour}`, d: steps.join("") });
        });
        const marks = [];
        this.tooltip.toggleAttribute("hidden", cursor === null);
        if (cursor !== null) {
            const values = this.points.map((points) => points[cursor]);
            marks.push(make("line", { class: "cursor", x1: x(cursor), x2: x(cursor), y1: MARGIN.top, y2: bottom }));
            values.forEach((value, line) => {
                if (value !== undefined) marks.push(make("circle", { class: `fill ${plot.lines[line].colour}`, cx: x(cursor), cy: y(value), r: 3.5 }));
            });
            this.showTooltip(range.from + cursor * range.stepMs, this.entries(plot, values), x(cursor));
        }
        update(this.drawing, make("g", { class: "value-axis" }, ...valueAxis), make("g", { class: "time-axis" }, ...timeAxis), ...paths, ...marks);
    }

    /** @param {number} time @param {Element[][]} entries @param {number} x */
    showTooltip(time, entries, x) {
        update(this.tooltip, make("p", { class: "faint" }, clock(time)), ...entries.map((entry) => make("p", {}, ...entry)));
        const [own, figure, drawing] = [this.tooltip, this.element, this.drawing].map((element) => element.getBoundingClientRect());
        const at = x + drawing.left - figure.left;
        this.tooltip.style.left = `${at + 12 + own.width < figure.width ? at + 12 : Math.max(0, at - 12 - own.width)}px`;
    }
}

/** @type {WeakMap<Element, Chart[]>} */
const chartsIn = new WeakMap();

/** Shows the plots in a container. Their number must not change. @param {Element} container @param {Plot[]} plots */
export function showCharts(container, plots) {
    const charts = chartsIn.get(container) ?? plots.map(() => new Chart());
    if (!chartsIn.has(container)) container.append(...charts.map((chart) => chart.element));
    chartsIn.set(container, charts);
    plots.forEach((plot, at) => charts[at].show(plot));
}
