"""Tracks a node's controller addresses, both configured and received from the controller."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from souverix.dial.learned_addresses import is_direct, learn_addresses
from souverix.dial.routes import Route
from souverix.files import write_durably
from souverix.node.logs import EventLog
from souverix.node.settings import Settings
from souverix.settings.addresses import Address
from souverix.settings.stored import from_stored_table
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

    def learn(self, advertised_addresses: ReplicaAddresses, route: Route | None) -> None:
        """Stores the replica addresses that the controller at `route` advertised in an authenticated frame."""
        if route is None:
            return
        known_addresses, settings = self._stored_addresses.learned, self._settings
        direct = is_direct(route, known_addresses.controllers, advertised_addresses.controllers)
        controllers, enrollment = (
            tuple(learn_addresses(*address_lists, route, direct=direct, uses_tls=settings.tls is not None))
            for address_lists in (
                (settings.controllers, known_addresses.controllers, advertised_addresses.controllers),
                (settings.enrollment, known_addresses.enrollment, advertised_addresses.enrollment),
            )
        )
        self._activate(replace(self._stored_addresses, learned=_Addresses(controllers, enrollment)))
        if controllers != known_addresses.controllers:
            self._log.info("addresses_learned", controllers=",".join(self.controllers))
        try:
            self._write(self._stored_addresses)
        except OSError as error:  # Retried on the next connection.
            self._log.error("disk_write_failed", cause=error)

    def assign(self, controllers: Sequence[str], enrollment: Sequence[str]) -> None:
        """Durably stores a new controller's addresses, ahead of the configured addresses. Raises `OSError`."""
        stored_addresses = _StoredAddresses(
            self._settings.controllers, _Addresses(tuple(controllers), tuple(enrollment))
        )
        self._write(stored_addresses)
        self._activate(stored_addresses)

    def _activate(self, stored_addresses: _StoredAddresses) -> None:
        """Rebuilds the controller and enrollment address lists from the stored and configured addresses."""
        self._stored_addresses, settings = stored_addresses, self._settings
        assigned_addresses, learned_addresses = stored_addresses.assigned, stored_addresses.learned
        self.controllers[:] = dict.fromkeys(
            (*assigned_addresses.controllers, *settings.controllers, *learned_addresses.controllers)
        )
        # If `enrollment` is unset, the operator has opted out of certificate recovery and remote wipe.
        if settings.enrollment:
            self.enrollment[:] = dict.fromkeys(
                (*assigned_addresses.enrollment, *settings.enrollment, *learned_addresses.enrollment)
            )

    def _read(self) -> _StoredAddresses:
        default_addresses = _StoredAddresses(self._settings.controllers)
        if not self._settings.state_dir:
            return default_addresses
        try:
            stored_addresses = from_stored_table(_StoredAddresses, json.loads(self._path.read_bytes()))
        except FileNotFoundError, NotADirectoryError:
            return default_addresses
        except (OSError, ValueError, TypeError) as error:
            self._log.warning("addresses_unreadable", cause=error)
            return default_addresses
        return stored_addresses if stored_addresses.configured == default_addresses.configured else default_addresses

    def _write(self, stored_addresses: _StoredAddresses) -> None:
        if stored_addresses != self._on_disk:
            write_durably(self._path, json.dumps(asdict(stored_addresses)).encode(), private=True)
            self._on_disk = stored_addresses
