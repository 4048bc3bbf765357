// Drives a browser for tests/monitoring/browser.py: node browser.mjs BROWSER
// Each line of input is a JSON array of a step and its arguments. Each line of output has its `result` or its `error`.
import { createInterface } from "node:readline";
import { chromium } from "playwright-core";

const flags = ["--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
const browser = await chromium.launch({ executablePath: process.argv[2], args: flags });
let page;
const problems = [];

const steps = {
    async open(url, options) {
        await page?.context().close();
        page = await (await browser.newContext({ ignoreHTTPSErrors: true, ...options })).newPage();
        page.on("pageerror", (error) => problems.push(String(error)));
        page.on("console", (message) => {
            // The browser logs every HTTP error response, which is not a problem of the page.
            if (message.type() === "error" && !message.text().startsWith("Failed to load resource")) problems.push(message.text());
        });
        await page.goto(url);
    },
    close: () => page?.context().close(),
    problems: () => problems.splice(0),
    texts: (selector) => page.locator(selector).filter({ visible: true }).allInnerTexts().then(async (texts) => {
        // SVG elements have no inner text.
        return texts.every((text) => typeof text === "string") ? texts : page.locator(selector).filter({ visible: true }).allTextContents();
    }),
    click: (selector) => page.click(selector),
    fill: (selector, text) => page.fill(selector, text),
    select: (selector, value) => page.selectOption(selector, value),
    hover: (selector, x, y) => page.hover(selector, { position: { x, y } }),
    press: (selector, key) => page.press(selector, key),
    resize: (width, height) => page.setViewportSize({ width, height }),
    evaluate: (expression) => page.evaluate(expression),
    answer: (pattern, json) => page.route(pattern, (route) => route.fulfill({ json })).then(() => null),
    screenshot: (path, fullPage) => page.screenshot({ path, fullPage }).then(() => null),
};

try {
    for await (const line of createInterface({ input: process.stdin })) {
        const [step, ...args] = JSON.parse(line);
        try {
            console.log(JSON.stringify({ result: (await steps[step](...args)) ?? null }));
        } catch (error) {
            console.log(JSON.stringify({ error: String(error) }));
        }
    }
} finally {
    await browser.close();
}
