from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftstate.errors import DataLossError
from raftstate.models.base.delta import compress, decompress


@pytest.mark.gate
@given(st.binary(max_size=40), st.binary(max_size=40))
def test_decompress_returns_the_content_for_every_prefix(content: bytes, prefix: bytes) -> None:
    assert decompress(compress(content, prefix), len(content), prefix) == content


def test_content_similar_to_its_prefix_compresses_to_few_bytes() -> None:
    prefix = b"".join(b"%d: %x\n" % (number, number * 2654435761) for number in range(5_000))
    assert len(compress(prefix + b"one line more", prefix)) < 60


def test_a_wrong_size_is_refused_before_decompression() -> None:
    with pytest.raises(DataLossError, match="holds 1000 bytes, not 999"):
        decompress(compress(b"x" * 1_000), 999)


def test_damaged_bytes_are_refused() -> None:
    data = compress(bytes(range(256)))
    for damaged in (data[:-1], b"", b"junk" + data):
        with pytest.raises(DataLossError):
            decompress(damaged, 256)
