"""A node accepts only frames that its controller authenticated for this stream, and only in order."""

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from controller.nodelink.handshake import ConnectionRejected
from controller.nodelink.session.frame_authenticator import FrameAuthenticator
from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import NotAuthentic
from souverix.node.link.authentication import Authenticator
from souverix.trust.files import Credentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree, create_child_ca
from tests.unit.node.agent_fixtures import NODE, command_frame
from tests.unit.node.scripted_controller import fence

Response = nodelink_pb2.ConnectResponse

ZONE = "edge-zone-a1"
CONTROLLER = f"{ZONE}-control"
FENCE = fence(controller=CONTROLLER)
CHALLENGE = Response(fence=FENCE, challenge={"nonce": bytes(32)})


class Stream:
    """Both ends of a stream whose hello was sent."""

    def __init__(self, tree: CertificateTree, signer: Credentials | None = None) -> None:
        self.signer = signer or tree.controller(ZONE).read()
        self.node = Authenticator(tree.leaf(ZONE, Kind.NODE, NODE).read())
        self.hello = nodelink_pb2.AgentHello(node=NODE, agent_version="1.0")
        self.node.add_exchange_key(self.hello)
        self.controller = FrameAuthenticator(self.signer, self.hello, CHALLENGE)

    def begun(self) -> Stream:
        assert self.node.open(self.controller.challenge).challenge.nonce == bytes(32)
        return self

    def command(self, command_id: str) -> Response:
        return self.controller.authenticate(Response(fence=FENCE, command=command_frame(command_id)))


def test_controller_frames_are_accepted(certificate_tree: CertificateTree) -> None:
    stream = Stream(certificate_tree).begun()
    for frame in (
        Response(fence=FENCE, welcome={"domain": ZONE}),
        Response(heartbeat_ack={"ping_ms": 1}),
        Response(heartbeat_ack={"ping_ms": 2, "nonce": b"n"}),
        Response(fence=FENCE, command=command_frame("c")),
    ):
        assert stream.node.open(stream.controller.authenticate(frame)) == frame


def test_plain_heartbeat_ack_needs_no_authentication(certificate_tree: CertificateTree) -> None:
    answer = Response(heartbeat_ack={"ping_ms": 1})
    assert Stream(certificate_tree).controller.authenticate(answer) is answer


def test_controller_certified_by_a_successor_ca_is_trusted(certificate_tree: CertificateTree) -> None:
    tree = certificate_tree
    successor = create_child_ca(tree.authorities["region-a"], ZONE, tree.made_at)
    Stream(tree, tree.leaf(ZONE, Kind.CONTROLLER, CONTROLLER, authority=successor).read()).begun()


def test_controller_certified_by_a_replaced_ca_is_rejected(certificate_tree: CertificateTree) -> None:
    tree = certificate_tree
    replacement = create_child_ca(tree.authorities["region-a"], ZONE, tree.made_at, generation=1)
    stream = Stream(tree)
    node = Authenticator(tree.leaf(ZONE, Kind.NODE, NODE, authority=replacement).read())
    node.add_exchange_key(stream.hello)
    with pytest.raises(NotAuthentic, match="replaced by a newer generation"):
        node.open(FrameAuthenticator(stream.signer, stream.hello, CHALLENGE).challenge)


def test_node_with_a_slow_clock_accepts_a_renewed_certificate(certificate_tree: CertificateTree) -> None:
    """Behind a relay with an older certificate, TLS accepts this clock."""
    tree, renewed_at = certificate_tree, certificate_tree.made_at + timedelta(days=1)
    Stream(tree, tree.leaf(ZONE, Kind.CONTROLLER, CONTROLLER, at=renewed_at).read()).begun()


def relay(tree: CertificateTree) -> Credentials:
    return tree.leaf(ZONE, Kind.RELAY, CONTROLLER).read()


def relay_with_the_controllers_chain(tree: CertificateTree) -> Credentials:
    return replace(tree.controller(ZONE).read(), key=relay(tree).key)


def sibling_credentials(tree: CertificateTree) -> Credentials:
    return tree.leaf("edge-zone-a2", Kind.CONTROLLER, CONTROLLER).read()


def namesake_below_a_sibling(tree: CertificateTree) -> Credentials:
    namesake = create_child_ca(tree.authorities["edge-zone-a2"], ZONE, tree.made_at)
    return tree.leaf(ZONE, Kind.CONTROLLER, CONTROLLER, authority=namesake).read()


