"""Computes suppressions on demand from a replica's state. Verdicts are cached, but never persisted."""

import asyncio
from typing import Any, Final, NamedTuple

from controller.features.advisories.vex.documents import VexVerdict, verify_document
from controller.features.advisories.vex.suppressions import Suppressions, SuppressionSource
from controller.fleet.resource import ResourceKind
from controller.fleet.supply.trust import get_policy_events_on_path, load_supply_trust
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events import aspects
from federation.events.codec import Write
from federation.events.features import is_understood
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import vex_pb2

DOCUMENT: Final = ResourceKind(vex_pb2.VexDocument, "vex-documents", aspects.VEX_DOCUMENT)
EXEMPTION: Final = ResourceKind(vex_pb2.Exemption, "exemptions", aspects.EXEMPTION)


class _Declaration(NamedTuple):
    """A VEX document or exemption, with all inputs that determine its effect."""

    source: SuppressionSource
    domain: str
    write: Write[Any]
    policies: tuple[bytes, ...]


class _CachedVerdict(NamedTuple):
    """A cached verdict and the inputs that it was computed from."""

    spec: vex_pb2.VexDocumentSpec
    policies: tuple[bytes, ...]
    verdict: VexVerdict


class LiveSuppressions:
    """Computes and caches the suppressions on a leader or standby replica."""

    def __init__(self, state: FederationState) -> None:
        self._state = state
        self._lock = asyncio.Lock()
        self._declarations: tuple[list[_Declaration], list[_Declaration]] = ([], [])
        self._verdict_cache: dict[str, _CachedVerdict] = {}
        self._current = Suppressions()
        self._computed_ms = 0

    async def current(self) -> Suppressions:
        """Returns the active suppressions. The same object is returned until its inputs change or it expires."""
        async with self._lock:
            if wall_clock_ms() < self._computed_ms:  # The clock moved backwards.
                self._declarations, self._verdict_cache, self._current = ([], []), {}, Suppressions()
                self._computed_ms = 0
            documents, exemptions = declarations = (
                self._read_declarations(DOCUMENT),
                self._read_declarations(EXEMPTION),
            )
            if declarations != self._declarations or _has_passed(self._current.expire_ms):
                verdicts = []
                for source, domain, write, _ in documents:
                    verification = await self._verify(source.name, domain, write.body())
                    self._verdict_cache[source.name] = verification  # Keep progress if cancelled.
                    verdicts.append((source, verification.verdict))
                self._verdict_cache = {source.name: self._verdict_cache[source.name] for source, _ in verdicts}
                specs = [(exemption.source, exemption.write.body()) for exemption in exemptions]
                # An unknown field could narrow an exemption.
                specs = [(source, spec) for source, spec in specs if is_understood(spec)]
                self._current = await asyncio.to_thread(Suppressions, verdicts, specs, wall_clock_ms())
                self._declarations, self._computed_ms = declarations, wall_clock_ms()
            return self._current

    async def fill_status(self, document: vex_pb2.VexDocument) -> None:
        """Sets a document's verification status fields. The document does not have to be stored."""
        verification = await self._verify(document.name, document.domain, document.spec)
        document.MergeFrom(verification.verdict.status)

    async def load_document(self, document: vex_pb2.VexDocument) -> Suppressions:
        """Returns the statements of a single document in its own domain. The document does not have to be stored."""
        verification = await self._verify(document.name, document.domain, document.spec)
        source = SuppressionSource(document.name, frozenset({document.domain}), document.update_principal)
        return await asyncio.to_thread(Suppressions, [(source, verification.verdict)], (), wall_clock_ms())

    async def _verify(self, name: str, domain: str, spec: vex_pb2.VexDocumentSpec) -> _CachedVerdict:
        policies, cached_verdict = get_policy_events_on_path(self._state, domain), self._verdict_cache.get(name)
        if (
            cached_verdict
            and cached_verdict[:2] == (spec, policies)
            and not _has_passed(cached_verdict.verdict.expire_ms)
        ):
            return cached_verdict
        trust = load_supply_trust(self._state, domain)
        verdict = await asyncio.to_thread(verify_document, spec, trust, wall_clock_ms())
        return _CachedVerdict(spec, policies, verdict)

    def _read_declarations(self, kind: ResourceKind[Any]) -> list[_Declaration]:
        state, declarations = self._state, []
        by_domain: dict[str, tuple[frozenset[str], tuple[bytes, ...]]] = {}
        for domain, subject in sorted(state.iter_subjects_in_all_domains(kind.collection)):
            write = state.winner(Key(domain, subject, kind.aspect))
            if write is None or not kind.exists(state, domain, subject):
                continue
            if domain not in by_domain:
                subtree = frozenset(state.authority.list_subtree(domain))
                by_domain[domain] = subtree, get_policy_events_on_path(state, domain)
            subtree, policies = by_domain[domain]
            source = SuppressionSource(kind.name(domain, subject), subtree, write.principal)
            declarations.append(_Declaration(source, domain, write, policies))
        return declarations


def _has_passed(time_ms: int | None) -> bool:
    return time_ms is not None and wall_clock_ms() >= time_ms
