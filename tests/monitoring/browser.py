"""A real browser on the console of a node. tests/dashboard/browser.mjs drives it."""

import json
import shutil
import subprocess
from typing import Any

from support.cluster import HTTP_OFFSET, REPOSITORY, Node, eventually

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
DESKTOP, PHONE = (1280, 900), (360, 740)


class Browser:
    """One browser with one page. Selectors are Playwright's."""

    def __init__(self) -> None:
        line = ["node", str(REPOSITORY / "tests" / "dashboard" / "browser.mjs"), str(CHROMIUM)]
        self.process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def close(self) -> None:
        self.process.communicate(timeout=60)

    def do(self, step: str, *args: object) -> Any:
        """Executes a step of browser.mjs."""
        assert self.process.stdin and self.process.stdout
        print(json.dumps([step, *args]), file=self.process.stdin, flush=True)
        reply = json.loads(self.process.stdout.readline())
        assert "error" not in reply, reply["error"]
        return reply["result"]

    def open(self, node: Node, page: str = "overview", **options: object) -> None:
        """Opens the console at desktop width, without any state from before."""
        viewport = {"width": DESKTOP[0], "height": DESKTOP[1]}
        self.do("open", f"http://127.0.0.1:{node.port + HTTP_OFFSET}/#{page}", {"viewport": viewport, **options})

    def go(self, page: str) -> None:
        self.do("click", f"header a[href='#{page}']")

    def texts(self, selector: str) -> list[str]:
        """The text of each visible element, with single spaces."""
        return [" ".join(text.split()) for text in self.do("texts", selector)]

    def sees(self, selector: str, *parts: str) -> str:
        """Waits until a visible element has all these texts, and returns its text."""
        seen: list[str] = []

        def found() -> list[str]:
            seen[:] = self.texts(selector)
            return [text for text in seen if all(part in text for part in parts)]

        try:
            return str(eventually(found, f"{selector} shows {parts}", interval=0.1)[0])
        except AssertionError as error:
            raise AssertionError(f"{error}; it shows {seen}") from None

    def sign_in(self, name: str, password: str) -> None:
        if not self.texts("#login"):
            self.do("click", "#sign-in")
        self.do("fill", "#login-name", name)
        self.do("fill", "#login-password", password)
        self.do("click", "#login .primary")

    def assert_fits(self) -> None:
        """The page does not scroll sideways, on a phone or on a desktop."""
        for size in (PHONE, DESKTOP):
            self.do("resize", *size)
            overflow = self.do("evaluate", "document.documentElement.scrollWidth - document.documentElement.clientWidth")
            assert overflow <= 0, f"the page is {overflow} pixels wider than {size[0]}"
