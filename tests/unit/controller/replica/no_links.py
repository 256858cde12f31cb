"""The links of a controller that has no peers."""

from controller.auth.caller import Caller


class NoLinks:
    def link_up(self, controller: str) -> bool:
        return False

    def in_sync_since_s(self, controller: str) -> float | None:
        return None

    def measure_child_replay(self, controller: str) -> None:
        return None

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        return None

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        raise AssertionError(f"nothing is forwarded to {controller} here")
