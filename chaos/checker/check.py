"""Judges a history key by key. A history is linearizable if and only if that of each key is (Herlihy and
Wing).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from typing import ClassVar, Protocol

import msgspec

from chaos.checker.append import AppendHistory
from chaos.checker.counter import CounterHistory
from chaos.checker.lock import LockHistory
from chaos.checker.register import RegisterHistory
from chaos.checker.search import Limits, Outcome
from chaos.checker.verdict import Decision, KeyVerdict, Verdict, Window
from chaos.history import LINEARIZABLE, Function, HistoryError, Operation

QUICK_CONFIGURATIONS = 20_000
"""First limit for every key, so that a hard key does not keep others from being judged."""
SHRINK_CONFIGURATIONS = 50_000
"""Limit for each search that makes a window smaller."""


class KeyHistory(Protocol):
    """The history of one key under a model. The constructor takes the key."""

    FUNCTIONS: ClassVar[frozenset[Function]]
    """The operations of the model."""

    def __init__(self, key: str) -> None: ...

    def add(self, operation: Operation) -> None:
        """Add an operation, one of FUNCTIONS.

        Raises:
            HistoryError: the operation can't have such a value.
        """

    def decide(self, limits: Limits) -> Decision:
        """Judge the whole history."""

    def explain(self, decision: Decision, limits: Limits, seconds: float | None) -> Window:
        """Return the smallest bad window of a violation."""


MODELS: dict[str, type[KeyHistory]] = {
    "register": RegisterHistory,
    "append": AppendHistory,
    "counter": CounterHistory,
    "lock": LockHistory,
}
"""A new model needs a `KeyHistory`, its operations in `history.Function`, rows in chaos/README.md, and for
the tests a brute-force judge in tests/tools/chaos/oracle.py and good histories in tests/tools/chaos/good.py.
"""


class Budget(msgspec.Struct):
    """Limits of a check. If they are exceeded, the outcome is unknown."""

    configurations: int = 1_000_000
    """How many configurations the search for one key may remember. Each takes about 200 bytes."""
    seconds: float | None = None
    """For all keys; None for no limit, so that the same history gets the same verdict on any machine."""
    explain_seconds: float | None = None
    """For the windows of all violations. If it is exceeded, they are larger than necessary."""


def check_history(
    operations: Iterable[Operation], model: str, *, budget: Budget | None = None, explain: bool = True
) -> Verdict:
    """Judge whether a history is linearizable.

    Args:
        operations: in any order. Reads with a weaker consistency than linearizable are not judged.
        model: one of `MODELS`.
        budget: the limits.
        explain: whether to find the window of the first violation.

    Returns:
        The verdict on all keys. A history without operations is valid.

    Raises:
        HistoryError: an operation that the model does not know.
        KeyError: no such model.
    """
    budget = budget or Budget()
    started = time.monotonic()
    histories: dict[str, KeyHistory] = {}
    counts: Counter[str] = Counter()
    skipped: Counter[str] = Counter()
    total = 0
    for operation in operations:
        total += 1
        if operation.consistency != LINEARIZABLE:
            skipped[operation.consistency] += 1
            continue
        key = operation.key
        history = histories.get(key)
        if history is None:
            history = histories[key] = MODELS[model](key)
        if operation.f not in history.FUNCTIONS:
            raise HistoryError(operation.invoke_order, _other_model(model, operation.f))
        history.add(operation)
        counts[key] += 1
    decisions = _decide(histories, budget, started)
    keys = {
        key: KeyVerdict(key, decision.outcome, counts[key], decision.configurations)
        for key, decision in decisions.items()
    }
    bad = [key for key, decision in decisions.items() if decision.outcome is Outcome.VIOLATION]
    if bad and explain:
        limits = Limits(max(SHRINK_CONFIGURATIONS, keys[bad[0]].configurations))
        keys[bad[0]].window = histories[bad[0]].explain(decisions[bad[0]], limits, budget.explain_seconds)
    return Verdict(model, _overall(decisions), total, sum(counts.values()), dict(skipped), keys)


def _other_model(model: str, function: Function) -> str:
    others = [name for name, history in MODELS.items() if function in history.FUNCTIONS]
    return f"the model {model} has no {function}: judge this history with --model {' or '.join(others)}"


def _decide(histories: dict[str, KeyHistory], budget: Budget, started: float) -> dict[str, Decision]:
    """Judge each key quickly. Then judge the rest, each with an equal share of the remaining time."""
    end = None if budget.seconds is None else started + budget.seconds
    quick = Limits(min(QUICK_CONFIGURATIONS, budget.configurations), end)
    decisions = {}
    for key, history in histories.items():
        decisions[key] = Decision(Outcome.UNKNOWN) if quick.passed() else history.decide(quick)
    hard = [key for key, decision in decisions.items() if decision.outcome is Outcome.UNKNOWN]
    if budget.configurations <= quick.configurations:
        return decisions
    for number, key in enumerate(hard):
        limits = Limits(budget.configurations)
        if end is not None:
            now = time.monotonic()
            if now >= end:
                break
            limits.deadline = now + (end - now) / (len(hard) - number)
        decisions[key] = histories[key].decide(limits)
    return decisions


def _overall(decisions: dict[str, Decision]) -> Outcome:
    outcomes = {decision.outcome for decision in decisions.values()}
    for outcome in (Outcome.VIOLATION, Outcome.UNKNOWN):
        if outcome in outcomes:
            return outcome
    return Outcome.VALID
