import random

import pytest

from controller.readmodel.store.compression import Compression, train_dictionary

ROWS = [
    f"node {number} of the zone reports version 2.{number % 7} and is healthy, as it was before".encode() * 3
    for number in range(600)
]


def test_compression_round_trips_in_every_format() -> None:
    noise = random.Random(1).randbytes(500)
    trained = Compression(train_dictionary(ROWS))
    for compression in (Compression(), trained):
        for data in (b"", b"short", noise, ROWS[0]):
            assert compression.unpack(compression.pack(data)) == data
    assert len(trained.pack(ROWS[3])) < len(Compression().pack(ROWS[3])) < len(ROWS[3])


def test_rows_from_before_the_dictionary_can_still_be_read() -> None:
    old = Compression().pack(ROWS[0])
    assert Compression(train_dictionary(ROWS)).unpack(old) == ROWS[0]


@pytest.mark.parametrize("packed", [b"", b"\7abc", b"\1abc", b"\2abc"])
def test_data_in_an_unknown_format_is_rejected(packed: bytes) -> None:
    with pytest.raises(ValueError, match=r"unsupported compression format|decompress|frame"):
        Compression().unpack(packed)


def test_dissimilar_rows_produce_no_dictionary() -> None:
    assert train_dictionary([b"a"]) == b""
