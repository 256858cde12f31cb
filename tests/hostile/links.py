"""Randomly mutated agent and relay frames, passed directly to the controller's validation functions.

`mutations(count, seed)` yields cases deterministically, and `evaluate(case)` returns a case's result.
"""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from google.protobuf.message import DecodeError, Message

from controller.nodelink.handshake import ConnectionRejected, check_hello
from controller.nodelink.staging import BacklogViolation, StagedBacklog
from controller.pki.signing import Ed25519Signer
from souverix.agent.v1 import nodelink_pb2, relay_pb2
from souverix.trust.agent_proofs import (
    MAX_CUSTODY_REPORTS,
    chain_next,
    chain_start,
    custody_message,
    proof_message,
    replay_end_message,
)
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import node_pb2, observation_pb2
from tests.support.builders.components import running_app

NODE, SOURCE, INSTANCE_ID, CONTROLLER = "n1", "s1", "r1", "edge-zone-a1-control"
TOKEN, NONCE = b"t" * 16, b"n" * 32
REPORTS = 6

_KEY = Ed25519Signer(Ed25519PrivateKey.from_private_bytes(b"k" * 32))
_OTHER_KEY = Ed25519Signer(Ed25519PrivateKey.from_private_bytes(b"o" * 32))
_VERIFIER = Ed25519Verifier()

#: The bound key of the node's agent.
PUBLIC_KEY = _KEY.public_key

#: Maximum number of inserted bytes. The transport rejects larger frames before the controller sees them.
MAX_INSERTED = 256


@dataclass(frozen=True, slots=True)
class Case:
    """One mutated frame. `kind` is hello, proof, replay or buffered_reports."""

    number: int
    kind: str
    mutation: str
    #: Serialised `ConnectRequest`; for a buffered batch, `RelayLinkServiceConnectRequest`.
    frame: bytes
    original: bytes


def mutations(count: int, seed: int) -> Iterator[Case]:
    """Yields mutated frames. The same seed always yields the same frames."""
    rng = random.Random(seed)
    genuine = originals()
    kinds = sorted(genuine)
    names = sorted(_BYTE_MUTATIONS)
    for number in range(count):
        kind = kinds[number % len(kinds)]
        original = genuine[kind]
        if kind in ("replay", "buffered_reports") and rng.random() < 0.5:
            name = rng.choice(sorted(_CHUNK_MUTATIONS))
            frame = _mutated_chunk(kind, original, _CHUNK_MUTATIONS[name], rng)
        else:
            name = rng.choice(names)
            frame = _BYTE_MUTATIONS[name](original, rng)
        yield Case(number, kind, name, frame, original)


def evaluate(case: Case) -> str:
    """Returns why the controller's checks reject a frame, or "ACCEPTED". Never raises."""
    try:
        if case.kind == "buffered_reports":
            return _evaluate_buffered_reports(relay_pb2.RelayLinkServiceConnectRequest.FromString(case.frame))
        request = nodelink_pb2.ConnectRequest.FromString(case.frame)
    except DecodeError:
        return "UNDECODABLE"
    match request.WhichOneof("kind"):
        case "hello":
            return _evaluate_hello(request.hello)
        case "proof":
            return _evaluate_proof(request.proof)
        case "replay_chunk":
            return _evaluate_chunk(request.replay_chunk, check_end)
        case _:
            return "OUT_OF_PLACE"


def is_equivalent(case: Case) -> bool:
    """Returns whether a mutated frame is equivalent to the original. Protobuf encodings are not unique."""
    if case.kind == "buffered_reports":
        frame = relay_pb2.RelayLinkServiceConnectRequest.FromString(case.frame).buffered_reports
        meant = relay_pb2.RelayLinkServiceConnectRequest.FromString(case.original).buffered_reports
        words = (frame.node, frame.source) == (meant.node, meant.source)
        return words and content(frame.batch) == content(meant.batch)
    request = nodelink_pb2.ConnectRequest.FromString(case.frame)
    original = nodelink_pb2.ConnectRequest.FromString(case.original)
    if case.kind == "replay":
        return content(request.replay_chunk) == content(original.replay_chunk)
    return request.proof.signature == original.proof.signature


# Valid frames.


def _reports() -> list[bytes]:
    reports = []
    for sequence in range(1, REPORTS + 1):
        if sequence % 2:
            state = node_pb2.ActualState(components=running_app(f"v{sequence}"))
            report = nodelink_pb2.Report(sequence=sequence, actual_state=state)
        else:
            seen = observation_pb2.Inventory(hostname=NODE, kernel=f"k{sequence}")
            report = nodelink_pb2.Report(sequence=sequence, inventory=seen)
        reports.append(report.SerializeToString(deterministic=True))
    return reports


