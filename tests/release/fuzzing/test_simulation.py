"""All invariants hold across many simulated fleets with random faults."""

import pytest

from tests.simulation.campaign import FAILURES_SHOWN, Summary, run_campaign

FLEETS = 1000


def check(summary: Summary, seeds: int) -> None:
    """Checks that all invariants held, and that the fleets had enough faults."""
    assert not summary.failures, "\n".join(map(str, summary.failures[:FAILURES_SHOWN]))
    assert summary.seeds == seeds
    assert not summary.missing_pairs
    assert summary.figures.conflicts > seeds / 4
    assert summary.figures.crashes > seeds / 4
    assert summary.figures.partitions > seeds
    assert summary.figures.transfers > seeds / 4
    assert summary.figures.strategy_changes > seeds / 4
    assert summary.figures.revocations > seeds / 4
    assert summary.figures.forgeries > seeds / 8
    assert summary.figures.full_logs > seeds / 4
    assert summary.figures.restores > seeds / 8
    assert summary.figures.waits > seeds / 8
    assert summary.figures.name_collisions > seeds / 8
    assert summary.figures.retirements > seeds / 8
    assert summary.figures.moves > seeds / 16
    assert summary.figures.rollouts > seeds / 8
    assert summary.figures.removed > seeds / 2
    check_declared_domains(summary)


def check_declared_domains(summary: Summary) -> None:
    """Checks that domains were declared before their controllers joined, also around partitions and restores."""
    assert summary.figures.declared_joins > summary.seeds / 8
    assert summary.figures.joins_after_restore > summary.seeds / 50
    assert summary.figures.lost_joins > summary.seeds / 50
    assert summary.figures.contested_declarations


@pytest.mark.timeout(900)
def test_invariants_hold_for_a_thousand_fleets() -> None:
    check(run_campaign(0, FLEETS), FLEETS)


@pytest.mark.timeout(900)
def test_no_restore_silently_restores_trust() -> None:
    summary = run_campaign(0, FLEETS, scenario="disasters")

    assert not summary.failures, "\n".join(map(str, summary.failures[:FAILURES_SHOWN]))
    assert not summary.missing_pairs
    assert summary.figures.restores > FLEETS
    assert summary.figures.retirements > FLEETS / 2
    assert summary.figures.revocations > FLEETS / 2
    assert summary.figures.reinstated > FLEETS / 2
    assert summary.figures.admissions > FLEETS / 8
    assert summary.figures.bundles > FLEETS
    check_declared_domains(summary)


@pytest.mark.timeout(900)
def test_every_theft_is_contained() -> None:
    summary = run_campaign(0, FLEETS, scenario="theft")

    assert not summary.failures, "\n".join(map(str, summary.failures[:FAILURES_SHOWN]))
    assert not summary.missing_pairs
    assert summary.figures.attacks > 4 * FLEETS
    assert summary.figures.attacks_after_revocation > FLEETS
    check_declared_domains(summary)