def expired_credentials(tree: CertificateTree) -> Credentials:
    made_at, lifetime = tree.made_at - timedelta(minutes=2), timedelta(minutes=1)
    return tree.leaf(ZONE, Kind.CONTROLLER, CONTROLLER, at=made_at, lifetime=lifetime).read()


def another_controller(tree: CertificateTree) -> Credentials:
    return tree.leaf(ZONE, Kind.CONTROLLER, "another").read()


@pytest.mark.parametrize(
    ("signer", "problem"),
    [
        (relay, "came from relay:"),
        (relay_with_the_controllers_chain, "not signed by"),
        (sibling_credentials, "not from the controller of global > region-a > edge-zone-a1"),
        (namesake_below_a_sibling, "edge-zone-a2 > edge-zone-a1, not from"),
        (expired_credentials, "the certificate expired at"),
        (another_controller, "another controller's fencing token"),
    ],
)
def test_only_the_controller_can_sign_the_challenge(
    certificate_tree: CertificateTree, signer: Callable[[CertificateTree], Credentials], problem: str
) -> None:
    with pytest.raises(NotAuthentic, match=problem):
        Stream(certificate_tree, signer(certificate_tree)).begun()


def test_controller_under_another_root_is_rejected(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    with pytest.raises(NotAuthentic, match="no chain to a trusted root"):
        Stream(certificate_tree, CertificateTree(tmp_path).controller(ZONE).read()).begun()


def test_a_challenge_is_valid_for_one_unchanged_hello(certificate_tree: CertificateTree) -> None:
    stream, other = Stream(certificate_tree), Stream(certificate_tree)
    stream.hello.agent_version = "changed"
    for challenge in (other.controller, FrameAuthenticator(stream.signer, stream.hello, CHALLENGE)):
        with pytest.raises(NotAuthentic, match="does not match the hello"):
            stream.node.open(challenge.challenge)


@pytest.mark.parametrize("key", [b"short", bytes(32)])
def test_a_hello_with_an_unusable_key_is_rejected(certificate_tree: CertificateTree, key: bytes) -> None:
    hello = nodelink_pb2.AgentHello(exchange_key=key)
    with pytest.raises(ConnectionRejected, match="not an X25519 key"):
        FrameAuthenticator(certificate_tree.controller(ZONE).read(), hello, CHALLENGE)


def altered_frame(stream: Stream, other: Stream) -> Response:
    frame = stream.command("aaaa")
    frame.authenticated.frame = frame.authenticated.frame.replace(b"aaaa", b"bbbb")
    return frame


def repeated_frame(stream: Stream, other: Stream) -> Response:
    frame = stream.command("c")
    stream.node.open(frame)
    return frame


def reordered_frame(stream: Stream, other: Stream) -> Response:
    stream.command("first")
    return stream.command("second")


def of_another_stream(stream: Stream, other: Stream) -> Response:
    return other.command("c")


def second_challenge(stream: Stream, other: Stream) -> Response:
    return FrameAuthenticator(stream.signer, stream.hello, CHALLENGE).challenge


@pytest.mark.parametrize("forge", [altered_frame, repeated_frame, reordered_frame, of_another_stream, second_challenge])
def test_authenticated_frame_cannot_be_modified_or_reordered(
    certificate_tree: CertificateTree, forge: Callable[[Stream, Stream], Response]
) -> None:
    stream = Stream(certificate_tree).begun()
    frame = forge(stream, Stream(certificate_tree))
    with pytest.raises(NotAuthentic, match="invalid authentication tag"):
        stream.node.open(frame)


@pytest.mark.parametrize("is_begun", [False, True])
def test_unauthenticated_frame_cannot_carry_a_fence_nonce_or_instruction(
    certificate_tree: CertificateTree, is_begun: bool
) -> None:
    stream = Stream(certificate_tree).begun() if is_begun else Stream(certificate_tree)
    taken = []
    for kind in Response.DESCRIPTOR.oneofs_by_name["kind"].fields:
        contents: dict[str, Any] = {"heartbeat_ack": {"ping_ms": 7, "nonce": b"n"}, "receipt": 1}
        content = contents.get(kind.name, {})
        try:
            taken.append(stream.node.open(Response(fence=FENCE, position=9, last_fragment={}, **{kind.name: content})))
        except NotAuthentic:
            continue
    assert taken == [Response(heartbeat_ack={"ping_ms": 7}), Response(goodbye={}), Response(custody_offer={})]
