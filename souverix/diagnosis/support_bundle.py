"""Writes a support bundle: one small file with what a helper needs, and no secret. It copies no file but logs."""

from __future__ import annotations

import io
import json
import platform
import tarfile
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Any

from souverix.diagnosis.findings import Finding, as_text
from souverix.diagnosis.logs import MAX_LOG_BYTES, end_of_log
from souverix.diagnosis.redaction import Redaction
from souverix.settings.toml_file import read_toml
from souverix.trust.durable_files import write_durably

#: Most logs in a bundle. With `MAX_LOG_BYTES` for each file, it stays small enough for a mail.
MAX_LOGS = 8

#: The directory in the archive.
DIRECTORY = "souverix-support"


def settings_in(file: Path, kind: type, redaction: Redaction) -> dict[str, Any]:
    """Returns what may be shown of a settings file, or why it cannot be read."""
    try:
        return redaction.settings(kind, read_toml(file))
    except ValueError as error:
        return {"error": f"{file} {error}"}


def write_bundle(
    out: Path | None,
    redaction: Redaction,
    *,
    settings: Mapping[str, Any],
    status: object,
    findings: Sequence[Finding],
    logs: Sequence[str] = (),
) -> Path:
    """Writes a new file that only its owner can read, and returns its path. Raises `OSError`.

    Without `out`, the name has the time. `settings` have passed `redaction`. `logs` are paths and systemd units.
    """
    out = out or Path(f"{DIRECTORY}-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.tar.gz")
    texts = {
        "status.json": _json(_scrubbed(status, redaction)),
        "doctor.txt": redaction.scrub(as_text(findings)) + "\n",
        "settings.json": _json(settings),
        "versions.json": _json(_versions()),
    }
    for number, source in enumerate(logs[:MAX_LOGS], 1):
        log = end_of_log(source)
        # The first line of an end may be the rest of a secret, which nothing would recognise.
        log = log.partition(b"\n")[2] if len(log) >= MAX_LOG_BYTES else log
        texts[f"logs/{number}-{Path(source).name}"] = redaction.scrub(log.decode(errors="replace"))
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, text in texts.items():
            content = text.encode()[-MAX_LOG_BYTES:]
            entry = tarfile.TarInfo(f"{DIRECTORY}/{name}")
            entry.size, entry.mtime = len(content), int(time.time())
            tar.addfile(entry, io.BytesIO(content))
    try:
        write_durably(out, archive.getvalue(), private=True, replace=False)
    except OSError as error:
        raise OSError(f"{out} cannot be written: {error.strerror}") from error
    return out


def _scrubbed(value: object, redaction: Redaction) -> object:
    """Scrubs before the encoding, which would escape parts of a secret."""
    if isinstance(value, dict):
        return {name: _scrubbed(each, redaction) for name, each in value.items()}
    if isinstance(value, list):
        return [_scrubbed(each, redaction) for each in value]
    return redaction.scrub(value) if isinstance(value, str) else value


def _json(value: object) -> str:
    return json.dumps(value, indent=2, ensure_ascii=False) + "\n"


def _versions() -> dict[str, object]:
    try:
        system = platform.freedesktop_os_release()["PRETTY_NAME"]
    except OSError:
        system = "unknown"
    return {
        "time": f"{datetime.now(UTC):%FT%TZ}",
        "system": system,
        "kernel": f"{platform.system()} {platform.release()} {platform.machine()}",
        "python": platform.python_version(),
        "packages": dict(sorted((each.name, each.version) for each in metadata.distributions())),
    }
