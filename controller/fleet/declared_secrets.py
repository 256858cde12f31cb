"""Finds the secrets in policies and jobs."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from controller.fleet.facts import exists, resource_name
from controller.fleet.revisions.history import PolicyHistory, histories_in
from federation.events.aspects import JOB
from federation.state.state import State
from souverix.trust.documents import document_of
from souverix.trust.secret_values import id_of, key_name_of, key_names_in, secrets_in
from souverix.v1.command_pb2 import ApplyConfig
from souverix.v1.policy_pb2 import PolicySpec
from souverix.v1.secret_pb2 import Secret


def secrets_of(spec: PolicySpec | ApplyConfig) -> Iterator[tuple[str, str]]:
    """Yields the field, such as "sip:db.password", and the ciphertext of each secret."""
    attribute = "configuration" if isinstance(spec, PolicySpec) else "document"
    for component in sorted(spec.components):
        for names, text in secrets_in(document_of(getattr(spec.components[component], attribute))):
            yield f"{component}:{'.'.join(names)}", text


def replaced_secrets(history: PolicyHistory, secrets: set[tuple[str, str]]) -> dict[str, int]:
    """Returns the fields of those `secrets` (see `secrets_of`) that a retained revision has replaced.

    Each field maps to the time of the last revision with another value, in milliseconds.
    """
    if not secrets:
        return {}
    seen: set[tuple[str, str]] = set()
    replaced_ms: dict[str, int] = {}
    for revision in reversed(history.revisions):
        if revision.is_approved and not revision.is_loser:
            declared = set(secrets_of(revision.spec))
            for field in dict(seen - declared).keys() & dict(declared).keys():
                replaced_ms[field] = revision.time_ms
            seen |= declared & secrets
    return replaced_ms


def secrets_in_domain(
    state: State, domain: str, matches_key: Callable[[str], bool] = lambda _: True
) -> Iterator[Secret]:
    """Yields the domain secrets that a domain declares, resource by resource. `matches_key` selects them by key name.

    This includes a policy's current and stable revisions, which can still be delivered after an edit.
    """
    for subject, specs in _declarations(state, domain):
        matching = (e for e in specs if any(map(matches_key, key_names_in(e.SerializeToString()))))
        for field, text in dict.fromkeys(each for spec in matching for each in secrets_of(spec)):
            if (key := key_name_of(text)) and matches_key(key):
                resource = resource_name(domain, subject)
                yield Secret(resource=resource, domain=domain, field=field, id=id_of(text), key=key)


def _declarations(
    state: State, domain: str
) -> Iterator[tuple[str, list[PolicySpec | ApplyConfig]]]:
    for history in histories_in(state, domain):
        revisions = dict.fromkeys((history.latest, history.current, history.stable))
        yield history.subject, [each.spec for each in revisions if each is not None]
    for subject in state.subjects_of(domain, "jobs"):
        if (job := JOB.read(state, domain, subject)) and exists(state, domain, subject):
            yield subject, [job.action.apply_config]
