"""A stored error keeps its class on every Python, also if another one has stored it."""

from __future__ import annotations

import re
import sys

import pydantic
import pytest
from msgspec.structs import replace

from raftstate.errors import JobFailedError
from raftstate.models.queue.stored.caught import Caught


def stored_as(module: str, name: str) -> Caught:
    caught = Caught.of(Exception("why"))
    failure = replace(caught.failure, module=module, name=name, text=f"{name}: why")
    return replace(caught, failure=failure, classes=[f"{module}:{name}", *caught.classes])


@pytest.mark.parametrize("name", ["error", "PatternError"])
def test_a_class_that_python_has_renamed_comes_back_under_either_name(name: str) -> None:
    error = stored_as("re", name).exception()
    assert (isinstance(error, re.error), str(error)) == (True, "why")


@pytest.mark.parametrize("is_declared", [True, False])
def test_a_module_is_imported_only_if_the_program_has_a_lazy_import_of_it(is_declared, tmp_path, monkeypatch):
    module = f"bank_{is_declared}"
    (tmp_path / f"{module}.py").write_text("class Declined(Exception): pass")
    monkeypatch.syspath_prepend(tmp_path)
    declared = {module, f"{module}.Declined"} if is_declared else set()
    monkeypatch.setattr(sys, "lazy_modules", declared, raising=False)
    kind = type(stored_as(module, "Declined").exception())
    was_imported = sys.modules.pop(module, None) is not None
    assert (kind.__name__, was_imported) == (("Declined", True) if is_declared else ("Exception", False))


def test_a_child_s_validation_error_has_its_class_and_ours() -> None:
    with pytest.raises(pydantic.ValidationError) as raised:
        pydantic.TypeAdapter(int).validate_python("many")
    error = Caught.of(raised.value).stand_in("why", is_from_child=True)
    assert isinstance(error, pydantic.ValidationError)
    assert isinstance(error, JobFailedError)
    assert [each["type"] for each in error.errors()] == ["int_parsing"]
