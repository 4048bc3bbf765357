// Opens a node's dashboard in a browser, and prints its contents as JSON: node look.mjs BROWSER URL SCREENSHOT [USER:PASSWORD]
import { chromium } from "playwright-core";

const [executablePath, url, screenshot, login] = process.argv.slice(2);
const flags = ["--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
const browser = await chromium.launch({ executablePath, args: flags });
try {
    const [username, password] = (login ?? "").split(":");
    const context = await browser.newContext({
        viewport: { width: 1280, height: 900 },
        ignoreHTTPSErrors: true,
        httpCredentials: login ? { username, password } : undefined,
    });
    const page = await context.newPage();
    const problems = [];
    page.on("pageerror", (error) => problems.push(String(error)));
    page.on("console", (message) => {
        // The browser logs every HTTP error response, which is not a problem of the page.
        if (message.type() === "error" && !message.text().startsWith("Failed to load resource")) problems.push(message.text());
    });
    await page.goto(url);
    await page.waitForFunction(() => document.querySelectorAll("#charts path").length > 0 && document.querySelector("#state").textContent !== "…");
    const text = (selector) => page.innerText(selector);
    await page.click("#show-slow");
    await page.fill("#match", "user:*");
    await page.click("#search button");
    await page.waitForFunction(() => document.querySelector("#keys-note").textContent !== "");
    const found = { state: await text("#state"), members: await text("#members"), available: await text("#available") };
    Object.assign(found, { keys: await text("#keys"), note: await text("#keys-note"), slow: await text("#slow-note") });
    const keys = await page.$$("#keys button");
    if (keys.length > 0) {
        await keys[0].click();
        await page.waitForFunction(() => document.querySelector("#key p").textContent !== "");
        found.key = await text("#key");
    }
    await page.screenshot({ path: screenshot, fullPage: true });
    console.log(JSON.stringify({ ...found, problems }));
} finally {
    await browser.close();
}
