"""Builds container image layers for tests."""

import io
import tarfile
from collections.abc import Mapping


def layer(files: Mapping[str, bytes]) -> bytes:
    """Returns a reproducible tar archive of executable files."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(data), 0o755
            tar.addfile(member, io.BytesIO(data))
    return archive.getvalue()
