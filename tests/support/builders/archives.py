"""Builds release archives."""

import io
import tarfile
from collections.abc import Mapping


def tar_of(files: Mapping[str, str]) -> bytes:
    """Returns a tar archive, given the content of each file by path."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for path, text in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(text.encode())
            archive.addfile(entry, io.BytesIO(text.encode()))
    return content.getvalue()
