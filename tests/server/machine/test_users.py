"""Users, roles and rights in the replicated state."""

from __future__ import annotations

import pytest

from raftstate.errors import DataLossError
from raftstate.pb.v1.pipeline_pb2 import Command
from raftstate.server.machine.rows.hot_rows import USERS_KEY
from raftstate.server.machine.rows.tables import Table
from raftstate.server.machine.rows.user_records import (
    PutRole,
    PutUser,
    RemoveRole,
    RemoveUser,
    Right,
    RotateToken,
    UserChange,
)
from raftstate.server.machine.types import (
    Answer,
    ByUser,
    Cancel,
    Cancelled,
    ChangeUsers,
    ClientItem,
    Close,
    Code,
    Done,
    ItemResult,
    Refused,
    Register,
    Registered,
    SessionId,
)
from raftstate.server.machine.users import OWNER, Keys, Need, Rights
from raftstate.server.machine.verify import check_state
from tests.server.machine.rig import (
    Rig,
    answers,
    batch,
    codes,
    delete,
    grant,
    op_put,
    put,
    renew,
    revoke,
    txn,
)


def token(number: int) -> bytes:
    return bytes([number]) * 32


ADMIN = PutUser("root", ["admin"], is_new=True, token_hash=token(1))
BOB = PutUser("bob", [], is_new=True, token_hash=token(2))


def change(rig: Rig, *changes: UserChange) -> list[ItemResult]:
    return [rig.run(ByUser(OWNER, 0, ChangeUsers(each)))[0] for each in changes]


def refusal_of(rig: Rig, wrong: UserChange) -> tuple[Code, str]:
    before = rig.machine.users
    [refused] = change(rig, wrong)
    assert isinstance(refused, Refused), refused
    assert rig.machine.users is before
    return refused.fault.code, refused.fault.message


def test_users_are_found_by_their_tokens_also_after_a_load() -> None:
    rig = Rig()
    assert change(rig, BOB, ADMIN, RotateToken("bob", token(3), keep=True)) == [Done()] * 3
    for _ in range(2):
        users = rig.machine.users
        assert [users.by_token(token(n)) for n in (1, 2, 3, 4)] == ["root", "bob", "bob", None]
        rig.reload()
    change(rig, RotateToken("bob", token(4)))
    assert [rig.machine.users.by_token(token(n)) for n in (2, 3, 4)] == [None, None, "bob"]
    change(rig, RemoveUser("bob"))
    assert rig.machine.users.by_token(token(4)) is None
    check_state(rig.tables)


def test_a_cluster_is_open_until_a_user_may_manage_users() -> None:
    rig = Rig()
    change(rig, BOB)
    assert rig.machine.users.is_open
    change(rig, PutRole("manager", [Right("users")]), PutUser("bob", ["manager"], is_new=False))
    assert not rig.machine.users.is_open
    for reopening in (RemoveUser("bob"), PutRole("manager", []), PutUser("bob", [], is_new=False)):
        assert refusal_of(rig, reopening)[0] == Code.FAILED_PRECONDITION
    assert change(rig, RemoveUser("bob", last=True)) == [Done()]
    assert rig.machine.users.is_open


@pytest.mark.parametrize(
    ("wrong", "code", "says"),
    [
        (BOB, Code.FAILED_PRECONDITION, "there is a user bob already"),
        (PutUser("eve", ["none"], is_new=True), Code.FAILED_PRECONDITION, "there is no role none"),
        (PutUser("eve", [], is_new=False), Code.FAILED_PRECONDITION, "there is no user eve"),
        (PutUser("eve", [], is_new=True, token_hash=token(2)), Code.FAILED_PRECONDITION, "has this token"),
        (PutUser("eve", [], is_new=True, token_hash=b"short"), Code.INVALID, "SHA-256 of a token"),
        (PutUser("no spaces", [], is_new=True), Code.INVALID, "a name has 1 to 63"),
        (RotateToken("bob", b""), Code.INVALID, "SHA-256 of a token"),
        (RemoveUser("eve"), Code.FAILED_PRECONDITION, "there is no user eve"),
        (RemoveRole("eve"), Code.FAILED_PRECONDITION, "there is no role eve"),
        (PutRole("admin", []), Code.FAILED_PRECONDITION, "can't be changed"),
        (PutRole("x", [Right("rx", b"a")]), Code.INVALID, "a right is r, w or rw"),
        (PutRole("x", [Right("users", b"a")]), Code.INVALID, "with a prefix"),
        (PutRole("x", [Right("r", b"a" * 2049)]), Code.INVALID, "at most 2048 bytes"),
        (PutRole("x", [Right("r")] * 101), Code.INVALID, "100 rights"),
    ],
)
def test_an_invalid_change_of_users_is_refused(wrong: UserChange, code: Code, says: str) -> None:
    rig = Rig()
    change(rig, ADMIN, BOB)
    found, message = refusal_of(rig, wrong)
    assert found == code
    assert says in message


