"""Reads the answers that killed programs have logged."""

from __future__ import annotations


def answers(logs):
    outputs = [each.read_bytes().split(b"\n")[:-1] for each in logs.glob("*.out")]
    return {key: int(revision) for lines in outputs for key, revision in map(bytes.split, lines)}
