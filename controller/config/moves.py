"""Applies domain moves to a controller's configuration.

The service cannot write its own configuration file, so moves are recorded in `moved.json` in `data_dir` and applied as
an overlay.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from controller.config.sections import ConfigError, ControllerConfig, ParentSection, TlsSection
from souverix.settings.stored import select_known_fields

FILE_NAME = "moved.json"


@dataclass(frozen=True, slots=True)
class PastMove:
    """A completed move of this controller to a new domain."""

    #: The domain that the controller served before the move.
    source: str
    domain: str
    controller: str
    parent_controller: str
    parent_addresses: Sequence[str]
    #: The hex-encoded `MoveNotice` for the domain's machines and the source domain's `CertificateAuthority`. Both are
    #: empty without TLS.
    notice: str = ""
    trust: str = ""


def read_moves(data_dir: Path) -> list[PastMove]:
    """Returns a controller's recorded moves, oldest first. Raises `ConfigError`."""
    path = data_dir / FILE_NAME
    try:
        return decode_moves(path.read_bytes(), path)
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        raise ConfigError(f"failed to read {path}: {error.strerror}") from error


def decode_moves(data: bytes, path: Path) -> list[PastMove]:
    """Parses the contents of `moved.json`. `path` is used in the error message. Raises `ConfigError`."""
    try:
        return [PastMove(**select_known_fields(PastMove, entry)) for entry in json.loads(data)]
    except (ValueError, TypeError) as error:
        raise ConfigError(f"{path} is corrupt; restore it from a backup or copy it from another replica") from error


def encode_moves(moves: Sequence[PastMove]) -> bytes:
    """Serializes moves in the format of `moved.json`."""
    return json.dumps([asdict(move) for move in moves], indent=1).encode()


def apply_moves(config: ControllerConfig, moves: Sequence[PastMove] | None = None) -> ControllerConfig:
    """Returns `config` with all outstanding moves applied. Raises `ConfigError`.

    `moves` defaults to the moves recorded in the data directory.
    """
    for move in read_moves(config.controller.data_dir) if moves is None else moves:
        if move.source == config.controller.domain:
            config = _apply_move(config, move)
    return config


def _apply_move(config: ControllerConfig, move: PastMove) -> ControllerConfig:
    """Returns `config` updated with the controller ID, domain and parent that result from a domain move."""

    def rename_domain(section: Any) -> Any:
        domains = (
            replace(override, domain=move.domain) if override.domain == move.source else override
            for override in section.domains
        )
        return replace(section, domains=tuple(domains))

    ca = config.ca
    return replace(
        config,
        controller=replace(config.controller, id=move.controller, domain=move.domain),
        parent=ParentSection(move.parent_controller, tuple(move.parent_addresses)),
        log=replace(config.log, prefix=f"{config.log.prefix}/successors/{move.domain}"),
        # After a move, the certificate and the CA are read from the key store.
        tls=config.tls and TlsSection(),
        ca=ca and replace(ca, directory="", passphrase_file=""),
        history=rename_domain(config.history),
        connectivity=rename_domain(config.connectivity),
        lifecycle=rename_domain(config.lifecycle),
        attention=rename_domain(config.attention),
    )
