"""Checks a node's signer pins: the pins file itself, and any problems that the updater service has recorded."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.node.settings import Settings
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY
from souverix.node.updates.pin_files import find_unsafe_permissions, pins_file_path
from souverix.node.updates.records import ComponentRecord, read_record
from souverix.trust.evidence.pins import read_pins


def find_pin_warnings(settings_file: Path | None, settings: Settings) -> Iterator[Finding]:
    """Yields warnings about invalid pins and components without a pinned signer. Neither prevents startup."""
    if settings_file is None or not os.path.lexists(file := pins_file_path(settings_file)):
        return
    try:
        pins = read_pins(file.read_bytes())
        if settings.use_updater_service and (problem := find_unsafe_permissions(file)):
            raise ValueError(problem)
    except (OSError, ValueError) as error:
        message = f"cannot use {file}, so all releases will be rejected: {error}"
        yield _warning(message, "fix the file; it must be owned by root and have mode 0644")
        return
    for name in settings.components:
        if not pins.covers(name):
            message = (
                f"{file} has no signer for component {name}, so its releases are installed without "
                "signature verification"
            )
            yield _warning(message, "add the component to a signer's `components` list")
        elif problem := _read_reported_problem(Path(settings.state_dir), name):
            yield _warning(
                f"cannot install releases of {name}: {problem}", "see docs/security/supply-chain.md"
            )


def _read_reported_problem(state_dir: Path, component: str) -> str:
    with contextlib.suppress(OSError, ValueError):
        record = read_record(state_dir / COMPONENTS_DIRECTORY / component, ComponentRecord)
        if record is not None and record.verification is not None:
            return record.verification.pins.problem
    return ""


def _warning(message: str, remedy: str) -> Finding:
    return Finding(CheckStep.SETTINGS, CheckOutcome.WARNING, message, remedy)
