"""The names of exported bundle files. A name is not signed, so nothing that is imported depends on it."""

import re

from souverix.formats.bundle.layout import AUDITORS
from souverix.internal.v1 import bundle_pb2


def format_file_name(manifest: bundle_pb2.Manifest, volume: int, volumes: int) -> str:
    """Returns a file name that shows the exporter, the recipient, the export's counter and the volume number."""
    volume_suffix = f".{volume}-of-{volumes}" if volumes > 1 else ""
    return f"{_format_prefix(manifest)}{manifest.counter}{volume_suffix}.svxb"


def names_same_or_earlier_export(name: str, manifest: bundle_pb2.Manifest) -> bool:
    """Returns whether a file name belongs to `manifest`'s export, or to an earlier one for the same link."""
    match = re.fullmatch(rf"{re.escape(_format_prefix(manifest))}([0-9]{{1,20}})(\.[0-9]+-of-[0-9]+)?\.svxb", name)
    return match is not None and int(match[1]) <= manifest.counter


def _format_prefix(manifest: bundle_pb2.Manifest) -> str:
    audience = "audit" if manifest.audience == AUDITORS else f"to-{manifest.audience}"
    return f"{manifest.exporter}-{audience}-"
