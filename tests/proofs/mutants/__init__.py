"""Mutants: small defects in the product. Each brings back the bug of one case, and the tests must catch it.

`python -m tests.mutants` runs them. It shows that each test can really fail.
"""

from __future__ import annotations

from tests.proofs.cases import TITLES
from tests.proofs.mutants import (
    clients_and_snapshots,
    cold_pages,
    design,
    elections_and_reads,
    first_start,
    jobs,
    lmdb_and_disk,
    log_and_vote,
    membership,
    memory,
    models,
    overload,
    schedules,
    short_ways,
    slow_disks,
    steps,
    typed_jobs,
    watches,
)
from tests.proofs.mutants.mutant import Mutant

MUTANTS: tuple[Mutant, ...] = tuple(
    sorted(
        (
            *log_and_vote.MUTANTS,
            *membership.MUTANTS,
            *elections_and_reads.MUTANTS,
            *clients_and_snapshots.MUTANTS,
            *lmdb_and_disk.MUTANTS,
            *cold_pages.MUTANTS,
            *design.MUTANTS,
            *first_start.MUTANTS,
            *jobs.MUTANTS,
            *models.MUTANTS,
            *schedules.MUTANTS,
            *short_ways.MUTANTS,
            *slow_disks.MUTANTS,
            *memory.MUTANTS,
            *overload.MUTANTS,
            *steps.MUTANTS,
            *typed_jobs.MUTANTS,
            *watches.MUTANTS,
        ),
        key=lambda mutant: mutant.case,
    )
)

_cases = [mutant.case for mutant in MUTANTS]
assert len(set(_cases)) == len(_cases), f"each case has one mutant at most; got {_cases}"
assert set(_cases) <= TITLES.keys(), f"a mutant has a case that is not in tests/proofs/cases.py: {_cases}"
