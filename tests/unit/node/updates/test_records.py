"""Compatibility of the files shared by different versions of the agent and the updater service."""

from dataclasses import replace
from pathlib import Path

from souverix.node.updates.records import (
    ComponentRecord,
    Measurement,
    PayloadRef,
    Release,
    Target,
    Update,
    add_to_history,
    encode_record,
    parse_record,
)
from souverix.node.updates.states import UpdateState

FILE = Path("record.json")
DIGEST = "sha256:" + "a" * 64
RELEASE = Release(digest=DIGEST, payloads=(PayloadRef(digest=DIGEST, size_bytes=7),), signatures=("e30=",))
PLAIN = Target(version="2.0", payload=DIGEST)


def _record(target: Target, measured: Measurement) -> ComponentRecord:
    update = Update(target=replace(target, persistent=target), previous=target)
    return ComponentRecord(measured=measured, update=update, history=(update,))


LATER = _record(replace(PLAIN, release=RELEASE), Measurement(version="2.0", digest=DIGEST))


def test_newer_fields_round_trip() -> None:
    assert parse_record(encode_record(LATER), ComponentRecord, FILE) == LATER


def test_soak_and_its_terms_round_trip() -> None:
    target = replace(PLAIN, attempt="a", soak_s=9.0, group=("x", "y"), irreversible_reason="it migrates")
    soaking = Update(target=target, previous=PLAIN, state=UpdateState.SOAKING, soaked_s=1.5)
    record = replace(_record(target, Measurement()), soaking=soaking, compared_attempt="a")
    assert parse_record(encode_record(record), ComponentRecord, FILE) == record


def test_a_field_of_a_later_version_is_ignored() -> None:
    content = encode_record(LATER).replace(b"{\n", b'{"colour": 1,')
    assert parse_record(content, ComponentRecord, FILE) == LATER


def test_history_omits_signatures_and_retains_only_recent_payloads() -> None:
    history: tuple[Update, ...] = ()
    for name in "123345":
        target = Target(version=name, payload=f"sha256:{name * 64}", release=RELEASE)
        state = UpdateState.ROLLED_BACK if name == "5" else UpdateState.SUCCEEDED
        update = Update(target=replace(target, persistent=target), previous=target, state=state)
        history = add_to_history(history, update)
    assert [DIGEST in entry.target.payloads for entry in history] == [0, 1, 1, 0, 0, 0]
    encoded = encode_record(ComponentRecord(history=history))
    assert (encoded.count(b"size_bytes"), encoded.count(b"e30=")) == (2, 0)
