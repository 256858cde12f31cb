"""Join token encoding, and the request and response files for an air-gapped join."""

import contextlib
import io

import pytest

from controller.scheduling.steady_clock import utc_now
from souverix.agent.v1 import join_pb2
from souverix.join.child import format_request_file, parse_grant, read_request, sign_grant
from souverix.join.errors import JoinRejected
from souverix.join.token import Token, find_token, read_token_options
from souverix.trust.ca import new_root
from souverix.trust.certificates import to_der
from souverix.trust.keys import new_tls_key
from souverix.v1 import enrollment_pb2

TOKEN = Token(
    f"zone-1.t1.{'5a' * 32}",
    join_pb2.JoinTokenDetails(
        kind=enrollment_pb2.ENROLLMENT_KIND_NODE,
        name="edge-7",
        path=["global", "zone-1"],
        root_sha256=bytes(range(32)),
        addresses=["zone-1.fleet.example:7443", "[2001:db8::1]:7443"],
        enrollment_addresses=["zone-1.fleet.example:7444"],
    ),
)


def test_token_is_read_from_its_file_and_not_printed_accidentally() -> None:
    assert read_token_options("", io.BytesIO(f"{TOKEN.secret}\n{'ab' * 32}\n{TOKEN.text}\r\n".encode())) == TOKEN
    assert "5a5a" not in repr(TOKEN)


def test_truncated_token_is_rejected() -> None:
    for length in range(len(TOKEN.text)):
        with contextlib.suppress(JoinRejected):
            assert find_token(TOKEN.text[:length]) is None


def test_name_in_a_token_cannot_be_a_path() -> None:
    details = join_pb2.JoinTokenDetails()
    details.CopyFrom(TOKEN.details)
    details.name = "../etc"
    with pytest.raises(JoinRejected, match="truncated or corrupt"):
        find_token(Token(TOKEN.secret, details).text)


def test_wrong_token_type_suggests_the_correct_command() -> None:
    with pytest.raises(JoinRejected, match="souverix-node join"):
        TOKEN.require_kind(enrollment_pb2.ENROLLMENT_KIND_CONTROLLER)


def test_request_round_trips_and_a_bare_token_is_rejected() -> None:
    request = join_pb2.JoinControllerRequest(token=TOKEN.secret, signing_key=bytes(32))
    assert read_request(io.BytesIO(format_request_file(TOKEN, request).encode())) == (TOKEN, request)
    with pytest.raises(JoinRejected, match="invalid join request file"):
        read_request(io.BytesIO(TOKEN.text.encode()))


def test_tampered_response_is_rejected() -> None:
    parent = new_root(new_tls_key(), "fleet.example", "global", utc_now())
    grant = join_pb2.ChildGrant(certificates=[b"", to_der(parent.certificate)], backup_key="ours")
    answer = sign_grant(grant, parent.key).SerializeToString()
    assert parse_grant(answer) == grant
    forged = sign_grant(grant, new_tls_key()).SerializeToString()
    for changed in (answer.replace(b"ours", b"mine"), answer[:-1], forged, b""):
        with pytest.raises(JoinRejected, match="not signed by the parent"):
            parse_grant(changed)
