"""OIDC token validation and identity mapping, for every supported algorithm and failure mode."""

import base64
import hashlib
import hmac
import json
import os
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from souverix.trust.errors import FilesUnusable, TokenReason, TokenRejected
from souverix.trust.principals import is_member, is_principal
from souverix.trust.tokens import (
    MAX_GROUPS,
    MAX_KEYS,
    MAX_KEYS_BYTES,
    MAX_TOKEN_BYTES,
    ReloadedTokenKeys,
    TokenKeys,
    TokenRules,
    parse_keys,
    read_keys,
    verify_token,
)
from tests.support.fakes.tokens import AUDIENCE, ISSUER, PROVIDER, Key, Provider

NOW = datetime(2026, 12, 1, 12, 0, 0, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


def rules(**changed: Any) -> TokenRules:
    usual = {
        "provider": PROVIDER,
        "issuer": ISSUER,
        "audience": AUDIENCE,
        "name_claim": "sub",
        "groups_claim": "groups",
        "clock_skew": MINUTE,
        "max_lifetime": 60 * MINUTE,
    }
    return TokenRules(**{**usual, **changed})


@cache
def rsa_key(bits: int = 2048) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65537, bits)


@pytest.fixture(scope="module")
def provider() -> Provider:
    return Provider()


def keys_of(provider: Provider) -> TokenKeys:
    return parse_keys(provider.key_set())


def rejection_reason(provider: Provider, token: str, now: datetime = NOW, **changed: Any) -> TokenReason:
    with pytest.raises(TokenRejected) as exc_info:
        verify_token(token, keys_of(provider), rules(**changed), now)
    return exc_info.value.reason


KEYS: dict[str, Any] = {
    "RS256": rsa_key,
    "PS384": rsa_key,
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "ES384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "ES512": lambda: ec.generate_private_key(ec.SECP521R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
}


@pytest.mark.parametrize("algorithm", KEYS)
def test_valid_token_yields_a_user_and_groups(algorithm: str) -> None:
    key: Key = KEYS[algorithm]()
    provider = Provider(key, algorithm)
    token = provider.token(at=NOW, groups=["noc", "ops/night", "Domain Users", 7])
    person = verify_token(token, keys_of(provider), rules(), NOW)
    assert person.principal == "oidc:alice@corp"
    assert person.groups == ("group:noc@corp", "group:ops/night@corp")
    assert person.not_after == NOW + 11 * MINUTE, "its end, and what clocks may differ by"
    assert person.issuer == ISSUER


def test_token_can_have_multiple_audiences(provider: Provider) -> None:
    token = provider.token(at=NOW, aud=["other", AUDIENCE])
    assert verify_token(token, keys_of(provider), rules(), NOW)


def test_user_and_group_claims_are_configurable(provider: Provider) -> None:
    token = provider.token("u-17", at=NOW, preferred_username="bob", roles=["sre"])
    custom_rules = rules(name_claim="preferred_username", groups_claim="roles")
    person = verify_token(token, keys_of(provider), custom_rules, NOW)
    assert (person.principal, person.groups) == ("oidc:bob@corp", ("group:sre@corp",))
    without_groups = verify_token(token, keys_of(provider), rules(groups_claim=""), NOW)
    assert without_groups.groups == ()


@pytest.mark.parametrize(
    "name",
    [
        "auth0|5f7c8ec7c33c6c004bbafe82",
        "alice_corp.example#EXT#@tenant.onmicrosoft.example",
        "alice+ops@corp.example",
        "urn:example:people:alice",
        "f:8d3b3c4e-1f5b-4a5e-9f5b-0c1d2e3f4a5b:alice",
        "o'neill@corp.example",
        "uid=alice,ou=people,dc=corp",
    ],
)
def test_provider_names_are_used_verbatim(provider: Provider, name: str) -> None:
    person = verify_token(provider.token(name, at=NOW, groups=[name]), keys_of(provider), rules(), NOW)
    assert (person.principal, person.groups) == (f"oidc:{name}@corp", (f"group:{name}@corp",))
    assert is_principal(person.principal)
    assert is_member(person.principal)


