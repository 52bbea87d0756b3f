"""A support desk: two agents, a human, and a browser that sees their answers grow.

    python examples/support_desk.py

A web server and a worker share a temporary folder meanwhile. The browser reloads in the middle of an answer,
and the worker is killed in the middle of the next. The page ends up with each word once. To run the parts
yourself:

    export RAFTSTATE_URL=embedded:./state
    python examples/support_desk.py web 8000     # then: curl -N localhost:8000/case-7
    python examples/support_desk.py worker
    raftstate ui --app examples                  # follow its link, then ask at /app/chat.html?name=case-7
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import raftstate
from raftstate.models import Agent, Message
from raftstate.supervisor import free_ports

URL = os.environ.get("RAFTSTATE_URL", "embedded:./state")
# ---- the application


@dataclass
class Case:
    """The data of the billing agent."""

    invoice: int


TRIAGE = {"listening": {"hand over": "done"}, "done": {}}
BILLING = {
    "idle": {"invoice": "busy"},
    "busy": {"paid": "idle", "unsure": "asks a human"},
    "asks a human": {"approved": "busy"},
}
HUMAN = {"free": {"take over": "reads"}, "reads": {"hand over": "free"}}


def agents_of(store: raftstate.Client | raftstate.Together, case: str) -> tuple[Agent, Agent, Agent]:
    owner = store.conversation(case).owner()  # so that `store.forget(owner)` reaches the agents, too
    return (
        store.agent(f"triage of {case}", states=TRIAGE, owner=owner),
        store.agent(f"billing of {case}", states=BILLING, type=Case, owner=owner),
        store.agent(f"human of {case}", states=HUMAN, owner=owner),
    )


def route(t: raftstate.Together, case: str, question: Message) -> str:
    """Give a conversation to the one who should answer, and return the name. All of this is one commit."""
    chat, (triage, billing, human) = t.conversation(case), agents_of(t, case)
    text = question.content["content"].lower()
    if (invoice := re.search(r"invoice (\d{1,9})\b", text)) and triage.state() == "listening":
        triage.hand_over(billing, context=chat, event="invoice", data=Case(int(invoice[1])))
    if "refund" in text and billing.state() == "busy":
        billing.send("unsure", why="refunds need a signature")
        billing.hand_over(human, context=chat)
    return chat.assigned() or triage.name


def model(messages: list[Any], facts: str) -> Iterator[str]:
    """Stands for a language model."""
    for word in f"I have read {len(messages)} messages, and I know this of you: {facts}".split():
        time.sleep(0.1)
        yield f"{word} "


def work(store: raftstate.Client) -> None:
    """Answer all questions that wait. Any number of workers can do this at once."""
    for case in store.conversations(pending=True):
        chat = store.conversation(case)
        for question in chat.pending():
            name = store.together(lambda t, case=case, question=question: route(t, case, question))
            if name.startswith("human"):
                continue
            owner = chat.owner()  # a visitor of chat.html has none
            facts = store.memory(owner).text(max_tokens=100) if owner else "nothing"
            with (
                suppress(raftstate.ConflictError),  # another worker was faster
                chat.answer(question.id, by=name, ttl=3) as answer,
            ):
                for part in model(chat.context(8_000, answers=question.id), facts):
                    answer.write(part)


def approve(t: raftstate.Together, case: str) -> None:
    """What the human does, in one commit."""
    chat, (_, billing, human) = t.conversation(case), agents_of(t, case)
    text = {"role": "assistant", "content": f"Invoice {billing.data().invoice} is refunded."}
    chat.append(text, answers=[each.id for each in chat.pending()], by="Bob")
    human.hand_over(billing, context=chat, event="approved", by="Bob")
    t.memory(chat.owner()).add("got a refund", kind="decision", because="was billed twice")


def serve(store: raftstate.Client, port: int) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            updates = store.conversation(self.path[1:]).follow(after=self.headers["Last-Event-ID"])
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.send_header("X-Accel-Buffering", "no")  # nginx would hold the events back
            self.end_headers()
            with suppress(ConnectionError):  # the browser has left
                for text in updates.sse():
                    self.wfile.write(text.encode())

        def log_message(self, *_: object) -> None:
            """Print no line for each request."""

    ThreadingHTTPServer(("127.0.0.1", port), Handler).serve_forever()


# ---- a customer's browser, and the kill


class Browser:
    """Shows a conversation from its server-sent events."""

    def __init__(self, port: int, case: str) -> None:
        self.port, self.case = port, case
        self.last_id = self.assigned = ""
        self.lines: list[str] = []
        self.growing = ""
        self.is_cut_off = False

    def read(self, until: Callable[[], object]) -> None:
        """Connect, read until something holds, and drop the connection."""
        with closing(self._connect()) as connection, connection.getresponse() as response:
            while not until():
                if not (line := response.readline()):
                    raise ConnectionError("the web server has ended")
                if line.startswith(b"data: "):
                    self._show(**json.loads(line[6:]))

    def _connect(self) -> HTTPConnection:
        for _ in range(600):
            connection = HTTPConnection("127.0.0.1", self.port, timeout=60)
            with suppress(ConnectionRefusedError):  # the web server is still starting
                connection.request("GET", f"/{self.case}", headers={"Last-Event-ID": self.last_id})
                return connection
            time.sleep(0.1)
        raise TimeoutError("the web server does not answer")

    def _show(self, id: str, kind: str, data: Any) -> None:
        self.last_id, self.is_cut_off = id, kind == "cut off"
        if kind == "part":
            self.growing = (self.growing if data["offset"] else "") + data["text"]
        if kind == "message":
            text = data["content"]["content"]
            assert not data["answers"] or text.startswith(self.growing), "a part was lost or doubled"
            self.lines.append(f"{data['by']}: {text.strip()}")
            self.growing = ""
            print(f"    {self.lines[-1]}")
        if kind == "details":
            self.assigned = data["assigned"]
            print(f"    (the conversation is now with {self.assigned})")


def show(store: raftstate.Client, start: Callable[..., subprocess.Popen[bytes]]) -> bool:
    """Play one case. Return whether the browser shows what the store has."""
    [port], case = free_ports(1), "case-7"
    chat, browser = store.conversation(case, owner="ann"), Browser(port, case)
    store.memory("ann").add("pays by card")
    start("web", str(port))
    worker = start("worker")

    def ask(text: str) -> None:
        chat.append({"role": "user", "content": text}, pending=True, by="Ann")

    ask("Hello, is anybody there?")
    browser.read(until=lambda: browser.growing or len(browser.lines) == 2)
    print(f"the browser reloads after {browser.growing!r}")
    browser.read(until=lambda: len(browser.lines) == 2)

    ask("I was billed twice for invoice 7.")
    browser.read(until=lambda: browser.growing or len(browser.lines) == 4)
    worker.kill()
    print("killed the worker")
    browser.read(until=lambda: browser.is_cut_off or len(browser.lines) == 4)
    print(f"the answer is cut off after {browser.growing!r}; another worker begins")
    start("worker")
    browser.read(until=lambda: len(browser.lines) == 4)

    ask("Can I have a refund?")
    _, billing, human = agents_of(store, case)
    browser.read(until=lambda: browser.assigned == human.name and len(browser.lines) == 5)
    print("waits for a human:", *(agent.name for agent in store.agents(state="asks a human")))
    store.together(lambda t: approve(t, case))
    browser.read(until=lambda: len(browser.lines) == 6)

    print(f"{billing.name}:", ", ".join(each.event for each in billing.history()))
    stored = [f"{each.by}: {each.content['content'].strip()}" for each in chat.messages()]
    print("the browser shows each message once:", browser.lines == stored)
    return browser.lines == stored


def main() -> None:
    match sys.argv[1:]:
        case ["web", port]:
            with raftstate.connect(URL, timeout=30) as store:
                serve(store, int(port))
        case ["worker"]:
            with raftstate.connect(URL, timeout=30) as store:
                while True:
                    work(store)
                    time.sleep(0.1)
        case []:
            with ExitStack() as running:
                folder = Path(running.enter_context(tempfile.TemporaryDirectory()))
                url = f"embedded:{folder / 'state'}"

                def start(*arguments: str) -> subprocess.Popen[bytes]:
                    command = [sys.executable, __file__, *arguments]
                    process = subprocess.Popen(command, env=os.environ | {"RAFTSTATE_URL": url})
                    running.callback(process.wait)
                    running.callback(process.kill)
                    return process

                sys.exit(not show(running.enter_context(raftstate.connect(url, timeout=30)), start))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
