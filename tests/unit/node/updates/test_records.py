"""The files that an agent and an updating process of different versions share."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from souverix.node.updates.records import (
    Measured,
    PayloadRef,
    Record,
    Release,
    Target,
    Update,
    encode_record,
    parse_record,
)

FILE = Path("record.json")
DIGEST = "sha256:" + "a" * 64
RELEASE = Release(
    digest=DIGEST, payloads=(PayloadRef(digest=DIGEST, size_bytes=7),), signatures=("e30=",)
)
PLAIN = Target(version="2.0", payload=DIGEST)


def _record(target: Target, measured: Measured) -> Record:
    update = Update(target=replace(target, standing=target), previous=target)
    return Record(measured=measured, update=update, history=(update,))


LATER = _record(replace(PLAIN, release=RELEASE), Measured(version="2.0", digest=DIGEST))


def test_later_fields_are_read_back() -> None:
    assert parse_record(encode_record(LATER), Record, FILE) == LATER


def test_the_first_versions_see_only_the_fields_that_they_know() -> None:
    seen = json.loads(encode_record(LATER))
    assert seen == json.loads(encode_record(_record(PLAIN, Measured(version="2.0"))))
    assert [*seen["measured"]] == ["version", "config", "health", "reason", "values"]
    assert "release" not in seen["update"]["target"]


def test_a_field_of_a_later_version_is_ignored() -> None:
    target = replace(PLAIN, release=RELEASE)
    content = encode_record(target).replace(b'"release"', b'"colour": 1, "release"')
    assert parse_record(content, Target, FILE) == target
