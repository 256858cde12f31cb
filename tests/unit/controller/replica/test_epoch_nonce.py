from controller.replica.epoch_nonce import EpochNonce


def test_the_nonce_changes_only_with_the_leadership_or_a_clock_step() -> None:
    nonce = EpochNonce()
    first = nonce.get(0, 0.0)

    assert nonce.get(3_600_000, 3_599.0) == first
    assert EpochNonce().get(0, 0.0) != first
    assert nonce.get(7_200_000, 3_600.0) != first
