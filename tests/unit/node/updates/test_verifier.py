"""Release verification against pinned signers, and the resulting verification grade."""

import os
from dataclasses import replace

import pytest

from souverix.node.updates.records import Target, VerificationGrade
from souverix.node.updates.verifier_protocol import ReleaseProof
from souverix.payloads.platforms import oci_architecture, platform_list
from souverix.trust.documents import sha256_digest
from tests.support.builders.signers import pins_text
from tests.unit.node.updates.verifier_steps import (
    BUILD,
    DEMANDING,
    DIGEST,
    OTHER,
    SECTIONS,
    STRANGER,
    VENDOR,
    call_verifier,
    grade_of,
    signed_target,
)


def test_statement_outranks_signature_and_invalid_documents_are_ignored() -> None:
    signature, statement = BUILD.signature(DIGEST), BUILD.statement(DIGEST, "2.0", 7)
    bad = (b"", b"\xff", b"[]", b'{"messageSignature": {"signature": "?"}}')
    assert grade_of(call_verifier(signed_target(*bad, signature))) == (VerificationGrade.SIGNATURE, "build", 0)
    assert grade_of(call_verifier(signed_target(*bad, signature, statement))) == (
        VerificationGrade.STATEMENT,
        "build",
        7,
    )
    assert "no release statement" in call_verifier(signed_target(signature), DEMANDING).refusal


@pytest.mark.parametrize(
    ("desired", "cause"),
    [
        (Target(version="2.0"), "no artifact"),
        (signed_target(BUILD.signature(DIGEST), payload=""), "no artifact"),
        (Target(version="2.0", payload=DIGEST), "not signed"),
        (signed_target(), "not signed"),
        (replace(signed_target(BUILD.signature(DIGEST)), version="2\nconfig_file=x"), "non-printable"),
        (signed_target(STRANGER.signature(DIGEST), STRANGER.statement(DIGEST, "2.0", 1)), "no signature from a signer"),
        (signed_target(VENDOR.signature(DIGEST), VENDOR.statement(DIGEST, "2.0", 1)), "no signature from a signer"),
        (signed_target(BUILD.signature(OTHER), BUILD.statement(OTHER, "2.0", 1)), "no signature from a signer"),
        (signed_target(BUILD.signature(DIGEST), payload=OTHER), "does not match the signed digest"),
        (signed_target(BUILD.statement(DIGEST, "1.0", 1)), "signed this artifact as app 1.0"),
        (signed_target(BUILD.statement(DIGEST, "2.0", 1, "tool")), "signed this artifact as tool 2.0"),
    ],
)
def test_forged_release_is_rejected(desired: Target, cause: str) -> None:
    found = call_verifier(desired)
    assert (found.proof, cause in found.refusal) == (None, True), found


def test_below_the_highest_counter_only_a_recent_or_permitted_release_is_accepted() -> None:
    old = signed_target(BUILD.statement(DIGEST, "2.0", 3), BUILD.signature(DIGEST))
    assert call_verifier(old, DEMANDING, highest_counter=3).proof is not None
    assert "counter 3 is below 7" in call_verifier(old, DEMANDING, highest_counter=7).refusal
    assert grade_of(call_verifier(old, highest_counter=7))[0] is VerificationGrade.SIGNATURE, "nobody demands more"
    result = (ReleaseProof.from_target(old),)
    assert call_verifier(old, DEMANDING, highest_counter=7, recent=result).proof is not None
    assert call_verifier(signed_target(), DEMANDING, highest_counter=7, recent=result).proof is None
    namesake = (replace(result[0], payload=OTHER, digest=OTHER),)
    assert call_verifier(old, DEMANDING, highest_counter=7, recent=namesake).proof is None
    permitted = signed_target(BUILD.statement(DIGEST, "2.0", 3, rollback_from=7))
    assert grade_of(call_verifier(permitted, DEMANDING, highest_counter=7)) == (VerificationGrade.STATEMENT, "build", 3)
    assert call_verifier(permitted, DEMANDING, highest_counter=8).proof is None, "the permission has ended"


def test_only_the_file_for_this_platform_is_accepted() -> None:
    here = oci_architecture(os.uname().machine)
    files = {name: sha256_digest(name.encode()) for name in (here, f"{here}/m1", "other")}
    listed = platform_list(files.items())
    digest = sha256_digest(listed.encode())

    def accepted(model: str, listed: str = listed) -> list[str]:
        signature, text = BUILD.signature(digest), pins_text(*SECTIONS, hardware_model=model)
        release = signed_target(signature, digest=digest, platform_list=listed)
        return [name for name in files if call_verifier(replace(release, payload=files[name]), text).proof]

    assert (accepted("m1"), accepted("m2")) == ([f"{here}/m1"], [here])
    assert accepted("m2", platform_list([(here, files["other"])])) == []


def test_signed_text_that_merely_contains_a_platform_line_is_not_a_platform_list() -> None:
    text = f"Withdrawn:\n{OTHER} {oci_architecture(os.uname().machine)}\n"
    digest = sha256_digest(text.encode())
    desired = signed_target(BUILD.signature(digest), digest=digest, payload=OTHER, platform_list=text)
    assert "does not match the signed digest" in call_verifier(desired).refusal


def test_component_without_a_signer_is_unpinned_but_invalid_pins_fail_closed() -> None:
    assert not call_verifier(signed_target(), component="other").pins.is_pinned
    unusable = call_verifier(signed_target(BUILD.signature(DIGEST)), "name =", "other")
    assert (unusable.pins.is_pinned, unusable.proof) == (True, None)
    assert "not valid TOML" in unusable.pins.problem
