"""Finds the settings that differ from the log. A setting only begins a fact; from then on, the log counts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from controller.config.sections import ChildSection, ControllerConfig
from controller.config.upstream import SyncSection
from controller.fleet.connectivity.schedule import DEFAULT_FREQUENCY_S
from federation.events.aspects import DOMAIN_SPEC
from federation.events.chain import key_id_of
from federation.events.identifiers import Key
from federation.state.state import State
from federation.writes.domains import FIRST_TERM, strategy_of
from souverix.formatting import enum_field_name, enum_name
from souverix.v1 import authority_pb2, domain_pb2


class Difference(NamedTuple):
    """One setting that differs from the log."""

    #: The setting, such as "children[zone-1].sync".
    setting: str
    #: What differs, what counts, and the cure.
    message: str
    #: A command that shows more.
    next_step: str
    #: False: the setting does no harm, and can go at any time.
    needs_attention: bool = True


def differences(config: ControllerConfig, state: State) -> list[Difference]:
    """Returns the settings of a controller that differ from its log."""
    found = list(_of_own_sync(config, state))
    for child in config.children:
        found.extend(_of_child(child, state))
    return found


def is_left_over(state: State, child: ChildSection) -> bool:
    """Tells whether a configured child is the controller of a retired domain, and no new one with its id."""
    return child.domain in state.authority.retired and state.keys.knows(
        child.controller, key_id_of(bytes.fromhex(child.public_key))
    )


def _of_own_sync(config: ControllerConfig, state: State) -> Iterator[Difference]:
    domain = config.controller.domain
    record = state.authority.records.get(domain)
    if config.sync is None or record is None or not record.parent:
        return
    stated, logged = _format_section(config.sync), _format_strategy(record.sync)
    if stated != logged:
        verdict = (
            "the log counts: remove the setting"
            if record.sync.overrides_settings
            else f"the setting counts until `souverixctl set authority {domain} --sync` sets a strategy"
        )
        message = f"[sync] is {stated}, and the log says {logged}; {verdict}"
        yield Difference("sync", message, f"souverixctl get authority {domain}")


def _of_child(child: ChildSection, state: State) -> Iterator[Difference]:
    domain = child.domain
    if is_left_over(state, child):
        message = f"[[children]] names domain {domain}, which is retired; remove the entry"
        step = f"souverixctl describe domain {domain}"
        yield Difference(f"children[{domain}]", message, step, needs_attention=False)
    for name, stated, logged, command in _compared(child, state):
        if stated != logged:
            cure = f"remove the setting, or change the log with `souverixctl {command}`"
            yield Difference(
                f"children[{domain}].{name}",
                f"{name} of {domain} is {stated} in [[children]], and {logged} in the log, which counts; "
                f"{cure if command else 'it cannot be changed: set it back'}",
                f"souverixctl describe domain {domain}",
            )


def _compared(child: ChildSection, state: State) -> Iterator[tuple[str, str, str, str]]:
    """Yields a child's settings: name, value, value in the log, and the command that changes that, if there is one."""
    domain = child.domain
    record = state.authority.records.get(domain)
    spec_write = state.winner(Key(domain, f"domains/{domain}", DOMAIN_SPEC))
    if record is None or spec_write is None or record.controller != child.controller:
        return
    spec, set_authority, set_domain = (
        spec_write.body(),
        f"set authority {domain}",
        f"set domain {domain}",
    )
    for flag, is_granted in child.autonomy.stated().items():
        values = (str(each).lower() for each in (is_granted, getattr(record.autonomy, flag)))
        yield f"autonomy.{flag}", next(values), next(values), f"{set_authority} --autonomy"
    if child.sync is not None:
        yield (
            "sync",
            _format_section(child.sync),
            _format_strategy(record.sync),
            f"{set_authority} --sync",
        )
    if child.conflict_strategy is not None:
        logged = _word(enum_name(domain_pb2.ConflictStrategy.DESCRIPTOR, strategy_of(spec)))
        yield (
            "conflict_strategy",
            child.conflict_strategy,
            logged,
            f"{set_domain} --conflict-strategy",
        )
    yield "level", child.level, _word(enum_field_name(record, "level")), ""
    # These have a value also where the file states none. So they are compared only until a call has changed them.
    if record.term == FIRST_TERM:
        master, command = (
            child.master_of_record or child.controller,
            f"federation transfer-authority {domain}",
        )
        yield "master_of_record", master, record.master_of_record, command
    if spec_write.principal.startswith("controller:"):
        yield "kind", child.kind, _word(enum_field_name(spec, "kind")), f"{set_domain} --kind"
        yield (
            "display_name",
            child.display_name or domain,
            spec.display_name,
            f"{set_domain} --display-name",
        )


def _word(name: str) -> str:
    return name.lower().replace("_", "-")


def _format_strategy(sync: authority_pb2.SyncStrategy) -> str:
    mode = _word(enum_field_name(sync, "mode")) or "continuous"
    return _format_section(
        SyncSection(mode, sync.frequency.ToMilliseconds() / 1000, sync.batch_size)
    )


def _format_section(sync: SyncSection) -> str:
    has_default = sync.mode in ("periodic", "opportunistic")
    frequency_s = sync.frequency_s or (DEFAULT_FREQUENCY_S if has_default else 0)
    frequency = f" every {frequency_s:g} s" if frequency_s else ""
    return sync.mode + frequency + (f" in batches of {sync.batch_size}" if sync.batch_size else "")
