"""A node discovers, persists and removes controller replica addresses."""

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
        controllers=(A,), enrollment=("a.example:7444",), state_dir=str(tmp_path), tls=TrustFiles.in_directory(tmp_path)
    )


def announce_addresses(book: AddressBook, *addresses: str, at: str = A, target: str = "192.0.2.1:7443") -> None:
    enrollment = [address.replace("7443", "7444") for address in addresses]
    book.learn(ReplicaAddresses(controllers=addresses, enrollment=enrollment), Route(at, target))


def test_learned_addresses_are_used_immediately_and_after_a_restart(settings: Settings) -> None:
    book = AddressBook(settings)
    plan = DialPlan(book.controllers, lambda: 0.0)
    announce_addresses(book, A, B, C)
    assert plan.next().addresses == (A, B, C)
    restarted = AddressBook(settings)
    assert restarted.controllers == [A, B, C]
    assert restarted.enrollment == ["a.example:7444", "b.example:7444", "192.0.2.3:7444"]


def test_deleted_replica_is_removed_unless_configured(settings: Settings) -> None:
    book = AddressBook(settings)
    announce_addresses(book, A, B, C)
    announce_addresses(book, B, at=B)
    assert book.controllers == AddressBook(settings).controllers == [A, B]


def test_working_address_is_retained_when_its_replica_advertises_another(settings: Settings) -> None:
    book = AddressBook(settings)
    announce_addresses(book, A, B)
    announce_addresses(book, C, at=B)
    assert book.controllers == [A, C, B]


def test_connecting_by_dns_name_discovers_the_other_replicas(settings: Settings) -> None:
    book = AddressBook(settings)
    announce_addresses(book, "192.0.2.1:7443", C)
    assert book.controllers == [A, C]


def test_node_behind_a_relay_removes_but_does_not_add_addresses(settings: Settings) -> None:
    book = AddressBook(replace(settings, controllers=(RELAY, A)))
    announce_addresses(book, A, B, at=RELAY, target="192.0.2.9:7443")
    assert book.controllers == [RELAY, A]
    assert book.enrollment == ["a.example:7444"]
    announce_addresses(book, A, B)
    announce_addresses(book, A, C, at=RELAY, target="192.0.2.9:7443")
    assert book.controllers == [RELAY, A]


def test_unusable_addresses_are_ignored(settings: Settings) -> None:
    book = AddressBook(settings)
    announce_addresses(book, A, "0.0.0.0:7443", "[::]:7443", "127.0.0.1:7443", "unix:/run/x", "b.example:0", "")
    assert book.controllers == [A]
    assert not Path(settings.state_dir, ADDRESSES_FILE).exists()


def test_only_local_addresses_are_learned_without_tls(settings: Settings) -> None:
    first, second = "127.0.0.1:1", "127.0.0.1:2"
    book = AddressBook(replace(settings, controllers=(first,), tls=None))
    announce_addresses(book, first, second, C, at=first, target=first)
    assert book.controllers == [first, second]


def test_the_list_is_bounded(settings: Settings) -> None:
    book = AddressBook(settings)
    for batch in range(3):
        announce_addresses(book, A, *(f"r{batch}-{number}.example:7443" for number in range(100)))
    assert len(book.controllers) == len(book.enrollment) == MAX_REPLICAS


def test_a_node_without_enrollment_listeners_gets_none(settings: Settings) -> None:
    book = AddressBook(replace(settings, enrollment=()))
    announce_addresses(book, A, B)
    assert book.enrollment == []


def test_config_change_or_corrupt_file_resets_to_the_configured_addresses(settings: Settings) -> None:
    announce_addresses(AddressBook(settings), A, B)
    assert AddressBook(replace(settings, controllers=(RELAY,))).controllers == [RELAY]
    for content in ("", "[1]", "7", '{"configured": ["no address"]}'):
        Path(settings.state_dir, ADDRESSES_FILE).write_text(content)
        assert AddressBook(settings).controllers == [A]


def test_addresses_are_used_despite_a_disk_error_and_persisted_later(settings: Settings, tmp_path: Path) -> None:
    settings = replace(settings, state_dir=str(tmp_path / "gone"))
    book = AddressBook(settings)
    announce_addresses(book, A, B)
    assert book.controllers == [A, B]
    (tmp_path / "gone").mkdir()
    announce_addresses(book, A, B)
    assert AddressBook(settings).controllers == [A, B]
