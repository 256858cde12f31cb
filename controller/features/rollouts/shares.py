"""A domain's share of a rollout of a domain above: what it does to the nodes there (decision 165).

A share is named "domains/{domain}/rollouts/{owner}.{id}", so a role in that domain is enough to read it. It tells
nothing of other domains' nodes: no filter, no count, and no reason that holds one.
"""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.rollouts.run import Run, as_counted
from controller.features.rollouts.verdict import is_about_failures, why_unsafe
from controller.fleet.facts import exists
from controller.fleet.rollout.demands import declaration_of, missing_approval
from federation.events.identifiers import is_valid_id
from federation.state.state import State
from souverix.v1 import rollout_pb2


def share_named(name: str) -> Run | None:
    """Returns the share with a name, or None if it is not the name of a share."""
    match name.split("/"):
        case ["domains", domain, "rollouts", last]:
            owner, _, rollout_id = last.partition(".")
            if all(map(is_valid_id, (domain, owner, rollout_id))):
                return Run(domain, owner, f"rollouts/{rollout_id}")
    return None


def shares_in(state: State, domain: str) -> Iterator[Run]:
    """Yields the rollouts above a domain for which it has counted nodes, its own or those below."""
    for owner in (state.authority.path_of(domain) or ())[:-1]:
        for subject in state.subjects_of(owner, "rollouts"):
            run = Run(domain, owner, subject)
            record = run.key_in(domain).read(state) if exists(state, owner, subject) else None
            if record is not None and any(each.ByteSize() for each in record.waves):
                yield run


def share_of(
    state: State, run: Run, whole: rollout_pb2.Rollout, *, is_cut_off: bool
) -> rollout_pb2.Rollout:
    """Returns one of `shares_in`. `is_cut_off` tells that its domain cannot be reached from here."""
    rollout, spec = declaration_of(state, run.owner, run.subject), whole.spec
    share = rollout_pb2.Rollout(
        name=f"domains/{run.domain}/rollouts/{run.owner}.{whole.id}",
        id=whole.id,
        domain=run.owner,
        share_domain=run.domain,
        state=whole.state,
        state_time=whole.state_time,
        released_waves=whole.released_waves,
        awaits_approval=bool(missing_approval(state, rollout, run.domain)),
        spec={"display_name": spec.display_name, "undoes": spec.undoes},
    )
    share.spec.waves.extend(rollout_pb2.RolloutWave(name=each.name) for each in spec.waves)
    share.spec.target.target_version = spec.target.target_version
    share.spec.target.policy = spec.target.policy
    if spec.target.HasField("configuration"):
        share.spec.target.configuration.SetInParent()
    if action := spec.action.WhichOneof("action"):
        getattr(share.spec.action, action).SetInParent()
    for name, component in spec.target.components.items():
        share.spec.target.components[name].target_version = component.target_version
    record = run.key_in(run.domain).read(state)
    if record is None or record.target != rollout.target:
        share.reason = f"{run.domain} has not reported on this target yet"
        return share
    share.waves.extend(as_counted(record, rollout, is_cut_off=is_cut_off).waves)
    unsafe = why_unsafe(rollout, share.waves, is_whole=False)
    if unsafe and whole.state != rollout_pb2.ROLLOUT_STATE_ABORTED:
        # A domain stops by itself, also while the owner cannot hear of its failures.
        share.state, share.reason = rollout_pb2.ROLLOUT_STATE_PAUSED, unsafe
        if whole.state != share.state:
            share.ClearField("state_time")
    elif is_about_failures(whole.reason):
        share.reason = f"it paused because too many updates had failed in {run.owner} and below"
    return share
