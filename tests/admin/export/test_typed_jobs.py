"""An export has the streams of typed jobs."""

from __future__ import annotations

import pytest

from raftstate.testing import JobDriver
from tests.admin.export.conftest import Place
from tests.models.queue.typed import shop
from tests.models.queue.typed.shop import APPROVAL, Order

pytestmark = pytest.mark.gate


def finished(place: Place, after: str | None = None) -> list[tuple[str, str, object]]:
    """Approve the order, and return its stream."""
    job = place.store.queue(shop.order).job("order")
    job.send(APPROVAL, True)
    JobDriver().run(place.store, shop.order, shop.pack)
    assert [box.label for box in job.result(0)] == ["a box with a book", "a box with a pen"]
    return [
        (it.kind, it.source, it.data.status if it.kind == "end" else it.data)
        for it in job.events(after=after)
    ]


def test_a_stream_goes_on_that_has_grown_during_its_export(source: Place, target: Place) -> None:
    source.store.queue(shop.order).add(Order(("book", "pen")), id="order")
    JobDriver().run(source.store, shop.order, shop.pack)
    lines = source.export()
    [length] = [line for line in lines if line.get("key") == ["stream"]]
    length["value"] -= 2  # an export reads this row first, and the last events perhaps pages later
    target.take(lines)
    assert finished(target) == finished(source)


@pytest.mark.slow
def test_a_typed_job_that_waits_goes_on_after_an_import_with_the_same_stream(
    source: Place, target: Place
) -> None:
    job = source.store.queue(shop.order).add(Order(("book", "pen")), id="order", owner="ann")
    JobDriver().run(source.store, shop.order, shop.pack)
    with job.events() as events:
        position = next(events).id
    target.take(source.export())
    first, *others = finished(source)
    assert [kind for kind, *_ in (first, *others[-3:])] == ["packing", "question", "answered", "end"]
    assert finished(target, position) == others  # a reader's position holds, too
    assert next(iter(target.store.queue(shop.order).job("order").events())).data == first[2]
