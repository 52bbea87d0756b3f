"""Tests the benchmark of recall, on a made-up file in LoCoMo's format."""

from __future__ import annotations

import argparse
import json
from pathlib import Path

import pytest
from rich.console import Console

from bench import recall
from chaos.errors import UnavailableError

SAMPLE = {
    "conversation": {
        "session_10": [{"speaker": "Bob", "dia_id": "D10:1", "text": "Chess."}],
        "session_2": [{"speaker": "Zoë", "dia_id": "D2:1", "text": "Your hobby?"}],
        "session_2_date_time": "noon",
    },
    "qa": [
        {"question": "Which hobbies?", "evidence": ["D2:1; D10:1"], "category": 1},
        {"question": "No such turn?", "evidence": ["D9:9"], "category": 2},
        {"question": "No answer?", "evidence": ["D2:1"], "category": 5},
    ],
}


def test_recall_is_the_share_of_the_evidence_that_is_found(tmp_path: Path) -> None:
    (file := tmp_path / "sample.json").write_text(json.dumps([SAMPLE]), "utf-8-sig")
    assert recall.read(str(file))[0].turns == ["Zoë: Your hobby?", "Bob: Chess."]
    args = argparse.Namespace(
        file=str(file), embed="tests.models.memory.memories:embed", embed_query=None, conversations="1-5"
    )
    figures = recall.run(args)
    whole = dict.fromkeys(["words+neighbors", "meaning", "hybrid", "hybrid+neighbors", "fts5+meaning"], 1)
    whole |= {"adaptive": 1, "adaptive+neighbors": 1}
    assert figures == {"questions": 1, "recall": {"words": 0.5, "fts5": 0.5, **whole}}
    recall.print_figures(Console(), args, figures)


@pytest.mark.parametrize(
    "content", ["", "[]", "[1]", '[{"qa": []}]', json.dumps([SAMPLE]).replace('"Chess."', "null")]
)
def test_another_file_is_refused_by_its_name(tmp_path: Path, content: str) -> None:
    (file := tmp_path / "other.json").write_text(content)
    with pytest.raises(UnavailableError, match=r"other\.json"):
        recall.run(argparse.Namespace(file=str(file), embed=None, conversations="1-10"))
