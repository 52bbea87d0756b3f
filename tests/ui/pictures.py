"""Takes pictures of the web UI, on three nodes with the data of `shop`.

python -m tests.ui.pictures                 those in docs/operations/
python -m tests.ui.pictures --all FOLDER    every page: light and dark, wide and narrow
"""

from __future__ import annotations

import argparse
import base64
import linecache
import math
import re
import tempfile
import time
from pathlib import Path

import raftstate
from raftstate.cli.app import app
from raftstate.supervisor import LocalCluster
from raftstate.testing import JobDriver
from tests.ui import orders, shop
from tests.ui.browser import Browser, chromium
from tests.ui.desk import desk
from tests.ui.serving import close, serving

DOCS = Path(__file__).resolve().parents[2] / "docs" / "operations"


def take(browser: Browser, url: str, file: Path, *, width: int, dark: bool, height_max: int = 1_500) -> None:
    """Save a page in its whole height."""
    browser.look(width=width, height=500, dark=dark)
    browser.open(url)
    browser.look(
        width=width, height=min(height_max, browser.js("document.documentElement.scrollHeight")), dark=dark
    )
    picture = browser.driver.execute_cdp_cmd("Page.captureScreenshot", {"format": "png"})
    file.write_bytes(base64.b64decode(picture["data"]))


def slow_orders() -> None:
    """Let the steps of orders take time, and their tracebacks name no folder of this machine."""
    source, name = Path(orders.__file__).read_text(), "shop/orders.py"
    linecache.cache[name] = len(source), None, source.splitlines(keepends=True), name
    exec(compile(source, name, "exec"), vars(orders))
    orders.PACE_S = 0.5


def keep_busy(store: raftstate.Client, seconds: float) -> None:
    """Write in waves, so that the charts have something to show."""
    began = time.monotonic()
    while (passed := time.monotonic() - began) < seconds:
        count = round(12 + 7 * math.sin(passed / 3) + 4 * math.sin(passed * 1.3))
        store.put_many({f"stock/berlin/{number:04}": b"11" for number in range(count)}.items())
        time.sleep(0.1)


def ask_for_credit(store: raftstate.Client) -> None:
    """Run an agent until it waits for an approval."""
    order = '{"order": 1187, "item": "desk lamp", "cents": 3600}'
    reply = desk(
        ("I'm sorry. Let me look at your order.", ("find_order", '{"customer": "ada"}', order)),
        ("", ("issue_credit", '{"order": 1187, "cents": 3600}', "ask")),
    )
    store.queue(reply).add("My lamp arrived broken.", id="m1", owner="ada")
    JobDriver().run(store, reply, skip=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--all", type=Path, metavar="FOLDER")
    parser.add_argument("views", nargs="*", help="with --all: only these")
    arguments = parser.parse_args()
    folder = arguments.all
    with (
        tempfile.TemporaryDirectory() as scratch,
        LocalCluster(Path(scratch, "cluster"), nodes=3, port=0) as cluster,
        chromium(Path(scratch)) as browser,
    ):
        cluster.wait_for_leader()
        slow_orders()
        shop.fill(cluster.url)
        app(["backup", str(Path(scratch, "backups")), "--url", cluster.url], standalone_mode=False)
        token = close(cluster, ingest=["rw stock/", "r config/"])["alice"]
        with (
            serving(cluster.url, token=token) as server,
            raftstate.connect(cluster.url, token=token) as store,
        ):
            browser.open(server.link)
            keep_busy(store, 10 if folder else 20)
            if folder is None:
                take(browser, server.url, DOCS / "ui-home.png", width=1_000, dark=False)
                failed = server.url + shop.pages(server)["failed job"]
                take(browser, failed, DOCS / "ui-run.png", width=1_000, dark=True, height_max=922)
                ask_for_credit(store)
                asking = f"{server.url}/job?queue=desk&id=m1"
                take(browser, asking, DOCS / "ui-dialogue.png", width=1_000, dark=False, height_max=1_000)
                return
            folder.mkdir(parents=True, exist_ok=True)
            for name, path in shop.pages(server).items():
                if arguments.views and name not in arguments.views:
                    continue
                for width, dark in ((1_200, False), (1_200, True), (390, False), (390, True)):
                    file = folder / f"{re.sub('[/ ]', '-', name)}-{width}-{'dark' if dark else 'light'}.png"
                    take(browser, server.url + path, file, width=width, dark=dark)


if __name__ == "__main__":
    main()
