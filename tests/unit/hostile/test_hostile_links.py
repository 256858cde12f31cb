"""None of ten thousand mutated node and relay frames is accepted with altered content."""

from collections import Counter

from tests.hostile.links import evaluate, is_equivalent, mutations

SEED = 35
CASES = 10_000


def test_no_frame_with_altered_content_is_accepted() -> None:
    verdicts: Counter[tuple[str, str]] = Counter()
    for case in mutations(CASES, SEED):
        verdict = evaluate(case)
        assert verdict != "ACCEPTED" or is_equivalent(case), case
        verdicts[case.kind, verdict] += 1
    assert sum(verdicts.values()) == CASES
    # Every check must have triggered, or the mutations are ineffective.
    for reason in ("CHAIN_BROKEN", "SEQUENCE_BROKEN", "SIGNATURE_INVALID", "UNDECODABLE", "CHUNK_MISSING"):
        assert verdicts["replay", reason], reason
    assert verdicts["buffered_reports", "SIGNATURE_INVALID"]
    assert verdicts["proof", "PROOF_FAILED"]
    assert verdicts["hello", "LINK_END_PROTOCOL_ERROR"]
    assert not verdicts["hello", "ACCEPTED"]


def test_same_seed_produces_the_same_frames() -> None:
    assert list(mutations(200, SEED)) == list(mutations(200, SEED))
    assert list(mutations(200, SEED)) != list(mutations(200, SEED + 1))
