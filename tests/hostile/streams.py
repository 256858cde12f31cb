"""Hostile streams from reconnecting nodes, and hostile reports from relays. `attack` adds the random mutations.

A stream counts as accepted if its session becomes LIVE, because the node would then get commands. The handshake uses
the controller's own checks and state machine.
"""

from collections.abc import Iterator, Sequence

from google.protobuf.message import DecodeError

from controller.nodelink.handshake import ConnectionRejected, check_hello, count_backlog
from controller.nodelink.session_states import NodeSession, SessionState, SessionTrigger
from controller.nodelink.staging import BacklogViolation, StagedBacklog
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from tests.hostile import links
from tests.hostile.in_process import InProcess, target_factory

#: Number of single damaged frames in a valid stream, one quarter of each kind. Some are forged by an attacker who knows
#: the protocol but has no key. Damaged bytes mostly make the whole stream invalid.
CRAFTED = 1_600

SEED = 35

#: The size of a frame's length prefix, as in gRPC.
LENGTH_BYTES = 4


class _ReturningNodes(InProcess):
    """The handshake, the proof and the backlog of a reconnecting node, until its session is LIVE."""

    def __init__(self) -> None:
        self._frames = links.originals()
        self._genuine = [self._frames[kind] for kind in ("hello", "proof", "replay")]
        self.originals: Sequence[bytes] = [_join_frames(self._genuine)]

    def crafted(self) -> Iterator[bytes]:
        hello, proof, replay = self._genuine
        yield _join_frames([hello])
        yield _join_frames([hello, replay])
        yield _join_frames([proof, hello, replay])
        yield _join_frames([replay, proof, hello])
        yield _join_frames([hello, hello, proof, replay])
        yield _join_frames([hello, proof, replay, replay])
        yield _join_frames([hello, proof, replay, proof])
        for changed in _foreign_handshakes(hello):
            yield _join_frames([changed, proof, replay])
        places = {"hello": 0, "proof": 1, "replay": 2}
        for case in links.mutations(CRAFTED, SEED):
            if case.kind in places:
                frames = [hello, proof, replay]
                frames[places[case.kind]] = case.frame
                yield _join_frames(frames)

    def is_same(self, data: bytes, original: bytes) -> bool:
        return _significant_content(data) == _significant_content(original)

    def take(self, data: bytes) -> str:
        frames = _split_frames(data)
        if frames is None:
            return "UNDECODABLE"
        try:
            requests = [nodelink_pb2.ConnectRequest.FromString(frame) for frame in frames]
        except DecodeError:
            return "UNDECODABLE"
        session = NodeSession(links.TOKEN)
        return _run_session(session, requests) or (
            "ACCEPTED" if session.state is SessionState.LIVE else f"{session.state.name}_LEFT"
        )

    def is_genuine(self, original: bytes) -> bool:
        return self.take(original) == "ACCEPTED"


def _run_session(session: NodeSession, requests: Sequence[nodelink_pb2.ConnectRequest]) -> str:
    """Feeds a stream's frames to a session. Returns why it was closed or isolated, or an empty string."""
    if not requests or not requests[0].HasField("hello"):
        return "NO_HANDSHAKE"
    hello = requests[0].hello
    try:
        check_hello(hello)
    except ConnectionRejected as rejection:
        session.transition(SessionTrigger.REJECTED)
        return nodelink_pb2.LinkEnd.Name(rejection.reason)
    session.transition(SessionTrigger.CAPACITY_FREE)
    if len(requests) < 2 or not requests[1].HasField("proof"):
        return "NO_PROOF"
    # The node is identified by its name and its bound key, not by the key in the handshake.
    if hello.node != links.NODE or hello.public_key != links.PUBLIC_KEY:
        return "ANOTHER_NODE"
    if not links.is_proof(hello, requests[1].proof):
        session.transition(SessionTrigger.REJECTED)
        return "PROOF_FAILED"
    session.transition(SessionTrigger.PROVED_WITH_BACKLOG if count_backlog(hello, 0) else SessionTrigger.PROVED_IN_SYNC)
    session.transition(SessionTrigger.SLOT_GRANTED)
    return _backlog(session, hello, requests[2:])


