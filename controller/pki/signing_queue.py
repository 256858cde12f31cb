"""Keeps the signatures of a key in a PKCS#11 token away from the event loop and from the journal's decisions.

A decision cannot wait. One that needs a signature is dropped, with its drafts, and runs again when the signature is
made. So nothing is signed for a caller who is refused, and nothing is written if the signature fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from federation.writes.proposal import Proposal
from souverix.trust.errors import KeyUnavailable

#: Most calls that wait for a signature. At 50 ms for each, the last one is served within `MAX_WAIT_S`.
MAX_WAITING = 128

#: Longest wait for a signature, in seconds. Callers get the reason before their own deadline.
MAX_WAIT_S = 8.0

#: How often a decision runs. It needs at most two signatures, and new ones if a rotation comes in between.
MAX_RUNS = 5

T = TypeVar("T")
R = TypeVar("R")


class _SignatureNeeded(Exception):
    """Ends a run of a decision. Its arguments are the function that signs, and the arguments of that."""


class SigningQueue:
    """The queue of one replica. Its thread begins with the first signature."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "pkcs11")
        self._waiting = 0
        #: Why a signature has failed, until a test of the key clears it.
        self.problem = ""
        #: While a decision runs: the calls that were made for it, with their results.
        self._made: list[tuple[object, Any]] | None = None

    async def run(self, sign: Callable[..., T], *arguments: object) -> T:
        """Calls a function that signs, in the thread. Raises its errors, and `KeyUnavailable`."""
        try:
            return await self._in_thread(sign, *arguments)
        except KeyUnavailable as error:
            self.problem = str(error)
            raise

    async def _in_thread(self, sign: Callable[..., T], *arguments: object) -> T:
        if self._waiting >= MAX_WAITING:
            raise KeyUnavailable(f"the PKCS#11 token is too slow: {MAX_WAITING} calls wait for it")
        self._waiting += 1
        try:
            async with asyncio.timeout(MAX_WAIT_S):
                return await asyncio.wrap_future(self._thread.submit(sign, *arguments))
        except TimeoutError:
            raise KeyUnavailable(
                f"the PKCS#11 token is too slow: it has not signed within {MAX_WAIT_S:g} s"
            ) from None
        finally:
            self._waiting -= 1

    async def submit(
        self,
        submit: Callable[[Callable[[Proposal], T]], Awaitable[R]],
        decide: Callable[[Proposal], T],
    ) -> R:
        """Submits a decision that calls `result_of`. Raises `KeyUnavailable`, and what `submit` raises."""
        made: list[tuple[object, Any]] = []

        def with_signatures(proposal: Proposal) -> T:
            self._made = made
            try:
                return decide(proposal)
            finally:
                self._made = None

        for _ in range(MAX_RUNS):
            try:
                return await submit(with_signatures)
            except _SignatureNeeded as needed:
                call = needed.args
            made.append((call, await self.run(*call)))
        raise KeyUnavailable("the request has changed each time while the PKCS#11 token signed it")

    def result_of(self, sign: Callable[..., T], *arguments: object) -> T:
        """In a decision: returns the result of a function that signs. Each run must pass equal arguments.

        Raises `_SignatureNeeded`, which `submit` catches, and `RuntimeError` outside of `submit`.
        """
        if self._made is None:
            raise RuntimeError("a decision that signs must be submitted by Issuer.submit")
        results: list[T] = [result for call, result in self._made if call == (sign, *arguments)]
        if not results:
            raise _SignatureNeeded(sign, *arguments)
        return results[0]
