"""Answers whether a finding is suppressed in a domain, why, and until when."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controller.features.advisories.vex.documents import Verdict
from controller.features.advisories.vex.products import HOST, Product, identity_of
from controller.features.advisories.vex.statements import Statement
from controller.features.supply.sboms.sbom import Component
from controller.features.supply.signatures import Signed
from souverix.v1 import vex_pb2


class Source(NamedTuple):
    """A declared VEX document or exemption."""

    name: str
    #: The domain in which it is declared, and all below.
    domains: frozenset[str]
    principal: str


class Suppressions:
    """All that counts at one time. It never changes, so threads can share it."""

    def __init__(
        self,
        documents: Iterable[tuple[Source, Verdict]] = (),
        exemptions: Iterable[tuple[Source, vex_pb2.ExemptionSpec]] = (),
        now_ms: int = 0,
    ) -> None:
        self._now_ms = now_ms
        self._documents: dict[str, list[tuple[Source, Verdict]]] = {}
        self._exemptions: dict[str, list[tuple[Source, vex_pb2.ExemptionSpec]]] = {}
        changes_ms = []
        for source, verdict in documents:
            changes_ms.append(verdict.expire_ms)
            for name in verdict.statements:
                self._documents.setdefault(name, []).append((source, verdict))
        for source, spec in exemptions:
            if (end_ms := spec.expire_time.ToMilliseconds()) > now_ms:
                changes_ms.append(end_ms)
                self._exemptions.setdefault(spec.vulnerability.upper(), []).append((source, spec))
        #: When time alone may change an answer. None: never.
        self.expire_ms: int | None = min(filter(None, changes_ms), default=None)

    def mentions(self, ids: Iterable[str]) -> bool:
        """Tells whether a vulnerability with these ids may be suppressed anywhere."""
        return any(
            each in self._documents or each in self._exemptions for each in map(str.upper, ids)
        )

    def of(
        self, domain: str, ids: Iterable[str], component: Component, product: Product
    ) -> vex_pb2.Suppression | None:
        """Returns what suppresses a vulnerability in a package of a product in a domain, or None.

        `ids` are the vulnerability's name and aliases. The latest statement counts; of two with one time, that which
        suppresses nothing. An exemption holds whatever the statements say.
        """
        names = sorted(map(str.upper, ids))
        if found := list(self._statements(domain, names, component, product)):
            latest, source, signed = max(found, key=lambda e: (e[0].time_ms, not e[0].suppresses))
            if latest.suppresses:
                answer = vex_pb2.Suppression(
                    source=source.name, author=signed.signer.name, reason=latest.reason
                )
                if signed.expire_ms is not None:
                    answer.expire_time.FromMilliseconds(signed.expire_ms)
                return answer
        exempted = (
            vex_pb2.Suppression(
                source=source.name,
                author=source.principal,
                reason=spec.reason,
                expire_time=spec.expire_time,
            )
            for name in names
            for source, spec in self._exemptions.get(name, ())
            if domain in source.domains and _covers(spec, component, product)
        )
        return max(exempted, key=lambda each: each.expire_time.seconds, default=None)

    def _statements(
        self, domain: str, names: Iterable[str], component: Component, product: Product
    ) -> Iterator[tuple[Statement, Source, Signed]]:
        for name in names:
            for source, verdict in self._documents.get(name, ()):
                is_of_another = verdict.subjects and verdict.subjects.isdisjoint(product.digests)
                if domain not in source.domains or is_of_another:
                    continue
                signers = [
                    s
                    for s in verdict.signers
                    if s.signer.speaks_for(product.component, self._now_ms)
                ]
                for statement in verdict.statements[name] if signers else ():
                    if statement.applies_to(component, product):
                        yield statement, source, signers[0]


def _covers(spec: vex_pb2.ExemptionSpec, component: Component, product: Product) -> bool:
    if spec.component not in ("", product.component) or (spec.hosts_only and product != HOST):
        return False
    return not spec.purl or identity_of(spec.purl).is_package(component) is True
