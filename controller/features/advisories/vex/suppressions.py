"""Determines whether a finding is suppressed in a domain, why, and until when."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from controller.features.advisories.vex.documents import VexVerdict
from controller.features.advisories.vex.products import HOST, Product, parse_identity
from controller.features.advisories.vex.statements import VexStatement
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.dependencies import find_reachable
from controller.features.supply.sboms.sbom import Dependents
from controller.features.supply.signatures import VerifiedSigner
from souverix.v1 import vex_pb2


class SuppressionSource(NamedTuple):
    """A declared VEX document or exemption."""

    name: str
    #: The declaring domain and all of its descendants.
    domains: frozenset[str]
    principal: str


class SignedStatement(NamedTuple):
    """A VEX statement with its document and trusted signer."""

    statement: VexStatement
    source: SuppressionSource
    signature: VerifiedSigner


class Suppressions:
    """An immutable, thread-safe snapshot of the active VEX statements and exemptions."""

    def __init__(
        self,
        documents: Iterable[tuple[SuppressionSource, VexVerdict]] = (),
        exemptions: Iterable[tuple[SuppressionSource, vex_pb2.ExemptionSpec]] = (),
        now_ms: int = 0,
    ) -> None:
        self._now_ms = now_ms
        self._documents: dict[str, list[tuple[SuppressionSource, VexVerdict]]] = {}
        self._exemptions: dict[str, list[tuple[SuppressionSource, vex_pb2.ExemptionSpec]]] = {}
        expiry_times_ms = []
        for source, verdict in documents:
            expiry_times_ms.append(verdict.expire_ms)
            for name in verdict.statements:
                self._documents.setdefault(name, []).append((source, verdict))
        for source, spec in exemptions:
            if (end_ms := spec.expire_time.ToMilliseconds()) > now_ms:
                expiry_times_ms.append(end_ms)
                self._exemptions.setdefault(spec.vulnerability.upper(), []).append((source, spec))
        #: When the snapshot must be recomputed, or None if it does not depend on time.
        self.expire_ms: int | None = min(filter(None, expiry_times_ms), default=None)

    def mentions(self, ids: Iterable[str]) -> bool:
        """Returns whether any statement or exemption, in any domain, refers to one of these vulnerability IDs."""
        return any(id_ in self._documents or id_ in self._exemptions for id_ in map(str.upper, ids))

    def list_sources(self, domain: str, ids: Iterable[str]) -> frozenset[str]:
        """Returns the documents and exemptions that mention `ids` and apply in `domain`, by name.

        Domains with the same sources get the same results from `find`.
        """
        return frozenset(
            source.name
            for name in map(str.upper, ids)
            for source, _ in (*self._documents.get(name, ()), *self._exemptions.get(name, ()))
            if domain in source.domains
        )

    def find(
        self,
        domain: str,
        ids: Iterable[str],
        component: SbomComponent,
        product: Product,
        dependents: Dependents | None = None,
    ) -> vex_pb2.Suppression | None:
        """Returns the suppression that applies to a finding, or None.

        The latest VEX statement wins, and a non-suppressing statement wins a tie. Exemptions apply regardless of
        statements.

        Args:
            domain: The domain in which the finding occurs.
            ids: The vulnerability's ID and aliases.
            component: The vulnerable package version.
            product: The release or host that contains the package.
            dependents: The product's dependency graph. Without it, statements about its programs do not apply.
        """
        names = sorted(map(str.upper, ids))
        if latest := self.find_statement(domain, names, component, product, dependents or {}):
            latest_statement, source, signature = latest
            if latest_statement.suppresses:
                suppression = vex_pb2.Suppression(
                    source=source.name, author=signature.signer.name, reason=latest_statement.reason
                )
                if signature.expire_ms is not None:
                    suppression.expire_time.FromMilliseconds(signature.expire_ms)
                return suppression
        exemptions = (
            vex_pb2.Suppression(
                source=source.name, author=source.principal, reason=spec.reason, expire_time=spec.expire_time
            )
            for name in names
            for source, spec in self._exemptions.get(name, ())
            if domain in source.domains and _exemption_covers(spec, component, product)
        )
        return max(exemptions, key=lambda exemption: exemption.expire_time.seconds, default=None)

    def find_statement(
        self, domain: str, ids: Iterable[str], component: SbomComponent, product: Product, dependents: Dependents
    ) -> SignedStatement | None:
        """Returns the VEX statement that decides a finding, or None. See `find` for the parameters."""
        trusted = list(self._iter_trusted_statements(domain, ids, product))
        applicable = [entry for entry in trusted if entry.statement.applies_to(component, product)]
        if program_statement := _find_program_statement(trusted, component, dependents):
            applicable.append(program_statement)
        return max(applicable, key=_precedence, default=None)

    def _iter_trusted_statements(self, domain: str, ids: Iterable[str], product: Product) -> Iterator[SignedStatement]:
        for name in map(str.upper, ids):
            for source, verdict in self._documents.get(name, ()):
                is_other_product = verdict.subjects and verdict.subjects.isdisjoint(product.digests)
                if domain not in source.domains or is_other_product:
                    continue
                signers = [
                    signature
                    for signature in verdict.signers
                    if signature.signer.is_trusted_for(product.component, self._now_ms)
                ]
                for statement in verdict.statements[name] if signers else ():
                    yield SignedStatement(statement, source, signers[0])


def _precedence(entry: SignedStatement) -> tuple[int, bool]:
    return entry.statement.time_ms, not entry.statement.suppresses


def _find_program_statement(
    statements: Sequence[SignedStatement], library: SbomComponent, dependents: Dependents
) -> SignedStatement | None:
    """Returns the statement that represents the programs that use a library, or None if they are not all covered.

    One affected program is decisive. Otherwise, every dependency path to the library must pass through an unaffected
    program. The oldest of their statements is returned, so that any later correction takes precedence.
    """
    latest: dict[SbomComponent, SignedStatement] = {}
    for program in sorted(find_reachable([library], lambda node: dependents.get(node, ())) - {library}):
        if matching := [entry for entry in statements if entry.statement.applies_to_dependency(library, program)]:
            latest[program] = max(matching, key=_precedence)
    if affected := [entry for entry in latest.values() if not entry.statement.suppresses]:
        return max(affected, key=_precedence)
    reached = find_reachable([library], lambda node: () if node in latest else dependents.get(node, ()))
    if all(node in latest or node in dependents for node in reached):
        return min(latest.values(), key=_precedence, default=None)
    return None


def _exemption_covers(spec: vex_pb2.ExemptionSpec, component: SbomComponent, product: Product) -> bool:
    if spec.component not in ("", product.component) or (spec.hosts_only and product != HOST):
        return False
    return not spec.purl or parse_identity(spec.purl).matches_package(component) is True