@pytest.mark.parametrize(
    ("groups_claim", "groups"),
    [
        ("noc", ("group:noc@corp",)),
        (["noc", None, ["sre"], "Domain Users"], ("group:noc@corp",)),
        (None, ()),
        ([], ()),
        ("", ()),
        (7, ()),
        ({"noc": True}, ()),
    ],
    ids=str,
)
def test_invalid_groups_do_not_affect_valid_groups(
    provider: Provider, groups_claim: Any, groups: tuple[str, ...]
) -> None:
    person = verify_token(sign_raw_claims(provider, groups=groups_claim), keys_of(provider), rules(), NOW)
    assert (person.principal, person.groups) == ("oidc:alice@corp", groups)


def test_number_of_groups_is_bounded(provider: Provider) -> None:
    many = [f"g{number}" for number in range(MAX_GROUPS + 1)]
    assert rejection_reason(provider, sign_raw_claims(provider, groups=many)) is TokenReason.TOO_MANY_GROUPS


def test_email_address_must_be_verified_by_the_provider(provider: Provider) -> None:
    address = "alice@example.com"
    for verified in (False, None, "true"):
        token = provider.token(at=NOW, email=address, email_verified=verified)
        assert rejection_reason(provider, token, name_claim="email") is TokenReason.IDENTITY_MISSING
    token = provider.token(at=NOW, email=address, email_verified=True)
    person = verify_token(token, keys_of(provider), rules(name_claim="email"), NOW)
    assert person.principal == "oidc:alice@example.com@corp"


# Signatures.


def unsigned_token(provider: Provider, header: dict[str, Any], signature: bytes = b"") -> str:
    """Returns a token with the given header, valid claims and an arbitrary signature."""
    claims = provider.token(at=NOW).split(".")[1]
    return f"{base64url(json.dumps(header).encode())}.{claims}.{base64url(signature)}"


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


@pytest.mark.parametrize("algorithm", ["none", "None", "NONE", "", None, 7, "HS256", "ES256K"])
def test_unsigned_and_hmac_tokens_are_rejected(provider: Provider, algorithm: Any) -> None:
    token = unsigned_token(provider, {"alg": algorithm, "kid": "k1"}, b"anything")
    assert rejection_reason(provider, token) in (TokenReason.ALGORITHM, TokenReason.MALFORMED)


@pytest.mark.parametrize("algorithm", ["HS256", "HS512"])
def test_public_key_cannot_be_used_as_an_hmac_secret(algorithm: str) -> None:
    """An algorithm confusion attack, which uses the public key as the HMAC secret."""
    provider = Provider(rsa_key(), "RS256")
    public = rsa_key().public_key()
    for secret in (
        public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo),
        public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
        json.dumps(provider.public("k1")).encode(),
    ):
        head, claims, _ = unsigned_token(provider, {"alg": algorithm, "kid": "k1"}).split(".")
        digest = hashlib.sha256 if algorithm == "HS256" else hashlib.sha512
        signature = hmac.new(secret, f"{head}.{claims}".encode(), digest).digest()
        token = f"{head}.{claims}.{base64url(signature)}"
        assert rejection_reason(provider, token) is TokenReason.ALGORITHM


def test_key_is_valid_only_for_its_own_algorithm() -> None:
    provider = Provider(rsa_key(), "RS256")
    other = Provider(rsa_key(), "PS256")
    assert rejection_reason(provider, other.token(at=NOW)) is TokenReason.ALGORITHM
    elliptic = Provider(algorithm="ES256")
    assert rejection_reason(provider, elliptic.token(at=NOW)) is TokenReason.ALGORITHM


def test_different_key_with_the_same_id_is_rejected(provider: Provider) -> None:
    assert rejection_reason(provider, Provider().token(at=NOW)) is TokenReason.SIGNATURE