def _backlog(
    session: NodeSession, hello: nodelink_pb2.AgentHello, requests: Sequence[nodelink_pb2.ConnectRequest]
) -> str:
    staging = StagedBacklog(hello.node, hello.source, 1)
    for request in requests:
        kind = request.WhichOneof("kind") or ""
        if kind and not session.allows_frame(kind):
            return f"OUT_OF_PLACE_WHILE_{session.state.name}"
        if kind != "replay_chunk":
            continue
        chunk = request.replay_chunk
        try:
            staging.add_chunk(chunk)
            session.transition(SessionTrigger.CHUNK_STAGED)
            if chunk.signature:
                links.check_end(staging, chunk)
                session.transition(SessionTrigger.END_VERIFIED)
                session.transition(
                    SessionTrigger.MORE_BACKLOG if chunk.remaining_reports else SessionTrigger.BACKLOG_APPLIED
                )
        except BacklogViolation as violation:
            session.transition(SessionTrigger.VIOLATION)
            return violation.reason
    return ""


def _foreign_handshakes(hello: bytes) -> Iterator[bytes]:
    """Returns handshakes of another node, process or state directory, with another key, and without a backlog."""
    for field, value in (
        ("node", "n2"),
        ("source", "s2"),
        ("agent_instance_id", "r2"),
        ("public_key", bytes(32)),
        ("public_key", b""),
    ):
        request = nodelink_pb2.ConnectRequest.FromString(hello)
        setattr(request.hello, field, value)
        yield request.SerializeToString()


def _significant_content(data: bytes) -> object:
    """Returns a stream's significant content: the node's identity, its proof and its pending reports.

    The backlog size, agent version and heartbeats are unsigned, and so are ignored.
    """
    frames = _split_frames(data)
    if frames is None:
        return data
    try:
        requests = [nodelink_pb2.ConnectRequest.FromString(frame) for frame in frames]
    except DecodeError:
        return data
    contents: list[object] = []
    for request in requests:
        match request.WhichOneof("kind"):
            case "hello":
                hello = request.hello
                contents.append((hello.node, hello.source, hello.agent_instance_id, hello.public_key))
            case "proof":
                contents.append(request.proof.signature)
            case "replay_chunk":
                contents.append(links.content(request.replay_chunk))
            case "heartbeat" | "goodbye" | None:
                pass
            case _:
                return data
    return contents


def _join_frames(frames: Sequence[bytes]) -> bytes:
    return b"".join(len(frame).to_bytes(LENGTH_BYTES, "big") + frame for frame in frames)


def _split_frames(data: bytes) -> list[bytes] | None:
    """Splits a stream into frames. Returns None if a length prefix overruns it, which closes the connection."""
    frames, at = [], 0
    while at < len(data):
        length = int.from_bytes(data[at : at + LENGTH_BYTES], "big")
        at += LENGTH_BYTES
        if at + length > len(data):
            return None
        frames.append(data[at : at + length])
        at += length
    return frames


class _BufferedReports(InProcess):
    """Node reports that a relay has buffered."""

    def __init__(self) -> None:
        self.originals: Sequence[bytes] = [links.originals()["buffered_reports"]]

    def crafted(self) -> Iterator[bytes]:
        for field, value in (("node", "n2"), ("source", "s2"), ("node", ""), ("source", "s" * 200)):
            request = relay_pb2.RelayLinkServiceConnectRequest.FromString(self.originals[0])
            setattr(request.buffered_reports, field, value)
            yield request.SerializeToString()
        for case in links.mutations(CRAFTED, SEED):
            if case.kind == "buffered_reports":
                yield case.frame

    def is_same(self, data: bytes, original: bytes) -> bool:
        try:
            return links.is_equivalent(links.Case(0, "buffered_reports", "", data, original))
        except DecodeError:
            return False

    def take(self, data: bytes) -> str:
        return links.evaluate(links.Case(0, "buffered_reports", "", data, self.originals[0]))

    def is_genuine(self, original: bytes) -> bool:
        return self.take(original) == "ACCEPTED"


returning_nodes, buffered_reports = map(target_factory, (_ReturningNodes, _BufferedReports))
