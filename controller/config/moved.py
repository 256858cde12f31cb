"""What the moves of a site change in the settings of its controller.

The service cannot write its settings file. So the moves are in `moved.json` of its `data_dir`, and are laid over it.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from controller.config.sections import ConfigError, ControllerConfig, ParentSection, TlsSection

FILE_NAME = "moved.json"


@dataclass(frozen=True, slots=True)
class PastMove:
    """One move of this controller."""

    #: The domain that it served before.
    source: str
    domain: str
    controller: str
    parent_controller: str
    parent_addresses: Sequence[str]
    #: The `MoveNotice` for its machines, and the source's `CertificateAuthority`, in hexadecimal. Empty: there is no
    #: TLS.
    notice: str = ""
    trust: str = ""


def read_moves(data_dir: Path) -> list[PastMove]:
    """Returns the moves of a controller, the oldest first. Raises `ConfigError`."""
    path = data_dir / FILE_NAME
    try:
        return decode_moves(path.read_bytes(), path)
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error


def decode_moves(data: bytes, path: Path) -> list[PastMove]:
    """Returns the moves in the content of the file at `path`. Raises `ConfigError`."""
    try:
        return [PastMove(**each) for each in json.loads(data)]
    except (ValueError, TypeError) as error:
        raise ConfigError(f"{path} is damaged: take it from a backup, or a replica") from error


def encode_moves(moves: Sequence[PastMove]) -> bytes:
    """Returns the content of the file."""
    return json.dumps([asdict(each) for each in moves], indent=1).encode()


def after_moves(
    config: ControllerConfig, moves: Sequence[PastMove] | None = None
) -> ControllerConfig:
    """Returns the settings with those moves that they lack; by default, of their `data_dir`. Raises `ConfigError`."""
    for move in read_moves(config.controller.data_dir) if moves is None else moves:
        if move.source == config.controller.domain:
            config = _after(config, move)
    return config


def _after(config: ControllerConfig, move: PastMove) -> ControllerConfig:
    def renamed(section: Any) -> Any:
        domains = (
            replace(each, domain=move.domain) if each.domain == move.source else each
            for each in section.domains
        )
        return replace(section, domains=tuple(domains))

    authority = config.ca
    return replace(
        config,
        controller=replace(config.controller, id=move.controller, domain=move.domain),
        parent=ParentSection(move.parent_controller, tuple(move.parent_addresses)),
        log=replace(config.log, prefix=f"{config.log.prefix}/successors/{move.domain}"),
        # Certificate and authority are in the key store from now on.
        tls=config.tls and TlsSection(),
        ca=authority and replace(authority, directory="", passphrase_file=""),
        history=renamed(config.history),
        connectivity=renamed(config.connectivity),
        lifecycle=renamed(config.lifecycle),
        attention=renamed(config.attention),
    )
