"""Checks the pins of a node: the owner's file, and what the updating process says of it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from souverix.diagnosis.findings import CheckOutcome, CheckStep, Finding
from souverix.node.settings import Settings
from souverix.node.updates.declaration import COMPONENTS_DIRECTORY
from souverix.node.updates.pin_files import pins_file_of, why_unprotected
from souverix.node.updates.records import Record, read_record
from souverix.trust.evidence.pins import read_pins


def warnings_about_pins(settings_file: Path | None, settings: Settings) -> Iterator[Finding]:
    """Yields why the pins are unusable, and what they leave open. They never stop the agent's start."""
    if settings_file is None or not os.path.lexists(file := pins_file_of(settings_file)):
        return
    try:
        pins = read_pins(file.read_bytes())
        if settings.use_updater_service and (problem := why_unprotected(file)):
            raise ValueError(problem)
    except (OSError, ValueError) as error:
        message = f"{file} is unusable, so no release is installed: {error}"
        yield _warning(message, "correct it; it must belong to root, and have the mode 0644")
        return
    for name in settings.components:
        if not pins.covers(name):
            message = f"{file} has no signer for the component {name}, so any release is installed"
            yield _warning(message, "add it to the components of a signer")
        elif problem := _reported_problem(Path(settings.state_dir), name):
            yield _warning(
                f"{name} gets no release: {problem}", "see docs/security/supply-chain.md"
            )


def _reported_problem(state_dir: Path, component: str) -> str:
    with contextlib.suppress(OSError, ValueError):
        record = read_record(state_dir / COMPONENTS_DIRECTORY / component, Record)
        if record is not None and record.verification is not None:
            return record.verification.pins.problem
    return ""


def _warning(message: str, cure: str) -> Finding:
    return Finding(CheckStep.SETTINGS, CheckOutcome.WARNING, message, cure)
