"""Computes the digest that firmware and shim measure for an EFI program, such as a kernel.

The digest is defined in "Windows Authenticode Portable Executable Signature Format", and excludes the signatures.
"""

import hashlib
import struct
from itertools import takewhile
from typing import Final

#: The offset of the data directories in the optional header, by magic number (PE32, PE32+).
_DATA_DIRECTORY_OFFSETS: Final = {0x10B: 96, 0x20B: 112}

#: The index of the data directory entry for the certificate table.
_CERTIFICATE_TABLE_INDEX: Final = 4


def authenticode_digest(image: bytes) -> bytes | None:
    """Returns the SHA-256 Authenticode digest of a PE/COFF file, or None if the file is invalid or truncated."""
    try:
        ranges = _hashed_ranges(image)
    except struct.error, KeyError:
        return None
    if not ranges or not all(start <= end <= len(image) for start, end in ranges):
        return None
    digest = hashlib.sha256()
    for start, end in ranges:
        digest.update(memoryview(image)[start:end])
    return digest.digest()


def list_unified_sections(image: bytes) -> set[bytes]:
    """Returns the names of a unified kernel image's non-empty sections, or an empty set for any other EFI program.

    `image` must have an Authenticode digest. Sections of individual profiles are omitted, because a node can boot a
    different profile.
    """
    (coff_offset,) = struct.unpack_from("<60xI", image)
    section_count, optional_size = struct.unpack_from("<6xH12xH", image, coff_offset)
    table_offset = coff_offset + 24 + optional_size
    sections = (struct.unpack_from("<8sI", image, table_offset + 40 * index) for index in range(section_count))
    common_sections = takewhile(lambda section: section[0] != b".profile", sections)
    names = {name.rstrip(b"\0") for name, size in common_sections if size}
    return names if b".linux" in names else set()


def _hashed_ranges(image: bytes) -> list[tuple[int, int]]:
    """Returns the (start, end) byte ranges of a PE/COFF image that the Authenticode digest covers."""
    dos_magic, coff_offset = struct.unpack_from("<2s58xI", image)
    pe_magic, section_count, optional_size = struct.unpack_from("<4s2xH12xH", image, coff_offset)
    if (dos_magic, pe_magic) != (b"MZ", b"PE\0\0"):
        return []
    optional_header_offset = coff_offset + 24
    magic, headers_size = struct.unpack_from("<H58xI", image, optional_header_offset)
    checksum_offset, directories_offset = (
        optional_header_offset + 64,
        optional_header_offset + _DATA_DIRECTORY_OFFSETS[magic],
    )
    ranges, signatures_size = [(0, checksum_offset), (checksum_offset + 4, headers_size)], 0
    if struct.unpack_from("<I", image, directories_offset - 4)[0] > _CERTIFICATE_TABLE_INDEX:
        entry = directories_offset + 8 * _CERTIFICATE_TABLE_INDEX
        (signatures_size,) = struct.unpack_from("<4xI", image, entry)
        ranges[1:] = [(checksum_offset + 4, entry), (entry + 8, headers_size)]
    section_table_offset = optional_header_offset + optional_size
    sections = [
        struct.unpack_from("<16xII", image, section_table_offset + 40 * index) for index in range(section_count)
    ]
    ranges += sorted((start, start + size) for size, start in sections if size)
    hashed_size = headers_size + sum(size for size, _ in sections)
    return [*ranges, (hashed_size, len(image) - signatures_size)]
