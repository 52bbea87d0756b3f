"""Mutants of the cases 87 to 93: first starts, and disks that are lost or not mounted."""

from __future__ import annotations

from tests.proofs.mutants.mutant import Edit, Mutant

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        87,
        "a member founds the cluster once it has heard from all others, even if they have not heard from it",
        Edit(
            "raftstate/server/node/peers/messages.py",
            "return not self.unheard and not self.unconfirmed",
            "return not self.unheard",
        ),
        caught_by="test_no_schedule_with_one_lost_disk_or_one_twin_forgets_a_write_or_gets_stuck",
    ),
    Mutant(
        88,
        "a member remembers the last directory id that it hears from another member, not the first",
        Edit(
            "raftstate/server/node/members/founding.py",
            "ids.setdefault(report.member, report.directory)",
            "ids[report.member] = report.directory",
        ),
        caught_by="test_an_empty_directory_that_replaces_a_listed_one_never_founds_a_cluster",
    ),
    Mutant(
        89,
        "a member that had joined and starts empty gets a log at once, with its old incarnation",
        Edit(
            "raftstate/server/app/stores.py",
            "        if settings.founds_alone:",
            "        if settings.founds_alone or settings.join:",
        ),
        caught_by="test_a_joining_member_has_no_log_until_it_is_admitted",
    ),
    Mutant(
        90,
        "a cluster of one goes on serving clients while nodes of another cluster with its id call it",
        Edit(
            "raftstate/server/node/members/cluster_identity.py",
            "self.refuse_clients(hello.from_id)\n                else:",
            "pass\n                else:",
        ),
        caught_by="test_a_node_that_begins_alone_ends_no_other",
    ),
    Mutant(
        91,
        "a node creates its missing data directory, although --require-data says that it must exist",
        Edit(
            "raftstate/config/folder.py",
            "    if not os.path.isdir(path):\n",
            "    if not path.is_absolute():\n",
        ),
        caught_by="test_require_data_never_creates_the_node_s_directory",
    ),
    Mutant(
        92,
        "a client trusts the first cluster that it finds at its addresses",
        Edit(
            "raftstate/client/connection/discovery.py",
            "    if len(addresses) < 2:\n",
            "    if len(addresses) < 3:\n",
        ),
        caught_by="test_a_new_client_that_finds_two_clusters_names_them_and_uses_neither",
    ),
    Mutant(
        93,
        "a node ends as soon as any node says that it was removed, whatever its cluster",
        Edit(
            "raftstate/server/node/members/cluster_identity.py",
            "        if is_same is not None:\n            return is_same\n",
            "        if is_same is not True:\n            return True\n",
        ),
        Edit(
            "raftstate/server/node/members/cluster_identity.py",
            "                return True\n        return is_other\n",
            "                return False\n        return False\n",
        ),
        caught_by="test_a_node_that_begins_alone_does_not_end_one_that_waits_for_its_data",
    ),
)
