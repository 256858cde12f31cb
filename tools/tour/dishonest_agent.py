"""An agent that does not check its own certificate, as a hostile one would not. It takes the agent's arguments."""

from __future__ import annotations

from collections.abc import Sequence

from souverix.node import process
from souverix.node.link.certificates import AgentCertificate
from souverix.node.logs import EventLog
from souverix.node.main import main
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind


def whatever_it_says(files: TrustFiles, name: str, kinds: Sequence[Kind]) -> AgentCertificate:
    """The certificate in the files, whatever its name."""
    return AgentCertificate(files, EventLog(name))


if __name__ == "__main__":
    process.certificate_of = whatever_it_says  # type: ignore[attr-defined]
    main()
