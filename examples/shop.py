"""The back end of a shop: logins, a cart, and a chat whose questions a worker answers. All of it is killed.

    python examples/shop.py

Three nodes, a web server and a worker run on this machine meanwhile. Customers fill their carts and ask
questions, while the web server, the worker and the leader are killed. No cart, question or answer is lost,
and none is doubled. To run the parts yourself, on ./state or at RAFTSTATE_URL:

    python examples/shop.py web 8000
    python examples/shop.py worker
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import raftstate
from raftstate.supervisor import LocalCluster, free_ports

URL = os.environ.get("RAFTSTATE_URL", "embedded:./state")
# ---- the application


def handle(store: raftstate.Client, path: str, sid: str | None, form: dict[str, str]) -> tuple[object, str]:
    """Return the answer to a request, and the id of the visitor's session."""

    def run(t: raftstate.Together) -> tuple[object, str]:
        with t.session(sid) as session:
            if path == "/login":
                session.log_in(form["name"])  # a real shop would check a password
            elif session.owner is None:
                raise PermissionError("log in first")
            chat = t.conversation(f"help-{session.owner}", owner=session.owner)
            # The browser gives each request an id, so that it can send it again.
            if path == "/buy" and chat.append(f"put {form['item']} into the cart", id=form["id"]).new:
                session.setdefault("cart", []).append(form["item"])
            if path == "/ask" and chat.append(form["text"], id=form["id"]).new:
                t.queue("answers").add({"chat": chat.name, "question": form["id"]}, group=chat.name)
            page = {"cart": session.get("cart", []), "chat": [each.content for each in chat.latest()]}
        return page, session.id

    return store.together(run)  # all of it, or nothing


def answer(store: raftstate.Client, job: raftstate.Job) -> None:
    """Answer a question. After a crash, this may run again."""
    text = job.step("ask the model", ask_model, job.data["question"])  # paid for once
    store.conversation(job.data["chat"]).append(text, id=f"answer to {job.data['question']}")


def ask_model(question: str) -> str:
    time.sleep(0.2)
    return f"answer to {question}"


def serve(store: raftstate.Client, port: int) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            cookie = SimpleCookie(self.headers["Cookie"]).get("sid")
            form = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            try:
                page, sid = handle(store, self.path, cookie and cookie.value, form)
            except (PermissionError, raftstate.RaftstateError) as error:
                self.send_error(401 if isinstance(error, PermissionError) else 503)
                return
            self.send_response(200)
            self.send_header("Set-Cookie", f"sid={sid}; HttpOnly; SameSite=Lax")
            self.end_headers()
            self.wfile.write(json.dumps(page).encode())

        def log_message(self, *_: object) -> None:
            """Print no line for each request."""

    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


# ---- customers, and the kills

CUSTOMERS, ROUNDS = ("ann", "bob", "eve"), 6


class Browser:
    """Keeps a cookie, and sends a request until it is answered."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.cookie = ""

    def post(self, path: str, **form: str) -> Any:
        """Return the answer; None: the visitor is not logged in."""
        for _ in range(600):
            connection = HTTPConnection("127.0.0.1", self.port, timeout=60)
            try:
                connection.request("POST", path, json.dumps(form), {"Cookie": self.cookie})
                response = connection.getresponse()
                if response.status == 401:
                    return None
                if response.status == 200:
                    page = json.load(response)
                    self.cookie = response.headers["Set-Cookie"].partition(";")[0]
                    return page
            except (OSError, HTTPException, ValueError):
                pass  # the web server is being killed or started, so try again
            finally:
                connection.close()
            time.sleep(0.1)
        raise TimeoutError("the shop does not answer")


def visit(name: str, browser: Browser) -> None:
    browser.post("/login", name=name)
    for number in range(ROUNDS):
        browser.post("/buy", item="book", id=f"book {number}")
        browser.post("/ask", text=f"question {number}", id=f"question {number}")
        time.sleep(0.2)


def show(cluster: LocalCluster, store: raftstate.Client) -> bool:
    """Let customers shop while everything is killed. Return whether nothing was lost or doubled."""
    [port] = free_ports(1)
    arguments = {"web server": ["web", str(port)], "worker": ["worker"]}
    browsers, answers = {name: Browser(port) for name in CUSTOMERS}, store.queue("answers")

    def start(part: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, __file__, *arguments[part]]
        environment = os.environ | {"RAFTSTATE_URL": cluster.url}
        return subprocess.Popen(command, env=environment, stderr=subprocess.STDOUT)

    parts = {part: start(part) for part in arguments}
    try:
        with ThreadPoolExecutor() as pool:
            visits = [pool.submit(visit, *each) for each in browsers.items()]
            while not answers.stats().done:
                time.sleep(0.02)
            for part in parts:
                parts[part].kill()
                parts[part].wait()
                parts[part] = start(part)
                print(f"killed the {part}, and started another one", flush=True)
            cluster.kill(leader := cluster.wait_for_leader())
            print(f"killed the leader, {leader}", flush=True)
            for each in visits:
                each.result()
        while (stats := answers.stats()).done + stats.dead < len(CUSTOMERS) * ROUNDS:
            time.sleep(0.1)
        wrong = [name for name, browser in browsers.items() if not check(name, browser.post("/"))]
        for session in store.sessions(owner="ann"):
            session.end()
        print("ann is logged out everywhere:", browsers["ann"].post("/") is None)
        return not wrong
    finally:
        for process in parts.values():
            process.terminate()
            process.wait()


def check(name: str, page: dict[str, list[str]]) -> bool:
    told = [text for text in page["chat"] if text.startswith("answer")]
    is_in_order = told == [f"answer to question {number}" for number in range(ROUNDS)]
    print(f"{name}: {len(page['cart'])} books, {len(told)} answers, each once and in order: {is_in_order}")
    return is_in_order and len(page["cart"]) == ROUNDS


def main() -> None:
    match sys.argv[1:]:
        case ["web", port]:
            with raftstate.connect(URL) as store:
                serve(store, int(port))
        case ["worker"]:
            with raftstate.connect(URL, timeout=30) as store:
                store.queue("answers").work(lambda job: answer(store, job), threads=4, ttl=3)
        case []:
            with (
                tempfile.TemporaryDirectory() as folder,
                LocalCluster(Path(folder), nodes=3, port=0) as cluster,
            ):
                cluster.wait_for_leader()
                with raftstate.connect(cluster.url, timeout=30) as store:
                    sys.exit(not show(cluster, store))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
