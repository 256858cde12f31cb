"""Tests that challenges are single-use, expire, are limited in number and are bound to one link."""

import random

import pytest

from controller.fleet.attestation.challenges import MAX_CHALLENGE_AGE_S, Challenge, Challenges
from controller.fleet.attestation.statement import StatementRejected
from souverix.trust.agent_proofs import Attester

LINK = b"token"


def challenge(node: str, nonce: bytes, made_s: float = 0.0, link: bytes = LINK) -> Challenge:
    return Challenge(nonce, Attester("c", node, "s", "r"), link, made_s, None)


def rejection_reason(challenges: Challenges, *asked: object) -> str:
    with pytest.raises(StatementRejected) as exc_info:
        challenges.consume(*asked)
    return exc_info.value.reason


def test_challenge_is_single_use() -> None:
    challenges = Challenges(ttl_s=30)
    made = challenge("n1", b"a")
    challenges.add(made)
    assert challenges.consume("n1", LINK, b"a", 1) is made
    assert rejection_reason(challenges, "n1", LINK, b"a", 1) == "REPLAYED"


def test_challenge_expires() -> None:
    challenges = Challenges(ttl_s=30)
    challenges.add(challenge("n1", b"a"))
    assert challenges.expire_unanswered(30) == []
    assert rejection_reason(challenges, "n1", LINK, b"a", 30.1) == "LATE"
    challenges.add(challenge("n1", b"b", 40))
    challenges.add(challenge("n2", b"c", 50))
    assert challenges.next_expiry_s() == 70
    assert challenges.expire_unanswered(71) == ["n1"]
    assert rejection_reason(challenges, "n1", LINK, b"b", 71) == "LATE"
    assert len(challenges) == 1


def test_delayed_response_is_accepted_up_to_a_limit() -> None:
    challenges = Challenges(ttl_s=30)
    for node in ("fast", "slow", "endless"):
        challenges.add(challenge(node, b"a"))
    assert challenges.expire_unanswered(31, lambda challenge: challenge.attester.node != "fast") == ["fast"]
    assert challenges.consume("slow", LINK, b"a", 60).created_s == 0
    ended_s = next(s for s in range(60, 1000) if challenges.expire_unanswered(s, lambda _: True))
    assert MAX_CHALLENGE_AGE_S - 30 < ended_s <= MAX_CHALLENGE_AGE_S + 1


def test_challenge_is_bound_to_one_node_and_link() -> None:
    challenges = Challenges()
    challenges.add(challenge("n1", b"a"))
    assert rejection_reason(challenges, "n2", LINK, b"a", 1) == "UNSOLICITED"
    assert rejection_reason(challenges, "n1", b"other", b"a", 1) == "UNSOLICITED"
    assert challenges.consume("n1", LINK, b"a", 1).attester.node == "n1"


def test_new_challenge_invalidates_the_previous_one() -> None:
    challenges = Challenges()
    challenges.add(challenge("n1", b"a"))
    challenges.add(challenge("n1", b"b", 1))
    assert rejection_reason(challenges, "n1", LINK, b"a", 2) == "LATE"
    assert challenges.consume("n1", LINK, b"b", 2).nonce == b"b"


def test_pending_and_remembered_challenges_are_limited() -> None:
    challenges = Challenges(capacity=2)
    fullness = []
    for node in ("n1", "n2"):
        challenges.add(challenge(node, node.encode()))
        fullness.append(challenges.is_full)
    challenges.drop("n1")
    assert [*fullness, challenges.is_full] == [False, True, False]
    for number in range(10_000):
        challenges.add(challenge("n3", number.to_bytes(4, "big")))
    latest, first = (9_998).to_bytes(4, "big"), bytes(4)
    assert rejection_reason(challenges, "n3", LINK, latest, 1) == "LATE"
    assert rejection_reason(challenges, "n3", LINK, first, 1) == "UNSOLICITED"
    challenges.clear()
    assert rejection_reason(challenges, "n3", LINK, latest, 1) == "UNSOLICITED"


def test_no_nonce_is_accepted_twice_in_random_sequences() -> None:
    rng = random.Random(3)
    challenges = Challenges(ttl_s=5, capacity=8)
    taken: set[bytes] = set()
    made: list[tuple[str, bytes]] = []
    now_s = 0.0
    for number in range(5_000):
        now_s += rng.random()
        node = f"n{rng.randrange(8)}"
        if rng.random() < 0.4 and not challenges.is_full:
            nonce = number.to_bytes(4, "big")
            challenges.add(challenge(node, nonce, now_s))
            made.append((node, nonce))
        elif made:
            node, nonce = rng.choice(made[-20:])
            try:
                got = challenges.consume(node, LINK, nonce, now_s)
            except StatementRejected:
                continue
            assert nonce not in taken
            assert now_s - got.created_s <= 5
            taken.add(nonce)
    assert len(taken) > 100
