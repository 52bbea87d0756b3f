"""What is written as TOML is read back the same."""

from __future__ import annotations

import tomllib

from raftstate.config.tomlfile import dump_toml, edit_toml

ANY_TEXT = "".join(map(chr, range(0x200))) + "\u2028\U0001f600"


def test_any_text_and_any_id_come_back() -> None:
    values = {
        "cluster": {"members": [{"id": 1}, {"id": 2}], "cluster_id": 2**64 - 1},
        "of": {"a.b": ANY_TEXT},
    }
    assert tomllib.loads(dump_toml({"none": None, **values, "last": True})) == values | {"last": True}
    assert tomllib.loads(edit_toml("", {"text": ANY_TEXT})) == {"text": ANY_TEXT}


def test_an_edit_keeps_comments_and_leaves_tables_alone() -> None:
    text = '# mine\na = 1 # why\nb = """\n[no table]\n"""\n\n[table]\na = 1\nb = 2\n'
    edited = edit_toml(text, {"a": 2, "b": None, "c": "new", "d": None})
    assert edited == '# mine\na = 2 # why\nc = "new"\n\n[table]\na = 1\nb = 2\n'
