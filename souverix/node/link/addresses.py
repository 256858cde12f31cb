"""The addresses of a node's controller: those in its settings, and those that the controller has named."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from souverix.dial.learning import is_direct, learn
from souverix.dial.routes import Route
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.settings.addresses import Address
from souverix.settings.declaration import from_table
from souverix.trust.durable_files import write_durably
from souverix.v1.replica_pb2 import ReplicaAddresses

FILE = "addresses.json"


@dataclass(frozen=True, slots=True)
class _Addresses:
    controllers: tuple[Address, ...] = ()
    enrollment: tuple[Address, ...] = ()


@dataclass(frozen=True, slots=True)
class _Stored:
    #: `controllers` of the settings. If an operator edits them, everything else here is forgotten.
    configured: tuple[Address, ...]
    assigned: _Addresses = field(default_factory=_Addresses)
    learned: _Addresses = field(default_factory=_Addresses)


class AddressBook:
    """The addresses of one agent or relay. They are kept in its state directory."""

    def __init__(self, settings: Settings) -> None:
        #: The addresses to dial, and the enrollment listeners. Both lists change in place, so that whoever holds one
        #: has the present addresses.
        self.controllers: list[str] = []
        self.enrollment: list[str] = []
        self._settings = settings
        self._path = Path(settings.state_dir, FILE)
        self._log = EventLog(settings.node)
        self._on_disk = self._read()
        self._use(self._on_disk)

    def learn(self, advertised: ReplicaAddresses, route: Route | None) -> None:
        """Takes the addresses that the controller at the end of `route` has named in an authenticated frame."""
        if route is None:
            return
        known, settings = self._stored.learned, self._settings
        direct = is_direct(route, known.controllers, advertised.controllers)
        controllers, enrollment = (
            tuple(learn(*lists, route, direct=direct, uses_tls=settings.tls is not None))
            for lists in (
                (settings.controllers, known.controllers, advertised.controllers),
                (settings.enrollment, known.enrollment, advertised.enrollment),
            )
        )
        self._use(replace(self._stored, learned=_Addresses(controllers, enrollment)))
        if controllers != known.controllers:
            self._log.info("addresses_learned", controllers=",".join(self.controllers))
        try:
            self._write(self._stored)
        except OSError as error:  # The next link tries again.
            self._log.error("disk_write_failed", cause=error)

    def assign(self, controllers: Sequence[str], enrollment: Sequence[str]) -> None:
        """Puts the addresses of another controller before those of the settings, durably. Raises `OSError`."""
        stored = _Stored(
            self._settings.controllers, _Addresses(tuple(controllers), tuple(enrollment))
        )
        self._write(stored)
        self._use(stored)

    def _use(self, stored: _Stored) -> None:
        self._stored, settings = stored, self._settings
        assigned, learned = stored.assigned, stored.learned
        self.controllers[:] = dict.fromkeys(
            (*assigned.controllers, *settings.controllers, *learned.controllers)
        )
        # Without the setting, the operator wants neither recovery nor a wipe.
        if settings.enrollment:
            self.enrollment[:] = dict.fromkeys(
                (*assigned.enrollment, *settings.enrollment, *learned.enrollment)
            )

    def _read(self) -> _Stored:
        empty = _Stored(self._settings.controllers)
        if not self._settings.state_dir:
            return empty
        try:
            stored = from_table(_Stored, json.loads(self._path.read_bytes()))
        except (FileNotFoundError, NotADirectoryError):
            return empty
        except (OSError, ValueError, TypeError) as error:
            self._log.warning("addresses_unreadable", cause=error)
            return empty
        return stored if stored.configured == empty.configured else empty

    def _write(self, stored: _Stored) -> None:
        if stored != self._on_disk:
            write_durably(self._path, json.dumps(asdict(stored)).encode(), private=True)
            self._on_disk = stored
