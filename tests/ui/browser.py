"""Chromium, driven by Selenium. It reaches nothing but this machine."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from selenium import webdriver
from selenium.common import NoSuchElementException, StaleElementReferenceException
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

from tests.support.waiting import until

MISSING = [name for name in ("chromium", "chromedriver") if shutil.which(name) is None]
_OPTIONS = (
    "--headless",
    "--no-sandbox",  # it has none for root, or in a container; it gets only our own pages
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-extensions",
    "--no-proxy-server",
    "--no-pings",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--hide-scrollbars",
)


class Browser:
    """One tab. Its methods wait for what they look for."""

    def __init__(self, driver: webdriver.Chrome) -> None:
        self.driver = driver

    def look(self, *, width: int = 1200, height: int = 800, dark: bool = False) -> None:
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def open(self, url: str) -> None:
        self.driver.get(url)

    def js(self, expression: str, *arguments: Any) -> Any:
        return self.driver.execute_script(f"return {expression}", *arguments)

    def until(self, holds: Callable[[], Any], what: str) -> Any:
        def holds_now() -> Any:
            with suppress(NoSuchElementException, StaleElementReferenceException):  # the page is changing
                return holds()
            return None

        return until(holds_now, what)

    def text(self, selector: str = "body") -> str:
        return self.js("document.querySelector(arguments[0])?.innerText ?? ''", selector)

    def sees(self, text: str, selector: str = "body") -> None:
        self.until(lambda: text in self.text(selector), f"{selector} does not show {text!r}")

    def find(self, selector: str) -> WebElement:
        return self.until(lambda: self.driver.find_elements(By.CSS_SELECTOR, selector), f"no {selector}")[0]

    def click(self, text: str, within: str = "body") -> None:
        """Click the first link, button or label with this text."""
        script = (
            "[...document.querySelectorAll(`${arguments[1]} :is(a, button, label)`)]"
            ".find((each) => each.innerText.trim() === arguments[0])"
        )
        self.until(
            lambda: (found := self.js(script, text, within)) and (found.click() or True), f"no {text!r}"
        )

    def complaints(self) -> list[str]:
        """Return the errors in the console since the last call: of scripts, the policy, and requests."""
        return [each["message"] for each in self.driver.get_log("browser") if each["level"] == "SEVERE"]


@contextmanager
def chromium(folder: Path) -> Iterator[Browser]:
    """Start a browser that keeps all its files in a folder."""
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium")
    options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
    for option in (*_OPTIONS, f"--user-data-dir={folder / 'profile'}"):
        options.add_argument(option)
    homes = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"), str(folder))
    # With the driver's path, Selenium neither looks for one nor reports to anybody.
    service = webdriver.ChromeService(shutil.which("chromedriver"), env=os.environ | homes)
    with patch.dict(os.environ, no_proxy="*"):  # the driver is on this machine
        driver = webdriver.Chrome(options, service)
    with driver:
        browser = Browser(driver)
        browser.look()
        yield browser
