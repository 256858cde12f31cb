"""Tracks a node's controller addresses, both configured and received from the controller."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from souverix.dial.learned_addresses import is_direct, learn_addresses
from souverix.dial.routes import Route
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.settings.addresses import Address
from souverix.settings.declaration import from_table
from souverix.trust.durable_files import write_durably
from souverix.v1.replica_pb2 import ReplicaAddresses

ADDRESSES_FILE = "addresses.json"


@dataclass(frozen=True, slots=True)
class _Addresses:
    controllers: tuple[Address, ...] = ()
    enrollment: tuple[Address, ...] = ()


@dataclass(frozen=True, slots=True)
class _StoredAddresses:
    #: The configured `controllers` value. If an operator changes it, the assigned and learned addresses are discarded.
    configured: tuple[Address, ...]
    assigned: _Addresses = field(default_factory=_Addresses)
    learned: _Addresses = field(default_factory=_Addresses)


class AddressBook:
    """The controller addresses known to an agent or relay, persisted in its state directory."""

    def __init__(self, settings: Settings) -> None:
        #: Controller and enrollment listener addresses. Both lists are updated in place, so references to them stay
        #: current.
        self.controllers: list[str] = []
        self.enrollment: list[str] = []
        self._settings = settings
        self._path = Path(settings.state_dir, ADDRESSES_FILE)
        self._log = EventLog(settings.node)
        self._on_disk = self._read()
        self._activate(self._on_disk)

    def learn(self, advertised: ReplicaAddresses, route: Route | None) -> None:
        """Stores the replica addresses that the controller at `route` advertised in an authenticated frame."""
        if route is None:
            return
        known, settings = self._stored.learned, self._settings
        direct = is_direct(route, known.controllers, advertised.controllers)
        controllers, enrollment = (
            tuple(learn_addresses(*lists, route, direct=direct, uses_tls=settings.tls is not None))
            for lists in (
                (settings.controllers, known.controllers, advertised.controllers),
                (settings.enrollment, known.enrollment, advertised.enrollment),
            )
        )
        self._activate(replace(self._stored, learned=_Addresses(controllers, enrollment)))
        if controllers != known.controllers:
            self._log.info("addresses_learned", controllers=",".join(self.controllers))
        try:
            self._write(self._stored)
        except OSError as error:  # Retried on the next connection.
            self._log.error("disk_write_failed", cause=error)

    def assign(self, controllers: Sequence[str], enrollment: Sequence[str]) -> None:
        """Durably stores a new controller's addresses, ahead of the configured addresses. Raises `OSError`."""
        stored = _StoredAddresses(
            self._settings.controllers, _Addresses(tuple(controllers), tuple(enrollment))
        )
        self._write(stored)
        self._activate(stored)

    def _activate(self, stored: _StoredAddresses) -> None:
        """Rebuilds the controller and enrollment address lists from the stored and configured addresses."""
        self._stored, settings = stored, self._settings
        assigned, learned = stored.assigned, stored.learned
        self.controllers[:] = dict.fromkeys(
            (*assigned.controllers, *settings.controllers, *learned.controllers)
        )
        # If `enrollment` is unset, the operator has opted out of certificate recovery and remote wipe.
        if settings.enrollment:
            self.enrollment[:] = dict.fromkeys(
                (*assigned.enrollment, *settings.enrollment, *learned.enrollment)
            )

    def _read(self) -> _StoredAddresses:
        empty = _StoredAddresses(self._settings.controllers)
        if not self._settings.state_dir:
            return empty
        try:
            stored = from_table(_StoredAddresses, json.loads(self._path.read_bytes()))
        except (FileNotFoundError, NotADirectoryError):
            return empty
        except (OSError, ValueError, TypeError) as error:
            self._log.warning("addresses_unreadable", cause=error)
            return empty
        return stored if stored.configured == empty.configured else empty

    def _write(self, stored: _StoredAddresses) -> None:
        if stored != self._on_disk:
            write_durably(self._path, json.dumps(asdict(stored)).encode(), private=True)
            self._on_disk = stored
