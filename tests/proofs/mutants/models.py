"""Mutants of the models: claims, fencing, limits, `together` and `forget`."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        94,
        "a record is written without comparing its revision",
        Edit(
            "raftstate/models/base/records.py",
            "written_at(key, 0 if old is None else old.revision),",
            "written_at(key, 0 if old is None else old.revision),) if old is None else (",
        ),
        caught_by="test_a_job_is_claimed_once",
    ),
    Mutant(
        95,
        "a try writes steps without its fencing token",
        Edit("raftstate/models/queue/run/claim.py", "Change((held,)) + ", "Change() + "),
        caught_by="test_a_try_that_was_taken_over_writes_no_step",
    ),
    Mutant(
        96,
        "a claim does not check that its slot is still free",
        Edit(
            "raftstate/models/queue/stored/limits.py",
            "Change((where(start, range_end=end).missing(),))",
            "Change()",
        ),
        caught_by="test_two_claims_can_t_take_the_last_slot",
    ),
    Mutant(
        97,
        "together commits without comparing what its function has read",
        Edit("raftstate/client/together.py", ".when(unchanged, *self._compares())", ".when(unchanged)"),
        caught_by="test_a_function_runs_again_if_what_it_has_read_changes",
    ),
    Mutant(
        98,
        "a job's log and steps are sealed under the store's key",
        Edit(
            "raftstate/models/queue/run/claim.py",
            "change.owned_by(self.record.sealed_for)",
            "change",
        ),
        caught_by="test_a_forget_takes_all_rows_of_a_job",
    ),
    Mutant(
        99,
        "a running job gives its forgotten owner a new key",
        Edit(
            "raftstate/models/queue/worker/pools/pool.py",
            "acting_for.set(job._record.sealed_for)",
            "acting_for.set(None)",
        ),
        caught_by="test_a_job_is_stopped_and_can_t_bring_its_owner_back",
    ),
)