def test_a_role_in_use_can_t_be_removed() -> None:
    rig = Rig()
    change(rig, PutRole("jobs", [Right("rw", b"jobs/")]), PutUser("bob", ["jobs"], is_new=True))
    assert "bob for one" in refusal_of(rig, RemoveRole("jobs"))[1]
    assert change(rig, PutUser("bob", [], is_new=False), RemoveRole("jobs")) == [Done()] * 2


def test_the_digest_covers_users() -> None:
    digests = set()
    for changed in (ADMIN, ADMIN, BOB):
        rig = Rig()
        change(rig, changed)
        digests.add(rig.machine.digest)
    assert len(digests) == 2


def test_damaged_users_are_found() -> None:
    rig = Rig()
    change(rig, ADMIN)
    rig.tables.put(Table.HOT, USERS_KEY, b"\x00" * 20)
    with pytest.raises(DataLossError, match="damaged"):
        check_state(rig.tables)


def test_the_loss_of_the_row_with_the_users_does_not_open_a_closed_cluster() -> None:
    rig = Rig()
    change(rig, ADMIN, PutUser("root", ["admin"], is_new=False), BOB)
    rig.tables.delete(Table.HOT, USERS_KEY)
    for look in (rig.reload, lambda: check_state(rig.tables)):
        with pytest.raises(DataLossError, match="the row with the users has vanished"):
            look()


def test_a_cluster_whose_users_are_all_removed_is_open_after_a_load() -> None:
    rig = Rig()
    change(rig, ADMIN, RemoveUser("root", last=True))
    rig.reload()
    assert rig.machine.users.is_open
    check_state(rig.tables)


# ---- the reach of rights


@pytest.mark.parametrize(
    ("start", "end", "is_held"),
    [
        (b"a/1", b"a/1\x00", True),
        (b"a/", b"a0", True),
        (b"a/", b"a0\x00", False),
        (b"a", b"a0", False),
        (b"a/", None, False),
        (b"b/", b"d", True),  # covered by b and c together
        (b"b", b"d\x00", False),
        (b"e", b"f", False),
        (b"\xff\xff", None, True),
        (b"\xff", None, False),
        (b"\x00", None, False),
    ],
)
def test_an_interval_must_lie_within_the_prefixes(start: bytes, end: bytes | None, is_held: bool) -> None:
    assert Keys([b"a/", b"a/long", b"c", b"b", b"\xff\xff"]).holds(start, end) == is_held


def test_a_right_to_all_keys_holds_every_interval() -> None:
    rights = Rights("u", [Right("r"), Right("w", b"a")])
    assert rights.allow(Need("r", b"\x00", None))
    assert not rights.allow(Need("w", b"\x00", None))
    assert not rights.has_all_keys
    assert Rights("u", [Right("rw")]).has_all_keys
    assert not Rights("u", [Right("erase"), Right("compact")]).allow(Need("r", b"r", b"s"))


# ---- leases


def closed(**prefixes: str) -> Rig:
    """Return a closed cluster. `prefixes` has, for each user, the prefix of the keys that the user
    may write."""
    rig = Rig()
    change(rig, ADMIN)
    for name, prefix in prefixes.items():
        change(rig, PutRole(name, [Right("w", prefix.encode())]), PutUser(name, [name], is_new=True))
    return rig


def run(rig: Rig, user: str, *commands: Command, session: SessionId | None = None) -> dict[int, Answer]:
    return answers(rig.run(by(rig, user, batch(*commands, session=session)))[0])


def by(rig: Rig, user: str, item: ClientItem) -> ByUser:
    """Return an item as a node writes it to the log for a user whose request it has just admitted."""
    return ByUser(user, rig.machine.users.fingerprint_of(user), item)


def test_other_users_can_neither_use_nor_detect_a_lease() -> None:
    rig = closed(ann="", bob="")
    run(rig, "ann", grant(1, 7), put(2, b"ann", lease=7))
    others = (
        renew(1, 7),
        revoke(2, 7),
        put(3, b"x", lease=7),
        txn(4, then=[op_put(b"y", lease=7)]),
    )
    for _ in range(2):
        found = run(rig, "bob", *others, renew(5, 8))
        assert set(codes(found).values()) == {Code.LEASE_NOT_FOUND}
        of_none = found[5].fault
        of_ann = found[1].fault
        assert of_none is not None
        assert of_ann is not None
        # The message does not show that the lease exists.
        assert of_ann.message == of_none.message.replace("lease 8", "lease 7")
        rig.reload()
    for user in ("root", OWNER):
        assert codes(run(rig, user, renew(1, 7))) == {1: None}
    assert codes(run(rig, "ann", renew(1, 7), revoke(2, 7))) == {1: None, 2: None}
    check_state(rig.tables)


