"""Runs PKCS#11 signing in a worker thread, so that it blocks neither the event loop nor the journal.

Journal decisions are synchronous. A decision that needs a signature is aborted, its draft events are discarded, and it
runs again once the signature is ready. As a result, nothing is signed for a rejected caller, and nothing is written if
signing fails.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from federation.writes.proposal import Proposal
from souverix.trust.errors import KeyUnavailable

#: Maximum number of queued signing requests. At 50 ms each, the last request completes within `MAX_WAIT_S`.
MAX_WAITING = 128

#: Signing timeout. Short enough for callers to receive the error before their own deadline.
MAX_WAIT_S = 8.0

#: Maximum number of runs per decision. A decision needs up to two signatures, and more if the CA rotates meanwhile.
MAX_RUNS = 5


class _SignatureNeeded(Exception):
    """Aborts one run of a decision. `args` contains the signing function followed by its arguments."""


class SigningQueue:
    """A replica's PKCS#11 signing queue. The worker thread starts on first use."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "pkcs11")
        self._waiting_count = 0
        #: The last signing error. Cleared by a successful key test.
        self.problem = ""
        #: The completed (call, result) pairs for the running decision, or None outside a decision.
        self._completed_calls: list[tuple[object, Any]] | None = None

    async def run[T](self, sign: Callable[..., T], *arguments: object) -> T:
        """Calls a signing function in the worker thread. Raises `KeyUnavailable` or the function's own errors."""
        try:
            return await self._run_in_thread(sign, *arguments)
        except KeyUnavailable as error:
            self.problem = str(error)
            raise

    async def _run_in_thread[T](self, sign: Callable[..., T], *arguments: object) -> T:
        if self._waiting_count >= MAX_WAITING:
            raise KeyUnavailable(f"the PKCS#11 token is too slow: {MAX_WAITING} signing requests are already queued")
        self._waiting_count += 1
        try:
            async with asyncio.timeout(MAX_WAIT_S):
                return await asyncio.wrap_future(self._thread.submit(sign, *arguments))
        except TimeoutError:
            raise KeyUnavailable(f"the PKCS#11 token is too slow: signing timed out after {MAX_WAIT_S:g} s") from None
        finally:
            self._waiting_count -= 1

    async def submit[T, R](
        self, submit: Callable[[Callable[[Proposal], T]], Awaitable[R]], decide: Callable[[Proposal], T]
    ) -> R:
        """Submits a write whose `decide` callback calls `get_signature`. Raises `KeyUnavailable` or any error from
        `submit`.
        """
        completed_calls: list[tuple[object, Any]] = []

        def with_signatures(proposal: Proposal) -> T:
            self._completed_calls = completed_calls
            try:
                return decide(proposal)
            finally:
                self._completed_calls = None

        for _ in range(MAX_RUNS):
            try:
                return await submit(with_signatures)
            except _SignatureNeeded as needed:
                call = needed.args
            completed_calls.append((call, await self.run(*call)))
        raise KeyUnavailable("the data to be signed changed repeatedly while the PKCS#11 token was signing it")

    def get_signature[T](self, sign: Callable[..., T], *arguments: object) -> T:
        """Returns a signing function's result from inside a decision. Every run must pass equal arguments.

        Raises:
            _SignatureNeeded: If the result is not ready yet. `submit` catches this.
            RuntimeError: If called outside `submit`.
        """
        if self._completed_calls is None:
            raise RuntimeError("a write that needs a signature must be submitted through Issuer.submit")
        results: list[T] = [result for call, result in self._completed_calls if call == (sign, *arguments)]
        if not results:
            raise _SignatureNeeded(sign, *arguments)
        return results[0]
