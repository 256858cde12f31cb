"""Reads the manifest and templates from a release archive without unpacking it."""

import lzma
import tarfile
import zlib
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import IO, Final

from souverix.manifest.declaration import Manifest, parse_manifest
from souverix.settings.config_files import MANIFEST_FILE

MAX_TEXT_BYTES: Final = 256 * 1024
"""Size limit for the manifest, and for all templates combined. Matches the configuration size limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseFiles:
    """A release manifest and its templates, keyed by output file path."""

    manifest: Manifest = field(default_factory=Manifest)
    templates: dict[str, str] = field(default_factory=dict)


def read_archive(file: IO[bytes]) -> ReleaseFiles | None:
    """Reads the manifest and templates from a tar archive, optionally compressed with gzip, bzip2 or xz.

    Returns None if the file is not a tar archive or has no manifest. Raises ValueError if the archive, manifest or a
    template is invalid, or OSError.
    """
    try:
        if not tarfile.is_tarfile(file):
            return None
        text = _read_text_files(file, {MANIFEST_FILE}).get(MANIFEST_FILE)
        if text is None:
            return None
        manifest = parse_manifest(text)
        sources = {path: spec.template for path, spec in manifest.files.items() if spec.template}
        texts = _read_text_files(file, {*sources.values()}) if sources else {}
    except (tarfile.TarError, EOFError, zlib.error, lzma.LZMAError) as error:
        raise ValueError(f"the archive is corrupt: {error}") from error
    if missing_templates := sorted({*sources.values()} - {*texts}):
        raise ValueError(f"{MANIFEST_FILE}: the template {missing_templates[0]} is not in the archive")
    templates = {path: texts[source] for path, source in sources.items()}
    return ReleaseFiles(manifest=manifest, templates=templates)


def _read_text_files(file: IO[bytes], names: Collection[str]) -> dict[str, str]:
    """Reads the named text files from an archive. As with `tar`, the last of several entries with one name wins."""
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
                raise ValueError(
                    f"{name} exceeds the size limit: {MAX_TEXT_BYTES} bytes for the manifest, and the "
                    "same for all templates combined"
                )
            content = archive.extractfile(member) if member.isreg() else None
            if content is None:
                raise ValueError(f"{name} must be a regular file in the archive")
            try:
                texts[name] = content.read().decode()
            except UnicodeDecodeError as error:
                raise ValueError(f"{name} must be UTF-8 text") from error
    return texts
