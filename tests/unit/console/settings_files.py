"""Writes the settings file of a console."""

from pathlib import Path

LOCAL = "127.0.0.1:8443"


def write_settings(
    directory: Path,
    listen: str = LOCAL,
    public_url: str = "https://console.example.net",
    issuer: str = "https://login.example.net/realms/fleet",
    more: str = "",
) -> Path:
    file = directory / "console.toml"
    file.write_text(
        f'listen = "{listen}"\npublic_url = "{public_url}"\n'
        '[controller]\naddresses = ["c1.example.net:7443"]\nca = "roots.pem"\n'
        f'[sign_in]\nissuer = "{issuer}"\nclient_id = "souverix-console"\n{more}'
    )
    return file
