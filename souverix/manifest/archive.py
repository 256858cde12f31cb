"""Reads the manifest and its templates from the archive of a release, without unpacking it."""

from __future__ import annotations

import lzma
import tarfile
import zlib
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import IO, Final

from souverix.manifest.declaration import Manifest, parse_manifest
from souverix.settings.config_files import MANIFEST_FILE

MAX_TEXT_BYTES: Final = 256 * 1024
"""Of the manifest, and of all its templates together: as much as a configuration."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseFiles:
    """A manifest, and the text of its templates by the paths of their files."""

    manifest: Manifest = field(default_factory=Manifest)
    templates: dict[str, str] = field(default_factory=dict)


def read_archive(file: IO[bytes]) -> ReleaseFiles | None:
    """Reads a tar archive, plain or compressed by gzip, bzip2 or xz. None: it is none, or has no manifest.

    Raises ValueError if the archive, its manifest or a template is unusable, and OSError.
    """
    try:
        if not tarfile.is_tarfile(file):
            return None
        text = _texts(file, {MANIFEST_FILE}).get(MANIFEST_FILE)
        if text is None:
            return None
        manifest = parse_manifest(text)
        sources = {path: each.template for path, each in manifest.files.items() if each.template}
        texts = _texts(file, {*sources.values()}) if sources else {}
    except (tarfile.TarError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise ValueError(f"the archive is damaged: {error}") from error
    if missing := sorted({*sources.values()} - {*texts}):
        raise ValueError(f"{MANIFEST_FILE}: the template {missing[0]} is not in the archive")
    templates = {path: texts[source] for path, source in sources.items()}
    return ReleaseFiles(manifest=manifest, templates=templates)


def _texts(file: IO[bytes], names: Collection[str]) -> dict[str, str]:
    """Of a name that is there twice, the last counts, as for `tar`."""
    texts, size_bytes = {}, 0
    file.seek(0)
    with tarfile.open(fileobj=file) as archive:
        while member := archive.next():
            archive.members.clear()  # type: ignore[attr-defined] # it would remember each one
            name = member.name.removeprefix("./")
            if name not in names:
                continue
            size_bytes += member.size
            if size_bytes > MAX_TEXT_BYTES:
                raise ValueError(f"with {name}, the text is larger than {MAX_TEXT_BYTES} bytes")
            content = archive.extractfile(member) if member.isreg() else None
            if content is None:
                raise ValueError(f"{name} must be a regular file in the archive")
            try:
                texts[name] = content.read().decode()
            except UnicodeDecodeError as error:
                raise ValueError(f"{name} must be text in UTF-8") from error
    return texts