def test_a_user_can_renew_a_lease_only_while_allowed_to_write_all_its_keys() -> None:
    rig = closed(ann="locks/")
    run(rig, "ann", grant(1, 7), put(2, b"locks/1", lease=7), put(3, b"locks/2", lease=7), grant(4, 8))
    assert codes(run(rig, "ann", renew(1, 7))) == {1: None}
    change(rig, PutRole("ann", [Right("rw", b"locks/1"), Right("r")]))
    for _ in range(2):
        found = run(rig, "ann", renew(1, 7), revoke(2, 7), renew(3, 8))
        assert codes(found) == {1: Code.PERMISSION_DENIED, 2: Code.PERMISSION_DENIED, 3: None}
        assert found[1].fault is not None
        assert "lease 7 has keys that user ann may not write" in found[1].fault.message
        rig.reload()
    assert rig.reader.get(b"locks/2") is not None
    run(rig, "root", delete(1, b"locks/2"))
    assert codes(run(rig, "ann", renew(1, 7), revoke(2, 7))) == {1: None, 2: None}
    check_state(rig.tables)


def test_a_lease_from_an_open_cluster_goes_to_the_first_renewer_who_may_write_its_keys() -> None:
    rig = Rig()
    rig.write(grant(1, 7), put(2, b"jobs/1", lease=7), put(3, b"locks/1", lease=7))
    change(rig, PutRole("jobs", [Right("rw", b"jobs/"), Right("r")]), PutRole("all", [Right("w")]))
    change(rig, *(PutUser(name, [role], is_new=True) for name, role in (("eve", "jobs"), ("ann", "all"))))
    change(rig, ADMIN)
    # A user who can read a key knows the id of its lease, but may need more rights to use the lease.
    assert set(codes(run(rig, "eve", renew(1, 7), revoke(2, 7))).values()) == {Code.LEASE_NOT_FOUND}
    assert codes(run(rig, "ann", renew(1, 7))) == {1: None}
    rig.reload()
    change(rig, PutUser("bob", ["all"], is_new=True))
    assert codes(run(rig, "bob", renew(1, 7))) == {1: Code.LEASE_NOT_FOUND}
    assert [lease.owner for lease in rig.reader.leases(0, 10, 0)[0]] == ["ann"]
    assert rig.reader.leases(0, 10, 0, owner="bob") == ([], False)
    check_state(rig.tables)


# ---- sessions


def register(rig: Rig, user: str) -> SessionId:
    [result] = rig.run(by(rig, user, Register(7, 0)))
    assert isinstance(result, Registered)
    return result.session


def test_other_users_can_t_use_a_session() -> None:
    rig = closed(ann="", bob="")
    session = register(rig, "ann")
    of_ann = run(rig, "ann", put(1, b"a", prev_kv=True), session=session)
    for _ in range(2):
        for item in (batch(put(1, b"b"), session=session), Cancel(session, 1), Cancel(session, 2)):
            for user in ("bob", "root"):
                [refused] = rig.run(by(rig, user, item))
                assert isinstance(refused, Refused)
                assert refused.fault.code == Code.SESSION_EXPIRED
        rig.run(by(rig, "bob", Close(session)))
        rig.reload()
    assert rig.run(by(rig, "ann", Cancel(session, 1))) == [Cancelled(of_ann[1])]
    assert codes(run(rig, "ann", put(2, b"a"), session=session)) == {2: None}
    rig.run(by(rig, "ann", Close(session)))
    assert rig.machine.session_count == 0
    check_state(rig.tables)


def test_a_session_from_an_open_cluster_goes_to_the_first_user_who_uses_it() -> None:
    rig = Rig()
    session = rig.register()
    before = rig.write(put(1, b"a"), session=session)
    change(rig, ADMIN, BOB, PutUser("ann", ["admin"], is_new=True))
    assert run(rig, "ann", put(1, b"a"), session=session) == before
    rig.reload()
    assert rig.run(by(rig, "bob", Cancel(session, 2))) != [Cancelled(None)]
    assert rig.run(by(rig, "ann", Cancel(session, 2))) == [Cancelled(None)]


# ---- admission


@pytest.mark.parametrize(
    "item",
    [
        batch(put(1, b"a")),
        Register(1, 0),
        Cancel(SessionId(1, 7), 1),
        Close(SessionId(1, 7)),
        ChangeUsers(PutUser("eve", [], is_new=True)),
    ],
)
def test_an_item_that_was_admitted_by_rights_that_have_changed_since_is_not_run(
    item: ClientItem,
) -> None:
    rig = Rig()
    rig.register()
    change(rig, ADMIN, BOB, RemoveUser("bob"))
    change(rig, PutRole("jobs", [Right("rw")]), PutUser("ann", ["jobs"], is_new=True))
    of_ann = by(rig, "ann", item)
    change(rig, PutRole("jobs", [Right("rw", b"jobs/")]))
    before = rig.machine.revision, rig.machine.session_count, rig.machine.users
    for late in (item, by(rig, "bob", item), by(rig, "(nobody)", item), of_ann):
        [refused] = rig.run(late)
        assert isinstance(refused, Refused)
        assert refused.fault.code == Code.NO_LEADER  # the client tries again, and is told to authenticate
    assert (rig.machine.revision, rig.machine.session_count, rig.machine.users) == before
    assert not isinstance(rig.run(by(rig, "root", item))[0], Refused)
    change(rig, RemoveUser("root", last=True))
    assert not isinstance(rig.run(batch(put(1, b"a")))[0], Refused)