def test_key_embedded_in_the_token_is_ignored(provider: Provider) -> None:
    stranger = Provider()
    token = stranger.token(at=NOW, header={"jwk": stranger.public("k1"), "jku": "https://evil"})
    assert rejection_reason(provider, token) is TokenReason.SIGNATURE


@pytest.mark.parametrize("key_id", ["k2", "", "../k1", None, "x" * 5000])
def test_a_key_that_is_not_in_the_file_is_unknown(provider: Provider, key_id: str | None) -> None:
    header = {"alg": "ES256"} | ({} if key_id is None else {"kid": key_id})
    assert rejection_reason(provider, unsigned_token(provider, header)) is TokenReason.UNKNOWN_KEY


@pytest.mark.parametrize("part", [0, 1, 2])
def test_any_modified_part_is_rejected(provider: Provider, part: int) -> None:
    parts = provider.token(at=NOW).split(".")
    for place in (0, len(parts[part]) // 2, len(parts[part]) - 3):
        changed = parts.copy()
        old = changed[part][place]
        changed[part] = changed[part][:place] + ("A" if old != "A" else "B") + parts[part][place + 1 :]
        assert rejection_reason(provider, ".".join(changed))


def test_unknown_critical_header_is_rejected(provider: Provider) -> None:
    token = provider.token(at=NOW, header={"crit": ["exp"], "exp": 1})
    assert rejection_reason(provider, token) is TokenReason.MALFORMED


# Claims.


def test_wrong_issuer_or_audience_is_rejected(provider: Provider) -> None:
    for issuer in (ISSUER + "/", ISSUER.upper(), "https://evil", [ISSUER], 7):
        reason = rejection_reason(provider, sign_raw_claims(provider, iss=issuer))
        assert reason is TokenReason.ISSUER, issuer
    for audience in ("souveri", "souverix ", ["a", "b"], [], {"souverix": 1}, 7):
        reason = rejection_reason(provider, sign_raw_claims(provider, aud=audience))
        assert reason in (TokenReason.AUDIENCE, TokenReason.CLAIM_MISSING), audience


def sign_raw_claims(provider: Provider, **claims: Any) -> str:
    """Signs claims that a strict library would refuse to encode."""
    key, algorithm = provider.keys["k1"]
    good = jwt.decode(provider.token(at=NOW), options={"verify_signature": False})
    payload = json.dumps({**good, **claims}).encode()
    return jwt.PyJWS().encode(payload, jwt.Key.load(key, algorithm), headers={"kid": "k1"})


@pytest.mark.parametrize("claim", ["iss", "aud", "exp", "iat", "sub"])
def test_every_required_claim_is_enforced(provider: Provider, claim: str) -> None:
    token = provider.token(at=NOW, without=claim)
    assert rejection_reason(provider, token) is TokenReason.CLAIM_MISSING


@pytest.mark.parametrize("name", ["", "a b", "al\nice", "ünal", "x" * 124, 7, ["alice"], {}, None])
def test_name_that_is_invalid_in_role_bindings_is_rejected(provider: Provider, name: Any) -> None:
    reason = rejection_reason(provider, sign_raw_claims(provider, sub=name))
    assert reason in (TokenReason.IDENTITY_MISSING, TokenReason.MALFORMED, TokenReason.CLAIM_MISSING)


# Validity periods.


def test_token_expires_with_a_clock_skew_allowance(provider: Provider) -> None:
    token = provider.token(at=NOW)
    good = keys_of(provider)
    assert verify_token(token, good, rules(), NOW + 11 * MINUTE)
    assert verify_token(token, good, rules(), NOW - MINUTE)
    late = NOW + 11 * MINUTE + timedelta(seconds=1)
    assert rejection_reason(provider, token, late) is TokenReason.EXPIRED
    early = NOW - MINUTE - timedelta(seconds=1)
    assert rejection_reason(provider, token, early) is TokenReason.NOT_YET_VALID


def test_token_is_rejected_before_its_start_time(provider: Provider) -> None:
    token = provider.token(at=NOW, nbf=int((NOW + 2 * MINUTE).timestamp()))
    assert rejection_reason(provider, token) is TokenReason.NOT_YET_VALID
    assert verify_token(token, keys_of(provider), rules(), NOW + MINUTE)


def test_excessive_or_zero_lifetime_is_rejected(provider: Provider) -> None:
    for lifetime in (61 * MINUTE, 20000 * 60 * MINUTE, timedelta(), -5 * MINUTE):
        token = provider.token(at=NOW, lifetime=lifetime)
        assert rejection_reason(provider, token) is TokenReason.LIFETIME_TOO_LONG


@pytest.mark.parametrize("value", ["soon", True, None, [], -1, 1e400, 10**30, float("nan")])
def test_invalid_timestamp_is_rejected(provider: Provider, value: Any) -> None:
    for claim in ("exp", "iat", "nbf"):
        reason = rejection_reason(provider, sign_raw_claims(provider, **{claim: value}))
        assert reason in (TokenReason.MALFORMED, TokenReason.CLAIM_MISSING), claim


# Malformed tokens.

DEEP = base64url(b"[" * 5000)
LONG_NUMBER = base64url(b'{"alg":' + b"9" * 4900 + b"}")


@pytest.mark.parametrize(
    "token",
    ["", ".", "..", "a.b.c", "....", "Bearer", "\0.\0.\0", "e30.e30.", f"{DEEP}.e30.e30",
     f"{LONG_NUMBER}.e30.e30", "%%%.%%%.%%%", f"{base64url(b'[]')}.e30.e30"],
)  # fmt: skip
def test_garbage_is_rejected(provider: Provider, token: str) -> None:
    assert rejection_reason(provider, token) in (TokenReason.MALFORMED, TokenReason.ALGORITHM)


def test_oversized_token_is_rejected_before_parsing(provider: Provider) -> None:
    token = provider.token(at=NOW, filling="x" * MAX_TOKEN_BYTES)
    assert rejection_reason(provider, token) is TokenReason.TOO_LARGE


def test_truncated_token_is_rejected(provider: Provider) -> None:
    token = provider.token(at=NOW)
    for length in range(0, len(token), 7):
        assert rejection_reason(provider, token[:length])


# Key files.


def problem(document: Any) -> str:
    data = document if isinstance(document, bytes) else json.dumps(document).encode()
    with pytest.raises(FilesUnusable) as unusable:
        parse_keys(data)
    return str(unusable.value)


def test_invalid_key_set_is_rejected(provider: Provider) -> None:
    documents: list[Any] = [b"", b"torn {", b"[" * 100_000, [], {}, {"keys": {}}, {"keys": ["k1"]}]
    for document in documents:
        assert "JSON" in problem(document)
    assert "no usable keys" in problem({"keys": []})
    many = [provider.public("k1") | {"kid": f"k{n}"} for n in range(MAX_KEYS + 1)]
    assert "too many keys" in problem({"keys": many})
    assert "multiple ES256 keys" in problem({"keys": [provider.public("k1"), provider.public("k1")]})


def test_key_file_must_not_contain_secrets(provider: Provider) -> None:
    good = provider.public("k1")
    shared = {"kty": "oct", "kid": "k2", "k": base64url(b"secret" * 8), "alg": "HS256"}
    assert "secret" in problem({"keys": [good, shared]})
    assert "private" in problem({"keys": [good, good | {"kid": "k2", "d": base64url(b"1" * 32)}]})


def test_non_signing_keys_are_skipped_and_reported(provider: Provider) -> None:
    good = provider.public("k1")
    weak = Provider(rsa_key(1024), "RS256").public("k1")
    others = [
        {k: v for k, v in good.items() if k != "kid"},
        good | {"kid": "k2", "use": "enc"},
        good | {"kid": "k3", "key_ops": ["encrypt"]},
        good | {"kid": "k4", "crv": "P-999"},
        good | {"kid": "k5", "x": "AAAA"},
        good | {"kid": "k6", "alg": "HS256"},
        weak | {"kid": "k7"},
        {"kty": "new", "kid": "k8"},
    ]
    keys = parse_keys(json.dumps({"keys": [good, *others]}).encode())
    assert len(keys.skipped) == len(others)
    assert keys.find_key({"alg": "ES256", "kid": "k1"})
    for number in range(2, 9):
        with pytest.raises(TokenRejected):
            keys.find_key({"alg": "ES256", "kid": f"k{number}"})
    assert "1024-bit" in problem({"keys": [weak]})


@pytest.mark.parametrize("order", [1, -1], ids=["signing key first", "signing key last"])
def test_encryption_key_can_share_the_signing_keys_id(order: int) -> None:
    provider = Provider(rsa_key(), "RS256")
    signing = provider.public("k1")
    listed = [signing, signing | {"use": "enc", "alg": "RSA-OAEP"}][::order]
    keys = parse_keys(json.dumps({"keys": listed}).encode())
    assert verify_token(provider.token(at=NOW), keys, rules(), NOW)
    assert len(keys.skipped) == 1


def test_keys_of_several_kinds_may_share_an_id() -> None:
    providers = [Provider(rsa_key(), "RS256"), Provider(algorithm="ES256")]
    keys = parse_keys(json.dumps({"keys": [p.public("k1") for p in providers]}).encode())
    for provider in providers:
        assert verify_token(provider.token(at=NOW), keys, rules(), NOW)
    with pytest.raises(TokenRejected, match="RS256, ES256"):
        keys.find_key({"alg": "PS256", "kid": "k1"})


def test_unusable_key_does_not_affect_other_keys(provider: Provider) -> None:
    doubled = provider.public("k1") | {"kid": "k2"}
    other = Provider().public("k1") | {"kid": "k2"}
    listed = ["k1", None, doubled, other, provider.public("k1")]
    keys = parse_keys(json.dumps({"keys": listed}).encode())
    assert verify_token(provider.token(at=NOW), keys, rules(), NOW)
    assert "multiple ES256 keys have the kid 'k2'" in keys.skipped[-1]
    with pytest.raises(TokenRejected):
        keys.find_key({"alg": "ES256", "kid": "k2"})


def test_replaced_file_is_reloaded_and_a_partial_write_is_ignored(provider: Provider, tmp_path: Path) -> None:
    path = provider.write(tmp_path / "jwks.json")
    held = ReloadedTokenKeys(path)
    assert not held.reload()
    next_one = Provider()
    next_one.write(path)
    assert held.reload()
    with pytest.raises(TokenRejected, match="signature"):
        verify_token(provider.token(at=NOW), held.current, rules(), NOW)
    path.write_bytes(b"torn")
    with pytest.raises(FilesUnusable, match=r"jwks\.json: invalid JSON"):
        held.reload()
    assert verify_token(next_one.token(at=NOW), held.current, rules(), NOW)
    next_one.write(path)
    assert not held.reload(), "the same keys as before"


def test_world_writable_file_is_rejected(provider: Provider, tmp_path: Path) -> None:
    path = provider.write(tmp_path / "jwks.json")
    path.chmod(0o666)
    with pytest.raises(FilesUnusable, match="chmod 644"):
        read_keys(path)


def test_missing_or_oversized_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(FilesUnusable, match="failed to read"):
        read_keys(tmp_path / "none.json")
    path = tmp_path / "huge.json"
    with path.open("wb") as file:
        os.truncate(file.fileno(), MAX_KEYS_BYTES + 1)
    with pytest.raises(FilesUnusable, match="exceeds the size limit"):
        read_keys(path)
