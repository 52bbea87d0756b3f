"""Plans changes of membership: turns a request and the leader's view into a change or a refusal.

    add      a learner joins under a new id; if requested, the leader promotes it once it has caught up
    promote  a learner gets a vote
    remove   learners leave; voters are demoted to learners first, and then the request is planned again;
             several members take a joint change, which the leader completes by itself
    replace  an empty node takes a member's place, with the same id and the next incarnation; it has lost the
             member's promises, so it has no vote until it has caught up
    update   a member gets new addresses

These are pure functions without a clock. `View` says which members are healthy and how far each log is. A
refusal is a `Fault` whose message explains what would happen, and what to do. Each `_check_` function returns
a `Fault` or None, so `first or second` gives the first refusal.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import msgspec

from raftstate._util.address import NAME_FORM, NAME_PATTERN, check_new_address
from raftstate.errors import ConfigError
from raftstate.server.machine.types import (
    Fault,
    Member,
    MemberChange,
    exhausted,
    failed_precondition,
    invalid,
)
from raftstate.server.node.peers.messages import (
    AddMember,
    MemberRequest,
    PromoteMember,
    RemoveMembers,
    ReplaceMember,
    UpdateMember,
)
from raftstate.server.raft.membership import ConfChangeError, next_conf_state
from raftstate.server.raft.types import ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState

VOTERS_MAX = 7
"""Each further voter adds another copy to every write. etcd's documentation sets the same limit."""
LEARNERS_MAX = 7
"""As many as voters, so that a whole cluster can move to other machines at once."""
PROMOTE_LAG_MAX = 1_000
"""How many entries a learner may be behind the commit index to count as caught up: about a second in a busy
cluster. That is short for an operator, but large enough for a learner under steady load.
"""

_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True, slots=True)
class View:
    """The leader's view at one moment."""

    own_id: int
    conf_state: ConfState
    members: Collection[Member]
    last_member_id: int
    commit_index: int
    match: Mapping[int, int]
    """How far each member's log is known to match this one's; 0: unknown."""
    healthy: frozenset[int]
    """Members heard from recently, including the leader."""
    replicating: frozenset[int]
    """Members that receive entries continuously, rather than a probe or a snapshot."""
    moved: Mapping[int, tuple[str, str]]
    """The peer and client addresses that members have announced, whatever their records say."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A change to propose, and the ids of the affected members. `change` None: the request is already
    fulfilled.
    """

    ids: tuple[int, ...]
    change: ConfChangeV2 | None = None
    is_first_step: bool = False
    """Whether the change only demotes members that are to be removed."""


def check_request(request: MemberRequest) -> Fault | None:
    """Return what is wrong with a request, regardless of the cluster's state."""
    match request:
        case AddMember(name, peer, client):
            return (
                _check_name(name)
                or _check_address("peer_address", peer)
                or _check_address("client_address", client)
            )
        case ReplaceMember(_, peer, client):
            fault = _check_address("peer_address", peer) if peer else None
            return fault or (_check_address("client_address", client) if client else None)
        case UpdateMember(_, peer, client):
            return _check_address("peer_address", peer) or _check_address("client_address", client)
        case RemoveMembers(names):
            if not names or len(set(names)) != len(names):
                return invalid(f"names must hold at least one member, each once; got {names}", "names")
    return None


def plan(view: View, request: MemberRequest) -> Plan | Fault:
    """Return the change for a request, or why it is refused."""
    fault = check_request(request)
    if fault is not None:
        return fault
    match request:
        case AddMember():
            return _add(view, request)
        case PromoteMember():
            return _promote(view, request)
        case RemoveMembers():
            return _remove(view, request)
        case ReplaceMember():
            return _replace(view, request)
        case UpdateMember():
            return _update(view, request)


def changes_voters(view: View, change: ConfChangeV2) -> bool:
    """Return whether a planned change gives or takes a vote."""
    return next_conf_state(view.conf_state, change).voters != view.conf_state.voters


def check_progress(view: View, request: MemberRequest, change: ConfChangeV2, index: int) -> Fault | None:
    """Refuse a planned change of the voters if it depends on members that have not stored entry `index`.

    A node whose disk hangs still answers heartbeats, so `View.healthy` includes it.
    """
    old = set(view.conf_state.voters)
    new = set(next_conf_state(view.conf_state, change).voters)
    counted = new if isinstance(request, ReplaceMember) else old | new
    stored = {id for id in counted if view.match.get(id, 0) >= index}
    if new - old <= stored and all(2 * len(voters & stored) > len(voters) for voters in (old, new)):
        return None
    reasons = [
        f"{_names(view, [id])} answers, but does not store new entries in time: look at its disk"
        if id in view.healthy
        else f"{_names(view, [id])} does not answer the leader: start it"
        for id in sorted(counted - stored)
    ]
    return failed_precondition(f"with this change the cluster could lose its quorum. {'. '.join(reasons)}")


