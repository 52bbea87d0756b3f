"""The web UI and a backup, which run beside the other activities."""

from __future__ import annotations

import re
from functools import partial
from urllib.parse import urlencode

from chaos.years.activities import Activity
from chaos.years.activities.http import request
from chaos.years.world import World

_UI_PACKAGES = ("starlette", "uvicorn", "jinja2")
_LISTS = (
    "",
    "queues",
    "conversations",
    "workflows",
    "agents",
    "memories",
    "files",
    "sessions",
    "keys",
    "api/home",
)


async def start_ui(world: World, *words: str) -> None:
    """Start the web UI, and note its address and the access token of its link."""
    link = r"http://([\d.]+:\d+)/(?:login\?token=(\S+))? in"
    found = await world.start_command("ui", "ui", "--port", "0", *words, ready=link)
    world.shared["ui"], world.shared["ui token"] = found.groups()


async def start_ui_with_logins(world: World) -> None:
    """Start a web UI that nobody can use without a token."""
    await start_ui(world, "--login")


async def pages(world: World, n: int) -> None:
    """Load a list and a missing page, and drop two streams."""
    get = partial(
        request, world.shared["ui"], headers={"Authorization": f"Bearer {world.shared['ui token']}"}
    )
    await get(f"/{_LISTS[n % len(_LISTS)]}")
    await get(f"/missing/{n}", status=404)
    await get(f"/api/follow/conversation?name=chat{n}", until=b"retry")
    await get(f"/live/keys?prefix=line{n}", until=b"retry")


async def logins(world: World, n: int) -> None:
    """Add a user who logs in at the web UI and never logs out. Try a wrong token, too."""
    address, name = world.shared["ui"], f"visitor{n}"
    token = await world.client.add_user(name, roles=["admin"])
    page_token = re.search(rb'name="page_token" value="(\w+)"', await request(address, "/login"))
    assert page_token is not None
    form = urlencode({"page_token": page_token[1].decode(), "token": token})
    headers = {"Content-Type": "application/x-www-form-urlencoded"}
    cookie = re.search(
        rb"set-cookie: ([^;]+)", await request(address, "/login", form, headers=headers, status=303)
    )
    assert cookie is not None
    await request(address, "/keys", headers={"Cookie": cookie[1].decode()})
    await request(address, "/api/me", headers={"Authorization": f"Bearer {token}x"}, status=401)
    await world.client.remove_user(name)


async def start_backup(world: World) -> None:
    """Start a backup that follows the store, and keeps little."""
    schedule = "--follow", "--every", "2s", "--keep", "1", "--full-every", "4s"
    await world.start_command("backup", "backup", str(world.folder / "backups"), *schedule)


async def start_quiet_backup(world: World) -> None:
    """Start a backup that keeps little, and never has a reason for a new full copy."""
    schedule = "--every", "1s", "--keep", "1"
    await world.start_command("backup", "backup", str(world.folder / "backups"), *schedule)


PAGES = Activity(pages, times=0.5, prepare=(start_ui,), packages=_UI_PACKAGES)
LOGINS = Activity(logins, times=0.25, at_once=2, prepare=(start_ui_with_logins,), packages=_UI_PACKAGES)
