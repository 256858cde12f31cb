"""Compresses the store's values with zstd dictionaries, because each value is too small to compress well alone."""

import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

import zstandard

from controller.readmodel.store.checksums import put_meta

#: The zstd level. Gives a good ratio at about 10 µs per row; higher levels are not worth their cost.
COMPRESSION_LEVEL = 3

#: Size of the zstd dictionary. A larger dictionary gains little and slows down decompression.
DICTIONARY_BYTES = 32 * 1024

#: Minimum and maximum number of rows for training the dictionary. Fewer samples produce a poor dictionary.
MIN_SAMPLES = 500
MAX_SAMPLES = 2_000

#: Rows shorter than this are not worth compressing.
MIN_BYTES = 64

_PLAIN, _WITHOUT_DICTIONARY, _WITH_DICTIONARY = b"\0", b"\1", b"\2"


class Compression:
    """A zstd codec that prefixes its output with a format byte. Not thread-safe."""

    def __init__(self, dictionary: bytes = b"") -> None:
        self.dictionary = dictionary
        zstd_dictionary = zstandard.ZstdCompressionDict(dictionary) if dictionary else None
        self._kind = _WITH_DICTIONARY if zstd_dictionary else _WITHOUT_DICTIONARY
        self._compress = zstandard.ZstdCompressor(
            level=COMPRESSION_LEVEL, dict_data=zstd_dictionary, write_checksum=False, write_dict_id=False
        ).compress
        self._with_dictionary = zstandard.ZstdDecompressor(dict_data=zstd_dictionary).decompress
        self._without_dictionary = zstandard.ZstdDecompressor().decompress

    def pack(self, data: bytes) -> bytes:
        """Compresses data, or stores it uncompressed if that is smaller."""
        if len(data) >= MIN_BYTES:
            packed = self._compress(data)
            if len(packed) < len(data):
                return self._kind + packed
        return _PLAIN + data

    def unpack(self, packed: bytes) -> bytes:
        """Returns the original data. Raises `ValueError` if the data was not packed with this dictionary."""
        kind, data = packed[:1], packed[1:]
        if kind == _PLAIN:
            return data
        if kind == _WITHOUT_DICTIONARY:
            decompress = self._without_dictionary
        elif kind == _WITH_DICTIONARY and self.dictionary:
            decompress = self._with_dictionary
        else:
            raise ValueError(f"unsupported compression format {kind!r}")
        try:
            return decompress(data)
        except zstandard.ZstdError as error:
            raise ValueError(str(error)) from error


def train_dictionary(samples: Sequence[bytes]) -> bytes:
    """Trains a zstd dictionary on sample rows. Returns empty bytes if training fails."""
    try:
        zstd_dictionary = zstandard.train_dictionary(DICTIONARY_BYTES, list(samples[:MAX_SAMPLES]))
    except zstandard.ZstdError:
        return b""
    return bytes(zstd_dictionary.as_bytes())


class ColumnCodec:
    """The codecs for one kind of value. Their dictionary is stored in the `meta` table under `meta_name`."""

    def __init__(self, meta_name: str) -> None:
        #: For the worker thread.
        self.writer = Compression()
        #: For the event loop's thread.
        self.reader = Compression()
        self._meta_name = meta_name

    def load(self, meta: Mapping[str, bytes]) -> None:
        """Switches to the dictionary in `meta`, the contents of the `meta` table."""
        dictionary = meta.get(self._meta_name, b"")
        if dictionary != self.writer.dictionary:
            self.writer, self.reader = Compression(dictionary), Compression(dictionary)

    def train(self, connection: sqlite3.Connection, values: Iterable[bytes]) -> None:
        """Trains and stores the dictionary, unless one exists or there are too few `values`."""
        if self.writer.dictionary:
            return
        samples = list(islice(values, MAX_SAMPLES))
        if len(samples) >= MIN_SAMPLES and (dictionary := train_dictionary(samples)):
            put_meta(connection, self._meta_name, dictionary)
            self.load({self._meta_name: dictionary})