def _add(view: View, request: AddMember) -> Plan | Fault:
    existing = _find(view, request.name)
    if existing is not None:
        return _add_again(view, request, existing)
    fault = _check_addresses(view, 0, request.peer_address, request.client_address)
    if fault is not None:
        return fault
    learners = [member for member in view.members if member.learner]
    voters = len(view.members) - len(learners) + sum(member.promote for member in learners)
    if request.promote and voters >= VOTERS_MAX:
        return exhausted(
            f"the cluster has {voters} members that vote or are about to, the limit is {VOTERS_MAX}; remove "
            "one first, or add a learner that stays one",
        )
    if len(learners) >= LEARNERS_MAX:
        return exhausted(
            f"the cluster has {len(learners)} learners, the limit is {LEARNERS_MAX}; promote or remove one "
            "first",
        )
    member = Member(
        id=view.last_member_id + 1,
        incarnation=1,
        name=request.name,
        peer_address=request.peer_address,
        client_address=request.client_address,
        learner=True,
        promote=request.promote,
    )
    return Plan((member.id,), _change(ConfChangeType.ADD_LEARNER_NODE, member))


def _add_again(view: View, request: AddMember, existing: Member) -> Plan | Fault:
    """Handle a request to add a member that already exists. A client repeats its request if the answer was
    lost.

    Until the node has joined, its (empty) directory can still be provided. Afterwards, an empty directory
    would belong to a node that forgot its promises.
    """
    requested = (request.peer_address, request.client_address)
    if (existing.peer_address, existing.client_address) != requested:
        return failed_precondition(
            f"the name {existing.name} is in use by node {existing.id} at {existing.peer_address}; choose "
            "another name",
            "name",
        )
    if existing.learner and existing.incarnation == 1 and not view.match.get(existing.id, 0):
        return Plan((existing.id,))
    return failed_precondition(
        f"{existing.name} is a member already (node {existing.id}, with these addresses), and has taken "
        f"part; start it with its data, or replace it (`raftstate member replace {existing.name}`) if they "
        "are lost",
        "name",
    )


def _promote(view: View, request: PromoteMember) -> Plan | Fault:
    member = _find(view, request.name)
    if member is None:
        return _unknown_member(view, request.name)
    if not member.learner:
        return failed_precondition(f"{member.name} is no learner: it has a vote already", "name")
    if len(view.conf_state.voters) >= VOTERS_MAX:
        return exhausted(
            f"the cluster has {len(view.conf_state.voters)} voters, the limit is {VOTERS_MAX}; remove one "
            "first",
        )
    fault = _check_caught_up(view, member)
    if fault is not None:
        return fault
    record = msgspec.structs.replace(member, learner=False, promote=False)
    change = _change(ConfChangeType.ADD_NODE, record)
    return _check_quorum(view, change, f"with {member.name} as a voter") or Plan((member.id,), change)


def _check_caught_up(view: View, member: Member) -> Fault | None:
    match = view.match.get(member.id, 0)
    if member.id not in view.healthy:
        return failed_precondition(
            f"{member.name} does not answer the leader, so it could not vote; start it, and check that the"
            " leader can reach it",
        )
    if member.id in view.replicating and match and view.commit_index - match <= PROMOTE_LAG_MAX:
        return None
    return failed_precondition(
        f"{member.name} is {view.commit_index - match} entries behind (its log is known up to {match} of "
        f"{view.commit_index}), the limit is {PROMOTE_LAG_MAX}; wait until it has caught up",
    )


def _remove(view: View, request: RemoveMembers) -> Plan | Fault:
    leaving: list[Member] = []
    for name in request.names:
        member = _find(view, name)
        if member is None:
            return _unknown_member(view, name)
        leaving.append(member)
    ids = tuple(member.id for member in leaving)
    what = ", ".join(request.names)
    if set(view.conf_state.voters) <= set(ids):
        return failed_precondition(
            f"without {what} no voter would be left: a cluster needs one at least. To give a cluster up, "
            "stop its nodes and delete their directories",
        )
    # A removed node halts, and the others may need its vote until they can't forget the change (`barrier`).
    voters = [id for id in ids if id in view.conf_state.voters]
    kind = ConfChangeType.ADD_LEARNER_NODE if voters else ConfChangeType.REMOVE_NODE
    change = ConfChangeV2(
        changes=tuple(ConfChangeSingle(kind, id) for id in voters or ids), context=_encode(MemberChange())
    )
    return _check_quorum(view, change, f"without {what}") or Plan(ids, change, is_first_step=bool(voters))


