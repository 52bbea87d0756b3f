"""Runs a simulated client's operations one after the other, each until its outcome is known or it is given
up.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from chaos.sim.run.events import KEYS, Event, how_it_ended, short
from raftstate.pb.v1.pipeline_pb2 import Command, CommandBatch
from raftstate.pb.v1.txn_pb2 import Compare
from raftstate.server.machine.limits import KEY_BYTES_MAX
from raftstate.server.machine.reader import Reader
from raftstate.server.machine.types import Answer, Batch, BatchResult, Cancelled, Code, Refused
from raftstate.server.node.consensus.read_index import ReadDone
from raftstate.server.node.peers.messages import Outcome, Rejected

if TYPE_CHECKING:
    from chaos.sim.run.clients import Client
    from chaos.sim.run.observed import ObservedNode

_UNKNOWN_FIELD = b"\xfa\x3e\x01x"
"""Field 1007 of a message, which no version of it has."""
ATTEMPT_S = (0.3, 2.0)
"""How long a client waits for an answer before it asks another node."""
SLEEPY_ATTEMPT_S = (11.0, 14.0)
"""The same, for a client whose machine sleeps between two attempts. Its session may end during that time."""
DEADLINE_S = 6.0
"""How long a client tries one operation."""
IMPATIENCE_S = (0.2, 4.0)
"""How long a client that gives up early tries one operation. Its request may still arrive afterwards."""


class _Operation:
    """An open operation. `answered`: no more answers are expected."""

    def __init__(self, serial: int, now_ns: int) -> None:
        self.serial = serial
        self.invoke_ns = now_ns
        self.sent = 0
        self.refused = 0
        self.answered = False


class Slot:
    """Runs one operation of a client at a time. It is a process of the history."""

    def __init__(self, client: Client, process: int, *, sleepy: bool) -> None:
        self._client = client
        self._sim = client.sim
        self._sleepy = sleepy
        self.process = process
        self._random = client.random
        self.open: _Operation | None = None

    def next_later(self) -> None:
        """Begin another operation after a while, unless the run has ended."""
        self._sim.later(self._random.expovariate(1 / self._sim.think_s), self._next)

    def _next(self) -> None:
        if self._sim.healing or (self._sleepy and self._sim.left_s < SLEEPY_ATTEMPT_S[1]):
            return
        if self._client.session is None:
            self._client.register(self._next)
            return
        drawn = self._random.random()
        key = self._random.choice(KEYS)
        if drawn < 0.02:
            self._write_nonsense()
        elif drawn < 0.10:
            self._write_without_session(key)
        elif drawn < 0.45:
            self._write(key)
        elif drawn < 0.60:
            self._cas(key)
        elif drawn < 0.88:
            self._read(key)
        else:
            self._session_read(key)

    # -- writes

    def _write(self, key: bytes) -> None:
        value = self._sim.new_value()
        command = Command()
        command.put.key, command.put.value = key, value
        self._begin("write", key, value, command)

    def _write_without_session(self, key: bytes) -> None:
        """Write like a program without a client library. Nothing may send this write twice."""
        command = Command(serial=1)
        command.put.key, command.put.value = key, self._sim.new_value()
        self._send_once(CommandBatch(commands=[command]), lambda ended: None)

    def _write_nonsense(self) -> None:
        """Send a write that every node must refuse in the same way."""
        command = Command(serial=1)
        put = command.put
        put.key, put.value = self._random.choice(KEYS), self._sim.new_value()
        session = self._client.session
        kind = self._random.randrange(4)
        if kind == 0:
            put.key = b""
        elif kind == 1:
            put.key = bytes(KEY_BYTES_MAX + 1)
        elif kind == 2:
            put.MergeFromString(_UNKNOWN_FIELD)
        batch = CommandBatch(commands=[command])
        if kind == 3 and session is not None:
            # The session belongs to another client now: its data were reset, and its index was reused.
            batch.session.index, batch.session.nonce = session.index, session.nonce ^ 1
            batch.commands[0].serial = self._client.next_serial()

        def ended(how: str) -> None:
            if how == "ok":
                self._sim.violated("exactly_once", f"a write that must be refused was applied: {command}")

        self._send_once(batch, ended)

    def _send_once(self, batch: CommandBatch, ended: Callable[[str], None]) -> None:
        [command] = batch.commands
        key, value, invoke_ns = command.put.key, command.put.value, self._sim.now_ns
        self.open = _Operation(0, invoke_ns)
        self._sim.tell(f"p{self.process} write {short(key)} {value!r} without a session")

        def end(outcome: str) -> None:
            self.open = None
            end_ns = None if outcome == "info" else self._sim.now_ns
            self._sim.ended(Event(self.process, "write", key, value, invoke_ns, end_ns, outcome))
            ended(outcome)
            self.next_later()

        item = Batch(batch.SerializeToString())
        self._client.send(item, lambda outcome: end(how_it_ended(outcome)), lambda: end("info"))

    def _cas(self, key: bytes) -> None:
        old = self._client.last_read.get(key)
        value = self._sim.new_value()
        compare = Compare(key=key)
        if old is None:
            compare.version = 0
        else:
            compare.value = old
        command = Command()
        command.txn.compares.append(compare)
        put = command.txn.success.add().put
        put.key, put.value = key, value
        self._begin("cas", key, (old, value), command)

    def _begin(self, f: str, key: bytes, value: bytes | tuple[bytes | None, bytes], command: Command) -> None:
        client = self._client
        operation = self.open = _Operation(client.next_serial(), self._sim.now_ns)
        command.serial = operation.serial
        self._sim.tell(f"p{self.process} {f} {short(key)} {value!r} as {operation.serial}")
        session = client.session
        assert session is not None
        if self._sleepy:
            retry_s = 3 * SLEEPY_ATTEMPT_S[1]
        else:
            retry_s = self._random.uniform(*IMPATIENCE_S) if client.impatient else DEADLINE_S

        def end(outcome: str, revision: int = 0) -> None:
            operation.answered = True
            self.open = None
            end_ns = None if outcome == "info" else self._sim.now_ns
            self._sim.ended(Event(self.process, f, key, value, operation.invoke_ns, end_ns, outcome))
            if outcome == "ok":
                client.last_read[key] = value if isinstance(value, bytes) else value[1]
                self._sim.wrote(client.number, key, revision)
            self.next_later()

        def attempt() -> None:
            if operation.answered:
                return
            if self._sim.now_ns > operation.invoke_ns + retry_s * 1e9:
                give_up()
                return
            item = Batch(client.batch(command, session).SerializeToString())
            operation.sent += 1
            asleep = self._sleepy and operation.sent == 1
            client.send(item, lambda outcome: answer(outcome), attempt, asleep=asleep)

        def give_up() -> None:
            if operation.refused == operation.sent:
                end("never")
            elif self._random.random() < 0.5:
                client.given_up.add(operation.serial)
                end("info")
            else:
                client.cancel(session, operation.serial, cancelled)

        def cancelled(found: Cancelled | None) -> None:
            if operation.answered:
                return
            if found is None:
                end("info")
            elif found.answer is None or self._code(found.answer) is Code.CANCELLED:
                end("never")
            else:
                done(found.answer)

        def answer(outcome: Outcome) -> None:
            if operation.answered:
                return
            if isinstance(outcome, Rejected):
                operation.refused += outcome.applied_never
                self._sim.later(self._random.uniform(0.01, 0.1), attempt)
            elif isinstance(outcome.result, Refused):
                refused(outcome.result.fault.code)
            else:
                client.saw(outcome)
                assert isinstance(outcome.result, BatchResult)
                result = outcome.result
                if operation.serial in result.serials:
                    revision = result.revisions[result.serials.index(operation.serial)]
                    done(Answer(operation.serial, revision))
                else:
                    for found in result.answers:
                        if found.serial == operation.serial:
                            done(found)
                            return
                    self._sim.violated(
                        "exactly_once", f"serial {operation.serial} is answered with the results of others"
                    )

        def done(found: Answer) -> None:
            code = self._code(found)
            if code is None:
                compared = found.txn is None or found.txn.succeeded
                end("ok" if compared else "fail", found.revision)
            else:
                refused(code)

        def refused(code: Code) -> None:
            if code is Code.SESSION_EXPIRED:
                client.session_ended(session)
                end("never" if operation.sent == 1 else "info")
            elif code is Code.WINDOW:
                self._sim.later(0.05, attempt)
            else:
                self._sim.violated(
                    "exactly_once", f"serial {operation.serial} is waited for, got {code.name}"
                )

        attempt()

    @staticmethod
    def _code(answer: Answer) -> Code | None:
        return None if answer.fault is None else answer.fault.code

    # -- reads

    def _read(self, key: bytes) -> None:
        self._read_at(
            key,
            "read",
            lambda: self._sim.inside.committed,
            lambda node, _index, done: node.driver.read(2_000_000_000, done),
        )

    def _session_read(self, key: bytes) -> None:
        self._read_at(
            key,
            "session read",
            lambda: self._client.index,
            lambda node, index, done: node.driver.wait_for(index, 2_000_000_000, done),
        )

    def _read_at(
        self,
        key: bytes,
        what: str,
        needs: Callable[[], int],
        ask: Callable[[ObservedNode, int, ReadDone], None],
    ) -> None:
        """Read once, on any node. Without an answer the result is unknown, which is allowed.

        Args:
            key: the key.
            what: "read", or "session read", which is not part of the history.
            needs: returns what the state must have applied when the node is asked.
            ask: asks a node for permission to read its state.
        """
        sim, client = self._sim, self._client
        invoke_ns = sim.now_ns
        node = sim.choose_node(self._random)
        known = sim.session_reads.known(client.number, key)
        operation = self.open = _Operation(0, invoke_ns)

        def end(found: tuple[bytes | None, int, int] | None) -> None:
            if operation.answered:
                return
            operation.answered = True
            self.open = None
            if found is not None:
                value, revision, applied = found
                if what == "read":
                    client.last_read[key] = value
                    sim.ended(Event(self.process, "read", key, value, invoke_ns, sim.now_ns, "ok"))
                sim.session_reads.read(client.number, key, known, revision, sim.revision)
                client.index = max(client.index, applied)
            self.next_later()

        needed = 0

        def confirmed(outcome: int | Rejected) -> None:
            found = None
            if not isinstance(outcome, Rejected) and not node.driver.health.why_not_read():
                pair = Reader(node.tables).get(key)
                value, revision = (None, 0) if pair is None else (pair.value, pair.mod_revision)
                found = (value, revision, node.driver.applied_index)
                sim.inside.read(node, needed)
            sim.later(sim.latency_s(), lambda: end(found))

        def begin() -> None:
            nonlocal needed
            needed = needs()
            ask(node, needed, confirmed)

        def arrive() -> None:
            if node.running:
                node.call(node.epoch, begin)

        sim.later(sim.latency_s(), arrive)
        sim.later(self._random.uniform(*ATTEMPT_S), lambda: end(None))
