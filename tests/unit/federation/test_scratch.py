"""A scratch state applies commits as the real state would, and leaves the real state as it was."""

from collections import deque
from collections.abc import Mapping

from federation.events.aspects import POLICY
from federation.events.identifiers import Key
from federation.state.scratch import ScratchState
from federation.state.state import FederationState
from tests.support.fakes.memory_controller import ROOT, child_controller, root_controller


def describe(state: FederationState) -> object:
    """Returns a snapshot of the parts of a state that later commits and reads depend on."""
    return (
        state.next_offset,
        dict(state.table.items()),
        dict(state.domains_of_subject),
        {kind: list(domains) for kind, domains in state.table.domains_of_kind.items()},
        {
            stream: (
                stream_state.received,
                stream_state.applied,
                len(stream_state.waiting),
                len(stream_state.index),
                state.limit(stream),
            )
            for stream, stream_state in state.streams.items()
        },
        {domain: record.SerializeToString() for domain, record in state.authority.records.items()},
        {name: state.keys.count_keys(name) for name in ("global-control", "other-control")},
        sorted(state.stream_directory.list_domains()),
        set(state.blocked),
        dict(state.conflicts.open_keys),
        list(state.control_offsets),
    )


def dump(value: object) -> object:
    """Returns everything that is reachable from a value, so that new fields of the state are checked as well."""
    if isinstance(value, Mapping):
        return [(key, dump(item)) for key, item in value.items()]
    if isinstance(value, list | tuple | deque):
        return [dump(item) for item in value]
    if type(value).__module__.startswith("federation.") and not isinstance(value, str | int):
        names = getattr(value, "__slots__", None) or vars(value)
        return {name: dump(getattr(value, name, None)) for name in names}
    return repr(value)


def test_commits_change_only_the_scratch_state() -> None:
    root = root_controller()
    region = child_controller(root, "region-control", "region")
    region.write_policy("region", "local")
    root.write_policy("region", "concurrent")
    root.write_policy("region", "new", subject="policies/p2")
    child_controller(root, "other-control", "other")
    root.change_key()
    root.revoke_controller("other-control")
    base, first_offset = region.replayed(), len(region.commits)
    region.receive_from(root)
    before, scratch = dump(base), ScratchState(base)

    for commit in region.commits[first_offset:]:
        scratch.apply(commit.offset, commit)

    assert dump(base) == before
    assert describe(scratch) == describe(region.state) != describe(base)


def test_a_discarded_subject_has_its_real_values_again() -> None:
    root, key = root_controller(), Key(ROOT, "policies/p1", POLICY)
    root.write_policy(ROOT, "old")
    scratch = ScratchState(root.replayed())
    root.write_policy(ROOT, "new")
    scratch.apply(root.commits[-1].offset, root.commits[-1])
    assert key.require(scratch).version == "new"

    scratch.table.discard(key.domain, key.subject)

    assert key.require(scratch).version == "old"