def _chunk(sign: Callable[[int, bytes], bytes]) -> nodelink_pb2.ReplayChunk:
    head, reports = chain_start(NODE, SOURCE, 1), _reports()
    for raw in reports:
        head = chain_next(head, raw)
    return nodelink_pb2.ReplayChunk(
        number=1, first_sequence=1, reports=reports, chain_hash=head, signature=_KEY.sign(sign(len(reports), head))
    )


def originals() -> dict[str, bytes]:
    """Returns a valid, serialised frame of each kind: hello, proof, replay and buffered batch."""
    hello = nodelink_pb2.AgentHello(
        node=NODE,
        source=SOURCE,
        agent_instance_id=INSTANCE_ID,
        agent_version="1.0",
        public_key=_KEY.public_key,
        backlog_reports=REPORTS,
        oldest_report=1,
    )
    signed = _KEY.sign(proof_message(CONTROLLER, NODE, SOURCE, INSTANCE_ID, NONCE))
    batch = _chunk(custody_message)
    buffered_reports = relay_pb2.BufferedReports(node=NODE, source=SOURCE, batch=batch)
    messages: dict[str, Message] = {
        "hello": nodelink_pb2.ConnectRequest(hello=hello),
        "proof": nodelink_pb2.ConnectRequest(proof=nodelink_pb2.AgentProof(signature=signed)),
        "replay": nodelink_pb2.ConnectRequest(
            replay_chunk=_chunk(lambda last, head: replay_end_message(TOKEN, last, 0, head))
        ),
        "buffered_reports": relay_pb2.RelayLinkServiceConnectRequest(buffered_reports=buffered_reports),
    }
    return {kind: message.SerializeToString() for kind, message in messages.items()}


# Byte-level mutations.


def _flip(data: bytes, rng: random.Random) -> bytes:
    changed = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
    return bytes(changed)


def _truncate(data: bytes, rng: random.Random) -> bytes:
    return data[: rng.randrange(len(data))]


def _drop(data: bytes, rng: random.Random) -> bytes:
    at = rng.randrange(len(data))
    return data[:at] + data[at + rng.randint(1, 16) :]


def _insert(data: bytes, rng: random.Random) -> bytes:
    at = rng.randrange(len(data))
    return data[:at] + rng.randbytes(rng.randint(1, MAX_INSERTED)) + data[at:]


def _repeat(data: bytes, rng: random.Random) -> bytes:
    begin = rng.randrange(len(data))
    piece = data[begin : begin + rng.randint(1, 64)]
    return data[:begin] + piece + data[begin:]


def _noise(data: bytes, rng: random.Random) -> bytes:
    return rng.randbytes(rng.randint(0, len(data)))


_BYTE_MUTATIONS = {
    "flip": _flip,
    "cut": _truncate,
    "drop": _drop,
    "insert": _insert,
    "repeat": _repeat,
    "noise": _noise,
}


# Chunks forged by an attacker who knows the protocol but has no key. The hash chain is recomputed.


