"""Drives a headless Chromium with Playwright, for tests and screenshots."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from playwright.sync_api import Browser, BrowserContext, ConsoleMessage, Page, sync_playwright

#: The browser sends requests to the page's own server only, and needs no graphics card.
_FLAGS: Final = (
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)


def find_chromium() -> str | None:
    """Return the path of Chromium, or None if it is not installed."""
    return shutil.which("chromium")


@contextmanager
def chromium() -> Iterator[Browser]:
    """Launch Chromium with a temporary profile, and close it when the block exits."""
    program = find_chromium()
    assert program is not None
    # Chromium creates a Unix socket under TMPDIR, and aborts if its path exceeds 107 bytes.
    environment: dict[str, str | float | bool] = dict(os.environ)
    environment.pop("TMPDIR", None)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=program, args=list(_FLAGS), env=environment
        )
        try:
            yield browser
        finally:
            browser.close()


def open_page(context: BrowserContext, url: str, messages: list[str]) -> Page:
    """Open a page, and append its console messages and errors to ``messages``.

    Verbose and debug messages are ignored, because the browser emits them unpredictably.
    """

    def on_console(message: ConsoleMessage) -> None:
        if message.type not in {"verbose", "debug"}:
            messages.append(f"{message.type}: {message.text}")

    page = context.new_page()
    page.on("console", on_console)
    page.on("pageerror", lambda error: messages.append(f"error: {error}"))
    page.goto(url)
    return page
