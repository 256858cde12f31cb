"""Secrets are masked in the output of a real log program."""

from pathlib import Path

from souverix.node.tunnels.log_reading import LINE_OMITTED, MAX_LINE_BYTES, stream_command_output


async def test_secrets_are_not_split_before_masking(tmp_path: Path) -> None:
    file, sent = tmp_path / "log", b""
    file.write_bytes(b"sesame\n" * 100_000 + b"sesame" * MAX_LINE_BYTES + b"\nlast sesame")
    async with stream_command_output(["cat", str(file)], lambda text: text.replace("sesame", "*")) as local:
        while data := await local.read():
            sent += data
    assert sent == b"*\n" * 100_000 + LINE_OMITTED + b"last *"
