"""A compact encoding for equally long columns of unsigned 64-bit integers.

Neighbouring sequence numbers, offsets and times differ only in their low bytes. The encoding therefore groups bytes by
significance before compressing them, like the shuffle filter of HDF5. It uses the host's byte order.
"""

import zlib
from array import array
from collections.abc import Sequence

from federation.errors import CorruptStore

type Columns = "Sequence[array[int]]"

_VALUE_BYTES = 8


def pack_columns(columns: Columns) -> bytes:
    """Encodes between 1 and 255 arrays of type "Q"."""
    values = b"".join(columns)
    planes = b"".join(values[byte::_VALUE_BYTES] for byte in range(_VALUE_BYTES))
    return zlib.compress(planes + bytes([len(columns)]), zlib.Z_BEST_SPEED)


def unpack_columns(packed: bytes) -> Columns:
    """Decodes the result of `pack_columns`. Raises `CorruptStore` if it is damaged."""
    try:
        data = zlib.decompress(packed)
    except zlib.error as error:
        raise CorruptStore(f"failed to decompress index columns: {error}") from error
    value_count, column_count = len(data) // _VALUE_BYTES, data[-1]
    interleaved = bytearray(value_count * _VALUE_BYTES)
    for byte in range(_VALUE_BYTES):
        interleaved[byte::_VALUE_BYTES] = data[byte * value_count : (byte + 1) * value_count]
    values, length = array("Q", interleaved), value_count // column_count
    return [values[column * length : (column + 1) * length] for column in range(column_count)]