def _reorder(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    one, other = rng.sample(range(len(chunk.reports)), 2)
    chunk.reports[one], chunk.reports[other] = chunk.reports[other], chunk.reports[one]


def _omit_report(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    del chunk.reports[rng.randrange(len(chunk.reports))]


def _duplicate_report(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    chunk.reports.insert(0, chunk.reports[rng.randrange(len(chunk.reports))])


def _forge(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    at = rng.randrange(len(chunk.reports))
    state = node_pb2.ActualState(components=running_app(f"forged-{rng.random()}"))
    report = nodelink_pb2.Report(sequence=at + 1, actual_state=state)
    chunk.reports[at] = report.SerializeToString()


def _append(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    state = node_pb2.ActualState(components=running_app("more"))
    for sequence in range(REPORTS + 1, REPORTS + 1 + rng.randint(1, 100)):
        report = nodelink_pb2.Report(sequence=sequence, actual_state=state)
        chunk.reports.append(report.SerializeToString())


def _skip_ahead(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    chunk.first_sequence += rng.choice((1, 1000, 2**40, 2**63))


def _change_chunk_number(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    chunk.number = rng.choice((0, 2, 7, 2**32 - 1))


def _sign_with_other_key(chunk: nodelink_pb2.ReplayChunk, rng: random.Random) -> None:
    chunk.signature = _OTHER_KEY.sign(chunk.chain_hash + rng.randbytes(8))


_CHUNK_MUTATIONS: dict[str, Callable[[nodelink_pb2.ReplayChunk, random.Random], None]] = {
    "reorder": _reorder,
    "leave out": _omit_report,
    "say twice": _duplicate_report,
    "forge": _forge,
    "append": _append,
    "from the future": _skip_ahead,
    "number otherwise": _change_chunk_number,
    "sign otherwise": _sign_with_other_key,
}


def _mutated_chunk(
    kind: str, original: bytes, mutate: Callable[[nodelink_pb2.ReplayChunk, random.Random], None], rng: random.Random
) -> bytes:
    message: relay_pb2.RelayLinkServiceConnectRequest | nodelink_pb2.ConnectRequest
    if kind == "buffered_reports":
        message = relay_pb2.RelayLinkServiceConnectRequest.FromString(original)
        chunk = message.buffered_reports.batch
    else:
        message = nodelink_pb2.ConnectRequest.FromString(original)
        chunk = message.replay_chunk
    mutate(chunk, rng)
    head = chain_start(NODE, SOURCE, chunk.first_sequence)
    for raw in chunk.reports:
        head = chain_next(head, raw)
    chunk.chain_hash = head
    return message.SerializeToString()


# The controller's checks.


def _evaluate_hello(hello: nodelink_pb2.AgentHello) -> str:
    try:
        check_hello(hello)
    except ConnectionRejected as rejection:
        return nodelink_pb2.LinkEnd.Name(rejection.reason)
    # A well-formed frame must still be signed with the bound key, not with the one that it contains.
    return "PROOF_DEMANDED"


def is_proof(hello: nodelink_pb2.AgentHello, proof: nodelink_pb2.AgentProof) -> bool:
    """Returns whether a proof is signed with the node's bound key, for this handshake and the nonce `NONCE`."""
    message = proof_message(CONTROLLER, hello.node, hello.source, hello.agent_instance_id, NONCE)
    return _VERIFIER.verify(PUBLIC_KEY, message, proof.signature)


def _evaluate_proof(proof: nodelink_pb2.AgentProof) -> str:
    hello = nodelink_pb2.AgentHello(node=NODE, source=SOURCE, agent_instance_id=INSTANCE_ID)
    return "ACCEPTED" if is_proof(hello, proof) else "PROOF_FAILED"


def check_end(staging: StagedBacklog, chunk: nodelink_pb2.ReplayChunk) -> None:
    """Checks the signature at the end of a replay, in the session `TOKEN`. Raises `BacklogViolation`."""
    staging.verify_final_signature(chunk, TOKEN, _verify)


def _is_batch_signed(staging: StagedBacklog, chunk: nodelink_pb2.ReplayChunk) -> None:
    staging.verify_custody_signature(chunk.signature, _verify)


def _verify(message: bytes, signature: bytes) -> bool:
    return _VERIFIER.verify(_KEY.public_key, message, signature)


def _evaluate_chunk(
    chunk: nodelink_pb2.ReplayChunk,
    check: Callable[[StagedBacklog, nodelink_pb2.ReplayChunk], None],
    source: str = SOURCE,
    node: str = NODE,
    first: int = 1,
) -> str:
    staging = StagedBacklog(node, source, first)
    try:
        staging.add_chunk(chunk)
        if not chunk.signature:
            return "STAGED"
        check(staging, chunk)
    except BacklogViolation as violation:
        return violation.reason
    return "ACCEPTED"


def _evaluate_buffered_reports(request: relay_pb2.RelayLinkServiceConnectRequest) -> str:
    buffered_reports, batch = request.buffered_reports, request.buffered_reports.batch
    if not request.HasField("buffered_reports"):
        return "OUT_OF_PLACE"
    if not 0 < len(batch.reports) <= MAX_CUSTODY_REPORTS:
        return "NOT_TAKEN"
    if not batch.signature:
        return "SIGNATURE_INVALID"
    return _evaluate_chunk(
        batch, _is_batch_signed, buffered_reports.source, buffered_reports.node, int(batch.first_sequence)
    )


def content(chunk: nodelink_pb2.ReplayChunk) -> tuple[list[bytes], int]:
    """Returns a chunk's significant content: its reports, and the number of remaining reports."""
    return list(chunk.reports), int(chunk.remaining_reports)
