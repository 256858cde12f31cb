"""Which releases a node accepts by its pins, and with which grade."""

from __future__ import annotations

import base64
import os
from dataclasses import replace
from typing import Any

import pytest

from souverix.node.updates.records import Grade, Release, Target
from souverix.node.updates.verdicts import Answer, Proof, Question
from souverix.node.updates.verifier import answer
from souverix.payloads.platforms import oci_architecture, platform_list
from souverix.trust.documents import sha256_digest
from tests.signers import Signer, pinned, pins

BUILD, VENDOR, STRANGER = map(Signer, ("build", "vendor", "stranger"))
SECTIONS = (BUILD.pinned("app", "tool"), VENDOR.pinned("modem"))
PINS, DEMANDING = pins(*SECTIONS), pins(*SECTIONS, require_statement=["app"])
DIGEST, OTHER = sha256_digest(b"2.0"), sha256_digest(b"other")


def target(*documents: bytes, payload: str = DIGEST, **release: Any) -> Target:
    signatures = tuple(base64.b64encode(each).decode() for each in documents)
    release = {"digest": DIGEST, "signatures": signatures, **release}
    return Target(version="2.0", payload=payload, release=Release(**release))


def ask(desired: Target, text: str = PINS, component: str = "app", **ledger: Any) -> Answer:
    return answer(Question(component=component, pins=text, target=desired, **ledger))


def grade_of(found: Answer) -> tuple[Grade, str, int]:
    assert found.proof is not None, found
    return found.proof.grade, found.proof.signer, found.proof.counter


def test_a_statement_is_the_higher_grade_and_bad_documents_spoil_nothing() -> None:
    signature, statement = BUILD.signature(DIGEST), BUILD.statement(DIGEST, "2.0", 7)
    bad = (b"", b"\xff", b"[]", b'{"messageSignature": {"signature": "?"}}')
    assert grade_of(ask(target(*bad, signature))) == (Grade.SIGNATURE, "build", 0)
    assert grade_of(ask(target(*bad, signature, statement))) == (Grade.STATEMENT, "build", 7)
    assert "it has no statement" in ask(target(signature), DEMANDING).refusal


@pytest.mark.parametrize(
    ("desired", "cause"),
    [
        (Target(version="2.0"), "no content"),
        (target(BUILD.signature(DIGEST), payload=""), "no content"),
        (Target(version="2.0", payload=DIGEST), "not signed"),
        (target(), "not signed"),
        (replace(target(BUILD.signature(DIGEST)), version="2\nconfig_file=x"), "not printable"),
        (target(STRANGER.signature(DIGEST), STRANGER.statement(DIGEST, "2.0", 1)), "no signer"),
        (target(VENDOR.signature(DIGEST), VENDOR.statement(DIGEST, "2.0", 1)), "no signer"),
        (target(BUILD.signature(OTHER), BUILD.statement(OTHER, "2.0", 1)), "no signer"),
        (target(BUILD.signature(DIGEST), payload=OTHER), "not the one that its signatures name"),
        (target(BUILD.statement(DIGEST, "1.0", 1)), "has signed it as app 1.0"),
        (target(BUILD.statement(DIGEST, "2.0", 1, "tool")), "has signed it as tool 2.0"),
    ],
)
def test_a_forged_release_is_refused(desired: Target, cause: str) -> None:
    found = ask(desired)
    assert (found.proof, cause in found.refusal) == (None, True), found


def test_below_the_highest_counter_only_a_recent_or_permitted_release_is_accepted() -> None:
    old = target(BUILD.statement(DIGEST, "2.0", 3), BUILD.signature(DIGEST))
    assert ask(old, DEMANDING, highest_counter=3).proof is not None
    assert "counter 3 is below 7" in ask(old, DEMANDING, highest_counter=7).refusal
    assert grade_of(ask(old, highest_counter=7))[0] is Grade.SIGNATURE, "nobody demands more"
    ran = (Proof.of(old),)
    assert ask(old, DEMANDING, highest_counter=7, recent=ran).proof is not None
    assert ask(target(), DEMANDING, highest_counter=7, recent=ran).proof is None
    namesake = (replace(ran[0], payload=OTHER, digest=OTHER),)
    assert ask(old, DEMANDING, highest_counter=7, recent=namesake).proof is None
    permitted = target(BUILD.statement(DIGEST, "2.0", 3, back_from=7))
    assert grade_of(ask(permitted, DEMANDING, highest_counter=7)) == (Grade.STATEMENT, "build", 3)
    assert ask(permitted, DEMANDING, highest_counter=8).proof is None, "the permission has ended"


def test_only_the_file_for_this_platform_is_accepted() -> None:
    here = oci_architecture(os.uname().machine)
    files = {name: sha256_digest(name.encode()) for name in (here, f"{here}/m1", "other")}
    listed = platform_list(files.items())
    digest = sha256_digest(listed.encode())

    def accepted(model: str, listed: str = listed) -> list[str]:
        signature, text = BUILD.signature(digest), pins(*SECTIONS, hardware_model=model)
        release = target(signature, digest=digest, platform_list=listed)
        return [name for name in files if ask(replace(release, payload=files[name]), text).proof]

    assert (accepted("m1"), accepted("m2")) == ([f"{here}/m1"], [here])
    assert accepted("m2", platform_list([(here, files["other"])])) == []


def test_a_signed_text_that_only_contains_the_line_of_a_platform_is_no_list() -> None:
    text = f"Withdrawn:\n{OTHER} {oci_architecture(os.uname().machine)}\n"
    digest = sha256_digest(text.encode())
    desired = target(BUILD.signature(digest), digest=digest, payload=OTHER, platform_list=text)
    assert "not the one that its signatures name" in ask(desired).refusal


def test_a_component_without_a_signer_is_not_pinned_and_unusable_pins_pin_all() -> None:
    assert not ask(target(), component="other").pins.is_pinned
    unusable = ask(target(BUILD.signature(DIGEST)), "name =", "other")
    assert (unusable.pins.is_pinned, unusable.proof) == (True, None)
    assert "not TOML" in unusable.pins.problem


@pytest.mark.system
@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize("major", [2, 3])
def test_cosigns_signature_proves_the_digest_of_an_image(
    major: int, signed_images: Any, cosign: Any
) -> None:
    image, text = signed_images[major], pins(pinned("ci", cosign.public_key.read_text(), "app"))
    signed = target(*image.signatures, digest=image.digest, image_id=OTHER)
    assert grade_of(ask(signed, text)) == (Grade.SIGNATURE, "ci", 0)
    assert ask(signed).proof is None, "another key"
    assert ask(target(*image.signatures, image_id=OTHER), text).proof is None, "another image"
