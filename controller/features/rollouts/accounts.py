"""The slots of one domain in the budgets of a rollout: from whom it got them, and to whom it gave them.

`budget.py` divides them.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from controller.features.rollouts.budget import Account, Ledger, settle
from controller.fleet.rollout.demands import Declaration
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

#: The budget if none is declared.
DEFAULT_BUDGET: Final = rollout_pb2.RolloutTokens(unavailable=10, failures=10)

#: The fields of `RolloutWaveCounts` that count nodes. Each node is in one of them.
NODE_STATES: Final = (
    "ready", "deferred", "updating", "soaking", "succeeded", "failed", "silent", "stuck",
    "skipped", "superseded",
)  # fmt: skip

_BUDGETS: Final = ("unavailable", "failures")


@dataclass(frozen=True, slots=True)
class Rollout:
    """A rollout as one domain sees it."""

    declaration: Declaration
    #: The record of the domain that declares it. None: there is none yet, or it is this domain.
    top: facts_pb2.RolloutRun | None
    #: The record of the domain above. None: this domain declares the rollout.
    above: facts_pb2.RolloutRun | None
    #: The records of the domains below.
    below: Sequence[facts_pb2.RolloutRun]
    #: The domains directly below that have not reported on its target.
    unheard: Sequence[str] = ()
    #: Why it must be approved before it goes on in this domain. Empty: it need not.
    missing_approval: str = ""
    #: Why nodes wait for a person: for a new revision, or for an approval that a domain below demands. Empty: none do,
    #: or this domain does not declare the rollout.
    obstacle: str = ""
    #: The retired domains. Their nodes count no more, so their slots are free.
    retired: Container[str] = ()
    #: True: its slots come from a controller that cannot see this domain, and can free them at any time.
    is_unseen: bool = False


def budget_of(spec: rollout_pb2.RolloutSpec) -> rollout_pb2.RolloutTokens:
    """Returns the whole budget of a rollout."""
    return rollout_pb2.RolloutTokens(
        unavailable=spec.max_unavailable or DEFAULT_BUDGET.unavailable,
        failures=spec.max_failures or DEFAULT_BUDGET.failures,
    )


def slots_taken(waves: Iterable[rollout_pb2.RolloutWaveCounts]) -> rollout_pb2.RolloutTokens:
    """Returns the slots that the nodes of all waves take."""
    taken = rollout_pb2.RolloutTokens()
    for wave in waves:
        unavailable = wave.updating + wave.soaking + wave.silent + wave.stuck
        taken.unavailable += unavailable
        taken.failures += unavailable + wave.failed
    return taken


def added(tokens: Iterable[rollout_pb2.RolloutTokens]) -> rollout_pb2.RolloutTokens:
    """Adds up slots, each budget by itself."""
    total = rollout_pb2.RolloutTokens()
    for each in tokens:
        total.unavailable += each.unavailable
        total.failures += each.failures
    return total


def settle_slots(
    run: facts_pb2.RolloutRun, rollout: Rollout, used: rollout_pb2.RolloutTokens, ready: int
) -> int:
    """Divides both budgets, and notes it in `run`. Returns the number of nodes that may begin."""
    _merge_neighbours(run, rollout)
    budget, is_owner = budget_of(rollout.declaration.spec), rollout.above is None
    # A node needs a slot in both budgets. Failure slots are requested only for nodes that got an unavailability slot.
    # Otherwise two domains could deadlock, each holding one of the two.
    demand, granted = ready, dict[str, int]()
    for name in _BUDGETS:
        in_use = getattr(used, name) + sum(getattr(b.uncovered, name) for b in rollout.below)
        if is_owner:
            # Slots that a former holder gave away are still in use, as far as this is known.
            in_use += sum(
                _account(account, name).held
                for below in rollout.below
                for holder, account in below.above.items()
                if holder != run.holder
            )
        # Maps of messages have no fixed order, and the order decides who returns slots first.
        ledger = Ledger(
            getattr(budget, name) if is_owner else 0,
            {holder: _account(each, name) for holder, each in sorted(run.above.items())},
            {holder: _account(each, name) for holder, each in run.below.items()},
        )
        lacking = {
            below.holder: _slots_lacking(run, below, name) + granted.get(below.holder, 0)
            for below in rollout.below
        }
        settled = settle(ledger, in_use, demand, lacking)
        setattr(run.lacking, name, settled.lacking)
        setattr(run.uncovered, name, settled.uncovered)
        for accounts, changed in (
            (run.above, settled.ledger.above),
            (run.below, settled.ledger.below),
        ):
            for holder, account in changed.items():
                setattr(accounts[holder].granted, name, account.granted)
                setattr(accounts[holder].returned, name, account.returned)
        demand = settled.available
        granted = {
            holder: account.granted - ledger.below.get(holder, Account()).granted
            for holder, account in settled.ledger.below.items()
        }
    return demand


def _slots_lacking(run: facts_pb2.RolloutRun, below: facts_pb2.RolloutRun, name: str) -> int:
    """Returns the slots that a domain below lacks, minus those that were granted and have not arrived there yet."""
    granted = _account(run.below[below.holder], name).granted
    acknowledged = (
        _account(below.above[run.holder], name).granted if run.holder in below.above else 0
    )
    lacking: int = getattr(below.lacking, name)
    return max(0, lacking - (granted - acknowledged))


def _merge_neighbours(run: facts_pb2.RolloutRun, rollout: Rollout) -> None:
    """Takes over what the neighbours decide: the holder above gives slots, those below return them."""
    above = rollout.above
    if above is not None and run.holder in above.below:
        _raise_totals(run.above[above.holder].granted, above.below[run.holder].granted)
    for below in rollout.below:
        if run.holder in below.above:
            _raise_totals(run.below[below.holder].returned, below.above[run.holder].returned)


def _raise_totals(total: rollout_pb2.RolloutTokens, reported: rollout_pb2.RolloutTokens) -> None:
    """Raises totals to the reported ones. A report may be outdated, so totals never decrease."""
    for name in _BUDGETS:
        setattr(total, name, max(getattr(total, name), getattr(reported, name)))


def _account(account: facts_pb2.RolloutAccount, name: str) -> Account:
    return Account(getattr(account.granted, name), getattr(account.returned, name))


def write_off(run: facts_pb2.RolloutRun, rollout: Rollout) -> None:
    """Gives up the slots of holders that no longer serve their domains. Only a person's action allows this."""
    serving = {each.holder for each in rollout.below}
    for holder in set(run.below) - serving:
        run.below[holder].is_written_off = True
    for holder in _former_holders(run, rollout.above):
        del run.above[holder]


def free_written_off(run: facts_pb2.RolloutRun, rollout: Rollout) -> None:
    """Frees written-off slots when the domains below have given up theirs. Otherwise both could use them. Frees the
    slots of retired domains at once.
    """
    order = run.followed_order
    settled = {
        each.holder.partition("/")[0]: each.settled_order == order
        and not _former_holders(each, run)
        for each in rollout.below
    }
    for holder, account in list(run.below.items()):
        domain = holder.partition("/")[0]
        if domain in rollout.retired or (account.is_written_off and settled.get(domain, True)):
            del run.below[holder]
    is_settled = (
        all(settled.values())
        and not any(account.is_written_off for account in run.below.values())
        and not _former_holders(run, rollout.above)
    )
    run.settled_order = order if is_settled else 0


def _former_holders(run: facts_pb2.RolloutRun, above: facts_pb2.RolloutRun | None) -> set[str]:
    """Returns the holders that gave slots to a domain, and do not serve the domain above any more."""
    return set(run.above) - {above.holder if above is not None else ""}
