"""Builds and imports advisory archives."""

import io
import lzma
import tarfile
import zipfile
from collections.abc import Iterable
from typing import Any

from souverix.v1.advisory_feed_pb2 import ImportAdvisoriesRequest


def build_zip(records: Iterable[bytes]) -> bytes:
    """Returns a zip archive with the files 0.json, 1.json and so on."""
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for number, content in enumerate(records):
            archive.writestr(zipfile.ZipInfo(f"{number}.json"), content, zipfile.ZIP_DEFLATED)
    return file.getvalue()


def build_tar_xz(records: Iterable[bytes]) -> bytes:
    """Returns an archive in the format of Ubuntu's osv-all.tar.xz."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w") as archive:
        directory = tarfile.TarInfo("osv/cve")
        directory.type = tarfile.DIRTYPE
        archive.addfile(directory)
        for number, content in enumerate(records):
            member = tarfile.TarInfo(f"osv/cve/{number}.json")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return lzma.compress(file.getvalue(), preset=0)


async def import_feed(stub: Any, content: bytes, *, complete: bool = True, **call: Any) -> Any:
    """Imports an archive or one record through the API. Test archives are too small to be complete otherwise."""
    pieces = (content[at : at + 500_000] for at in range(0, len(content), 500_000))
    return await stub.ImportAdvisories((ImportAdvisoriesRequest(data=p, complete=complete) for p in pieces), **call)
