"""A stored error keeps its class on every Python, also if another one has stored it."""

from __future__ import annotations

import re
import sys

import pydantic
import pytest
from msgspec.structs import replace

from raftstate.errors import JobFailedError
from raftstate.models.base.steps.caught import Caught


def stored_as(module: str, name: str) -> Caught:
    caught = Caught.of(Exception("why"))
    failure = replace(caught.failure, module=module, name=name, text=f"{name}: why")
    return replace(caught, failure=failure, classes=[f"{module}:{name}", *caught.classes])


@pytest.mark.parametrize("name", ["error", "PatternError"])
def test_a_class_that_python_has_renamed_comes_back_under_either_name(name: str) -> None:
    error = stored_as("re", name).for_replay()
    assert (isinstance(error, re.error), str(error), len(error.__notes__)) == (True, "why", 1)


def test_a_class_that_is_not_loaded_stays_so_and_the_error_says_what_to_do(tmp_path, monkeypatch) -> None:
    (tmp_path / "some_bank.py").write_text("class Declined(Exception): pass")
    monkeypatch.syspath_prepend(tmp_path)
    error = stored_as("some_bank", "Declined").for_replay()
    assert (type(error), "some_bank" in sys.modules) == (Exception, False)
    assert "some_bank:Declined is not loaded in this worker" in error.__notes__[-1]
    group = replace(Caught.of(ExceptionGroup("all", [error])), members=[stored_as("some_bank", "Declined")])
    assert group.for_replay().__notes__[1:] == error.__notes__[1:]


def test_a_child_s_validation_error_has_its_class_and_ours() -> None:
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python("many")
    error = Caught.of(raised.value).stand_in("why", is_from_child=True)
    assert isinstance(error, pydantic.ValidationError)
    assert isinstance(error, JobFailedError)
    assert [each["type"] for each in error.errors()] == ["int_parsing"]