def _replace(view: View, request: ReplaceMember) -> Plan | Fault:
    member = _find(view, request.name)
    if member is None:
        return _unknown_member(view, request.name)
    if request.incarnation and request.incarnation < member.incarnation:
        return Plan((member.id,))
    peer = request.peer_address or member.peer_address
    client = request.client_address or member.client_address
    # Keep its current addresses. If another node uses them by now, this one will announce its new ones.
    fault = _check_distinct(peer, client) or _check_unused(
        view, member.id, request.peer_address, request.client_address
    )
    if fault is not None:
        return fault
    if member.id == view.own_id:
        return failed_precondition(
            f"{member.name} leads, and so has its data; hand leadership over first "
            "(`raftstate transfer-leader`) if it is to begin anew nevertheless",
        )
    voters = set(view.conf_state.voters)
    others = (voters & view.healthy) - {member.id}
    needed = len(voters) // 2 + 1
    if member.id in voters and len(others) < needed:
        # Its acknowledged entries may be lost, so the remaining members must have everything that was
        # committed.
        return failed_precondition(
            f"without {member.name} {len(others)} of {len(voters)} voters answer, and {needed} must: only a "
            "quorum of the others is certain to hold everything that was acknowledged. Bring other voters "
            "back first",
        )
    record = msgspec.structs.replace(
        member,
        incarnation=member.incarnation + 1,
        peer_address=peer,
        client_address=client,
        learner=True,
        promote=member.promote or not member.learner,
    )
    return Plan((member.id,), _change(ConfChangeType.ADD_LEARNER_NODE, record))


def _update(view: View, request: UpdateMember) -> Plan | Fault:
    member = next((member for member in view.members if member.id == request.id), None)
    if member is None:
        return invalid(f"node {request.id} is no member", "id")
    record = msgspec.structs.replace(
        member, peer_address=request.peer_address, client_address=request.client_address
    )
    if record == member:
        return Plan((member.id,))
    fault = _check_addresses(view, member.id, request.peer_address, request.client_address)
    return fault or Plan((member.id,), _change(ConfChangeType.UPDATE_NODE, record))


def _change(kind: ConfChangeType, member: Member) -> ConfChangeV2:
    return ConfChangeV2(changes=(ConfChangeSingle(kind, member.id),), context=_encode(MemberChange([member])))


def _check_quorum(view: View, change: ConfChangeV2, what: str) -> Fault | None:
    """Refuse a change if the voters that answer would be no quorum of the new configuration."""
    try:
        voters = next_conf_state(view.conf_state, change).voters
    except ConfChangeError as error:
        return failed_precondition(f"the present configuration does not allow this change: {error}")
    healthy = set(voters) & view.healthy
    needed = len(voters) // 2 + 1
    if len(healthy) >= needed:
        return None
    silent = _names(view, set(voters) - healthy)
    return failed_precondition(
        f"{what} the cluster would lose its quorum: it would have {len(voters)} voters, of which {needed} "
        f"must answer, and {len(healthy)} do (not {silent}). Bring these back first, or remove them first",
    )


def _find(view: View, name: str) -> Member | None:
    return next((member for member in view.members if member.name == name), None)


def _unknown_member(view: View, name: str) -> Fault:
    return invalid(
        f"no member is named {name!r}; members are {_names(view, (member.id for member in view.members))}",
        "name",
    )


def _names(view: View, ids: Iterable[int]) -> str:
    names = {member.id: member.name for member in view.members}
    return ", ".join(names.get(id, f"node {id}") for id in sorted(ids))


def _check_addresses(view: View, own_id: int, peer_address: str, client_address: str) -> Fault | None:
    return _check_distinct(peer_address, client_address) or _check_unused(
        view, own_id, peer_address, client_address
    )


def _check_distinct(peer_address: str, client_address: str) -> Fault | None:
    if peer_address == client_address:
        return invalid(
            f"peers and clients can't use the same address, {peer_address}; give two ports",
            "peer_address",
        )
    return None


def _check_unused(view: View, own_id: int, peer_address: str, client_address: str) -> Fault | None:
    """Return which other member has one of these addresses. Empty addresses are not checked."""
    for member in view.members:
        if member.id == own_id:
            continue
        # Nodes may even have exchanged their addresses.
        present = view.moved.get(member.id, (member.peer_address, member.client_address))
        for field, requested in (("peer_address", peer_address), ("client_address", client_address)):
            if requested and requested in present:
                return failed_precondition(
                    f"the address {requested} is in use by {member.name} (node {member.id}); each node "
                    "needs its own",
                    field,
                )
    return None


def _check_name(name: str) -> Fault | None:
    if re.fullmatch(NAME_PATTERN, name):
        return None
    return invalid(f"name must be {NAME_FORM}, got {name!r:.80}", "name")


def _check_address(field: str, address: str) -> Fault | None:
    try:
        check_new_address(address)
    except ConfigError as error:
        return invalid(f"{field}: {error.message}", field)
    return None
