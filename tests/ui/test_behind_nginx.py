"""The streams of the manual and of the examples pass an nginx that has nothing but `proxy_pass`."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

import raftstate
from raftstate.supervisor import free_ports
from tests.support.waiting import until
from tests.ui.serving import listens

ROOT = Path(__file__).resolve().parents[2]
NGINX = shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin")
SETTINGS = """daemon off; master_process off; pid nginx.pid; error_log error.log; events {{}}
http {{
  access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t;
  scgi_temp_path t;
  server {{ listen 127.0.0.1:{front}; location / {{ proxy_pass http://127.0.0.1:{back}; }} }}
}}"""
PATHS = {
    "manual": "/reports/may/events",
    "agent_desk": "/chat/may/events",
    "research_agent": "/runs/may/events",
    "support_desk.py": "/may",
}

pytestmark = [
    pytest.mark.gate,
    pytest.mark.processes,
    pytest.mark.skipif(NGINX is None, reason="needs Debian's nginx-light"),
]


def server_of(name: str, folder: Path, port: int) -> list[object]:
    """Return the arguments with which Python serves a site."""
    if name.endswith(".py"):
        return [ROOT / "examples" / name, "web", port]
    if name == "agent_desk":
        pytest.importorskip("pydantic_ai", reason="pip install '.[pydantic-ai]'")
    if name == "manual":
        blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/integrations/fastapi.md").read_text(), re.S)
        [recipe] = (each for each in blocks if ".sse(" in each)
        (folder / "web.py").write_text(recipe.partition("\nwith raftstate.connect(")[0])
    place = folder if name == "manual" else ROOT / "examples" / name
    return ["-m", "uvicorn", "web:app", "--app-dir", place, "--port", port, "--log-level", "warning"]


@pytest.mark.parametrize("name", PATHS)
def test_a_stream_that_goes_on_begins_to_arrive(name: str, tmp_path: Path) -> None:
    (front, back), url = free_ports(2), f"embedded:{tmp_path / 'state'}"
    (tmp_path / "nginx.conf").write_text(SETTINGS.format(front=front, back=back))
    with ExitStack() as stack:
        store = stack.enter_context(raftstate.connect(url, timeout=60))
        store.conversation("may").append("hello")
        for queue in ("reports", "research"):
            store.queue(queue).add(id="may")  # no worker runs it, so its stream never ends
        for command in (
            [sys.executable, "-B", *server_of(name, tmp_path, back)],
            [NGINX, "-p", tmp_path, "-e", "error.log", "-c", "nginx.conf"],
        ):
            environment = os.environ | {"RAFTSTATE_URL": url}
            process = stack.enter_context(
                subprocess.Popen([*map(str, command)], cwd=tmp_path, env=environment)
            )
            stack.callback(process.kill)
        until(lambda: listens(front) and listens(back))
        browser = stack.enter_context(closing(HTTPConnection("127.0.0.1", front, timeout=60)))
        browser.request("GET", PATHS[name])
        with browser.getresponse() as response:
            assert (response.status, response.readline()[:1]) == (200, b":")
