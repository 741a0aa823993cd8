// Opens a page in a headless Chromium, and does what it is told on its input, a line each. Answers each with a line of
// JSON. At the end of the input it prints what went wrong in the browser, and ends.
//
//     node page.js URL
"use strict";

const { chromium } = require("playwright-core");
const { execFileSync } = require("node:child_process");
const { createInterface } = require("node:readline");

async function main(url) {
  const executablePath = execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim();
  const args = ["--disable-gpu", "--disable-quic"];
  const browser = await chromium.launch({ executablePath, args });
  const page = await browser.newPage();
  const errors = [];
  page.on("console", (message) => {
    if (["error", "warning"].includes(message.type())) errors.push(message.text());
  });
  page.on("pageerror", (error) => errors.push(String(error)));
  page.on("request", (request) => {
    if (new URL(request.url()).origin !== new URL(url).origin) errors.push(`it asks for ${request.url()}`);
  });
  await page.goto(url);

  const todo = {
    text: () => page.evaluate(() => document.body.innerText),
    state: () => page.locator("#health").getAttribute("data-state"),
    // The rows of a table as a screen reader finds them.
    rows: async (...name) => {
      const rows = page.getByRole("table", { name: name.join(" ") }).getByRole("row");
      const cells = "th, td";
      return rows.evaluateAll((all, of) => all.map((row) => [...row.querySelectorAll(of)].map((cell) => cell.textContent)), cells);
    },
    // Returns by how much the page is wider than the window.
    size: async (width, scheme) => {
      await page.setViewportSize({ width: Number(width), height: 900 });
      await page.emulateMedia({ colorScheme: scheme });
      // The page adapts to its width in the next frame.
      await page.evaluate(() => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve))));
      return page.evaluate(() => document.documentElement.scrollWidth - window.innerWidth);
    },
    // The IPv4 addresses that are shown on more than one line.
    broken: () => page.evaluate(() => {
      const found = [];
      const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
      while (texts.nextNode()) {
        for (const { 0: address, index } of texts.currentNode.data.matchAll(/\d+(\.\d+){3}:\d+/g)) {
          const range = new Range();
          range.setStart(texts.currentNode, index);
          range.setEnd(texts.currentNode, index + address.length);
          if (new Set([...range.getClientRects()].map((box) => box.top)).size > 1) found.push(address);
        }
      }
      return found;
    }),
    // The figure above a graph, the labels of its axes, and how many points it has.
    graph: (name) => page.locator(`#graph-${name}`).evaluate((card) => {
      const texts = (selector) => [...card.querySelectorAll(selector)].map((of) => of.textContent);
      const points = [...card.querySelectorAll(".line")].flatMap((line) => line.getAttribute("d").match(/[ML]/g));
      return { figure: texts("b")[0], values: texts(".value"), times: texts(".time"), points: points.length };
    }),
    // Follows a link, presses a button, or writes into a field, by its name.
    open: (...name) => page.getByRole("link", { name: name.join(" "), exact: true }).first().click().then(() => null),
    press: (...name) => page.getByRole("button", { name: name.join(" "), exact: true }).first().click().then(() => null),
    fill: (label, ...text) => page.getByLabel(label, { exact: true }).locator("visible=true").fill(text.join(" ")).then(() => null),
    // Presses the button of an order about a node.
    order: (order, node) => page.locator(`[data-order*="${order}"][data-order*="${node}"]`).click().then(() => null),
    // Follows the link beside the problem with these words. The page may draw it anew in the middle of a click.
    cause: async (...what) => {
      const before = page.url();
      while (page.url() === before) {
        await page.locator("#problems li", { hasText: what.join(" ") }).getByRole("link").click();
        await page.waitForTimeout(200);
      }
      return null;
    },
    back: () => page.goBack().then(() => null),
    // Points at the cell of a slot, of so many in a row and in a column.
    point: async (slot, columns, rows) => {
      const box = await page.locator("#cells").boundingBox();
      const [x, y] = [(slot % columns) + 0.5, Math.floor(slot / columns) + 0.5];
      await page.mouse.move(box.x + (x * box.width) / columns, box.y + (y * box.height) / rows);
      return null;
    },
    // Which links the Tab key reaches.
    tab: async (times) => {
      const found = [];
      for (let at = 0; at < Number(times); at += 1) {
        await page.keyboard.press("Tab");
        found.push(await page.evaluate(() => document.activeElement.textContent));
      }
      return found;
    },
    shot: (path) => page.screenshot({ path, fullPage: true }).then(() => null),
  };
  for await (const line of createInterface({ input: process.stdin })) {
    const [what, ...words] = line.split(" ");
    console.log(JSON.stringify(await todo[what](...words)));
  }
  console.log(JSON.stringify(errors));
  await browser.close();
}

main(process.argv[2]).catch((error) => {
  console.error(error);
  process.exit(1);
});
