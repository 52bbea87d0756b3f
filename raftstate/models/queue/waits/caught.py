"""Errors that a job's function has caught. A later run gets each as the same class, and so takes the same
branch.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import msgspec

from raftstate.errors import InvalidArgumentError
from raftstate.models.base.failures import Failure, add_note, failure_of, made_again
from raftstate.models.codec import codec

_ATTRIBUTE_BYTES_MAX, _ATTRIBUTES_MAX = 1_000, 20


class Caught(msgspec.Struct, frozen=True):
    """An exception. `classes`: its class and its bases. `attributes`: those that are small plain data."""

    failure: Failure
    classes: list[str]
    attributes: dict[str, bytes]

    @classmethod
    def of(cls, error: Exception) -> Caught:
        """Return what is stored of an exception."""
        attributes: dict[str, bytes] = {}
        for name, value in vars(error).items():
            with suppress(InvalidArgumentError):  # it is no plain data
                encoded = codec.encode(value)
                if len(encoded) <= _ATTRIBUTE_BYTES_MAX and len(attributes) < _ATTRIBUTES_MAX:
                    attributes[name] = encoded
        return cls(failure_of(error), [_path(each) for each in type(error).__mro__], attributes)

    def exception(self) -> Exception:
        """Return the exception. If this process has not imported its class, it has the nearest base."""
        error = made_again(self.failure) or self._without_constructor()
        vars(error).update({name: codec.decode(value) for name, value in self.attributes.items()})
        add_note(error, f"An earlier run of the job got this error:\n{self.failure.traceback.rstrip()}")
        return error

    def _without_constructor(self) -> Exception:
        # A class that a function defines exists once for each call. The newest comes last.
        known = {_path(each): each for each in _with_subclasses(Exception)}
        text = self.failure.text.partition(": ")[2]
        for kind in (known[path] for path in self.classes if path in known):
            if issubclass(kind, ExceptionGroup):
                with suppress(TypeError):  # a subclass wants other arguments, so a base is next
                    return kind(text, [Exception(text)])
            else:
                with suppress(TypeError):
                    error = kind.__new__(kind)
                    arguments = codec.decode(self.failure.arguments) if self.failure.arguments else (text,)
                    Exception.__init__(error, *arguments)  # a frozen dataclass refuses to set `args`
                    return error
        return Exception(text)


def _path(kind: type) -> str:
    return f"{kind.__module__.replace('__mp_main__', '__main__')}:{kind.__qualname__}"


def _with_subclasses(kind: type[Exception]) -> Iterator[type[Exception]]:
    yield kind
    for each in kind.__subclasses__():
        yield from _with_subclasses(each)
