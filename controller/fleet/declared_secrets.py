"""Finds the domain secrets in policies and rollouts."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from google.protobuf.struct_pb2 import Struct

from controller.fleet.facts import exists, resource_name
from controller.fleet.supply.admitted_content import parts_of
from federation.events.aspects import POLICY, ROLLOUT
from federation.events.identifiers import Aspect, Key
from federation.state.state import State
from souverix.trust.documents import document_of
from souverix.trust.secret_values import id_of, key_name_of, key_names_in, secrets_in
from souverix.v1.secret_pb2 import Secret

_ASPECTS: dict[str, Aspect] = {"policies": POLICY, "rollouts": ROLLOUT}


def secrets_in_domain(
    state: State, domain: str, matches_key: Callable[[str], bool] = lambda _: True
) -> Iterator[Secret]:
    """Yields the secrets that a domain declares, resource by resource. `matches_key` selects them by key name."""
    for collection, aspect in _ASPECTS.items():
        for subject in state.subjects_of(domain, collection):
            write = state.winner(Key(domain, subject, aspect))
            if write is not None and any(map(matches_key, key_names_in(write.raw))):
                yield from (s for s in _secrets(state, domain, subject) if matches_key(s.key))


def _secrets(state: State, domain: str, subject: str) -> Iterator[Secret]:
    for component, document in _documents(state, domain, subject):
        for names, text in secrets_in(document_of(document)):
            if key := key_name_of(text):
                yield Secret(
                    resource=resource_name(domain, subject),
                    domain=domain,
                    field=f"{component}:{'.'.join(names)}".removeprefix(":"),
                    id=id_of(text),
                    key=key,
                )


def _documents(state: State, domain: str, subject: str) -> Iterator[tuple[str, Struct]]:
    """Yields the configurations of a policy or a rollout, each after the name of its component."""
    if not exists(state, domain, subject):
        return
    rollout = ROLLOUT.read(state, domain, subject)
    if spec := rollout.target if rollout else POLICY.read(state, domain, subject):
        yield "", spec.configuration
        yield from ((name, each.configuration) for name, each in spec.components.items())
    if rollout:
        yield from (
            (name, each.document) for name, each in parts_of(rollout.action.apply_config, "")
        )
