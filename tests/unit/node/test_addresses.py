"""Which addresses of its controller's replicas a node learns, keeps and forgets."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from souverix.dial.learned_addresses import MAX_REPLICAS
from souverix.dial.routes import Route
from souverix.node.link.addresses import ADDRESSES_FILE, AddressBook
from souverix.node.link.dialling import DialPlan
from souverix.node.settings import Settings
from souverix.trust.files import TrustFiles
from souverix.v1.replica_pb2 import ReplicaAddresses

A, B, C = "a.example:7443", "b.example:7443", "192.0.2.3:7443"
RELAY = "relay.example:7443"


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return Settings(
        controllers=(A,),
        enrollment=("a.example:7444",),
        state_dir=str(tmp_path),
        tls=TrustFiles.in_directory(tmp_path),
    )


def tell(book: AddressBook, *addresses: str, at: str = A, target: str = "192.0.2.1:7443") -> None:
    enrollment = [each.replace("7443", "7444") for each in addresses]
    book.learn(ReplicaAddresses(controllers=addresses, enrollment=enrollment), Route(at, target))


def test_learned_addresses_are_dialled_at_once_and_after_a_restart(settings: Settings) -> None:
    book = AddressBook(settings)
    plan = DialPlan(book.controllers, lambda: 0.0)
    tell(book, A, B, C)
    assert plan.next().addresses == (A, B, C)
    restarted = AddressBook(settings)
    assert restarted.controllers == [A, B, C]
    assert restarted.enrollment == ["a.example:7444", "b.example:7444", "192.0.2.3:7444"]


def test_a_deleted_replica_vanishes_unless_it_is_configured(settings: Settings) -> None:
    book = AddressBook(settings)
    tell(book, A, B, C)
    tell(book, B, at=B)
    assert book.controllers == AddressBook(settings).controllers == [A, B]


def test_the_address_that_works_is_kept_when_its_replica_gets_another(settings: Settings) -> None:
    book = AddressBook(settings)
    tell(book, A, B)
    tell(book, C, at=B)
    assert book.controllers == [A, C, B]


def test_a_name_that_resolves_to_a_replica_learns_the_others(settings: Settings) -> None:
    book = AddressBook(settings)
    tell(book, "192.0.2.1:7443", C)
    assert book.controllers == [A, C]


def test_through_a_relay_a_node_only_forgets(settings: Settings) -> None:
    book = AddressBook(replace(settings, controllers=(RELAY, A)))
    tell(book, A, B, at=RELAY, target="192.0.2.9:7443")
    assert book.controllers == [RELAY, A]
    assert book.enrollment == ["a.example:7444"]
    tell(book, A, B)
    tell(book, A, C, at=RELAY, target="192.0.2.9:7443")
    assert book.controllers == [RELAY, A]


def test_what_cannot_lead_to_the_controller_is_not_learned(settings: Settings) -> None:
    book = AddressBook(settings)
    tell(book, A, "0.0.0.0:7443", "[::]:7443", "127.0.0.1:7443", "unix:/run/x", "b.example:0", "")
    assert book.controllers == [A]
    assert not Path(settings.state_dir, ADDRESSES_FILE).exists()


def test_without_tls_nothing_beyond_this_host_is_learned(settings: Settings) -> None:
    first, second = "127.0.0.1:1", "127.0.0.1:2"
    book = AddressBook(replace(settings, controllers=(first,), tls=None))
    tell(book, first, second, C, at=first, target=first)
    assert book.controllers == [first, second]


def test_the_list_is_bounded(settings: Settings) -> None:
    book = AddressBook(settings)
    for batch in range(3):
        tell(book, A, *(f"r{batch}-{number}.example:7443" for number in range(100)))
    assert len(book.controllers) == len(book.enrollment) == MAX_REPLICAS


def test_a_node_without_enrollment_listeners_gets_none(settings: Settings) -> None:
    book = AddressBook(replace(settings, enrollment=()))
    tell(book, A, B)
    assert book.enrollment == []


def test_edited_settings_and_a_damaged_file_leave_the_configured_addresses(
    settings: Settings,
) -> None:
    tell(AddressBook(settings), A, B)
    assert AddressBook(replace(settings, controllers=(RELAY,))).controllers == [RELAY]
    for content in ("", "[1]", "7", '{"configured": ["no address"]}'):
        Path(settings.state_dir, ADDRESSES_FILE).write_text(content)
        assert AddressBook(settings).controllers == [A]


def test_addresses_that_the_disk_refuses_are_used_and_stored_later(
    settings: Settings, tmp_path: Path
) -> None:
    settings = replace(settings, state_dir=str(tmp_path / "gone"))
    book = AddressBook(settings)
    tell(book, A, B)
    assert book.controllers == [A, B]
    (tmp_path / "gone").mkdir()
    tell(book, A, B)
    assert AddressBook(settings).controllers == [A, B]
