"""Writes a support bundle: a small diagnostic archive with secrets redacted. Logs are the only files it copies."""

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
from souverix.diagnosis.logs import MAX_LOG_BYTES, read_log_tail
from souverix.diagnosis.redaction import Redaction
from souverix.files import write_durably
from souverix.inputs.toml import read_toml

#: Maximum number of logs. At `MAX_LOG_BYTES` each, the bundle remains small enough to email.
MAX_LOGS = 8

#: The top-level directory in the archive.
DIRECTORY = "souverix-support"


def read_redacted_settings(file: Path, kind: type, redaction: Redaction) -> dict[str, Any]:
    """Returns the redacted contents of a configuration file, or an error entry if it cannot be read."""
    try:
        return redaction.redact_settings(kind, read_toml(file))
    except ValueError as error:
        return {"error": f"{file}: {error}"}


def write_bundle(
    out: Path | None,
    redaction: Redaction,
    *,
    settings: Mapping[str, Any],
    status: object,
    findings: Sequence[Finding],
    logs: Sequence[str] = (),
) -> Path:
    """Writes a support bundle that only its owner can read, and returns its path. Raises `OSError`.

    Args:
        out: The file to create. Defaults to a timestamped name in the current directory.
        redaction: Scrubs secrets from the status, findings and logs.
        settings: The configuration, which must already be redacted.
        status: JSON-serializable status information.
        findings: The results of `doctor`.
        logs: Log file paths or systemd unit names.
    """
    out = out or Path(f"{DIRECTORY}-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.tar.gz")
    texts = {
        "status.json": _format_json(_scrub_document(status, redaction)),
        "doctor.txt": redaction.scrub(as_text(findings)) + "\n",
        "settings.json": _format_json(settings),
        "versions.json": _format_json(_collect_versions()),
    }
    for log_number, source in enumerate(logs[:MAX_LOGS], 1):
        log = read_log_tail(source)
        # Drop the first line of a truncated log, because a partial secret would not be recognised.
        log = log.partition(b"\n")[2] if len(log) >= MAX_LOG_BYTES else log
        texts[f"logs/{log_number}-{Path(source).name}"] = redaction.scrub(log.decode(errors="replace"))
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
        raise OSError(f"failed to write {out}: {error.strerror}") from error
    return out


def _scrub_document(value: object, redaction: Redaction) -> object:
    """Scrubs all strings in a document. Must run before JSON encoding, which could escape parts of a secret."""
    if isinstance(value, dict):
        return {name: _scrub_document(item, redaction) for name, item in value.items()}
    if isinstance(value, list):
        return [_scrub_document(item, redaction) for item in value]
    return redaction.scrub(value) if isinstance(value, str) else value


def _format_json(value: object) -> str:
    return json.dumps(value, indent=2, ensure_ascii=False) + "\n"


def _collect_versions() -> dict[str, object]:
    try:
        os_name = platform.freedesktop_os_release()["PRETTY_NAME"]
    except OSError:
        os_name = "unknown"
    return {
        "time": f"{datetime.now(UTC):%FT%TZ}",
        "system": os_name,
        "kernel": f"{platform.system()} {platform.release()} {platform.machine()}",
        "python": platform.python_version(),
        "packages": dict(sorted((package.name, package.version) for package in metadata.distributions())),
    }
