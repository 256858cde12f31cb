"""Commands that investigate and repair a state mismatch between two controllers."""

import click
from google.protobuf.duration_pb2 import Duration
from rich.text import Text

from souverix.cli import options
from souverix.cli.output.output import styled
from souverix.cli.output.times import duration_seconds
from souverix.cli.results import Columns, age, present, show_table
from souverix.cli.session import Session, Verb
from souverix.formatting import format_count
from souverix.v1 import controller_pb2

DIFFERENCE_COLUMNS: Columns = {
    "DOMAIN": "domain",
    "RESOURCE": "resource",
    "EVENT TYPE": "event_type",
    "DIFFERENCE": "kind",
}


def format_verification(controller: controller_pb2.Controller) -> Text:
    """Returns the age of a peer's last state verification, "MISMATCH" or "unknown". It is empty for a non-peer."""
    if controller.verification.mismatch:
        return styled("MISMATCH", "red")
    if controller.verification.HasField("verify_time"):
        return styled(age(controller.verification, "verify_time"))
    return styled("unknown" if controller.HasField("verification") else "")


@click.command("diff-state", cls=Verb, short_help="Name the resources that differ from a peer's.")
@click.argument("peer")
@options.wait_timeout_option("30m")
def diff_state(session: Session, peer: str, wait_timeout: Duration) -> None:
    """Name the resources that differ between this controller and PEER, after a state mismatch.

    PEER is the parent or a child, by controller ID or domain ID. A connected peer is queried now. An air-gapped peer is
    compared as of its last bundle.

    \b
    souverixctl federation diff-state zone-a1-control
    """
    request, reply = controller_pb2.DiffStateRequest(peer=peer), controller_pb2.DiffStateResponse()
    with session.output.progress() as progress:
        task = progress.add_task("comparing", total=None)
        for reply in session.connection.stream(request, duration_seconds(wait_timeout)):
            progress.update(task, description=f"compared {format_count(reply.compared_count, 'value')}")
    present(session, reply, lambda: _show_diff(session, peer, reply))


def _show_diff(session: Session, peer: str, reply: controller_pb2.DiffStateResponse) -> None:
    output, verification = session.output, reply.verification
    if not reply.HasField("verification"):
        output.line(f"the state of {peer} is not compared, because the controller is revoked")
        return
    if not verification.mismatch:
        if verification.HasField("verify_time"):
            output.line(f"the state of {peer} matched {age(verification, 'verify_time')} ago")
        else:
            output.line(f"the state of {peer} has not been verified yet")
        return
    domains = ", ".join(verification.mismatched_domains) or "domains that you may not read"
    output.line(styled(f"the state of {peer} differs in {domains}", "red"))
    if not verification.mismatched_domains:
        output.line("ask a user with access to the upstream domains to run this command")
        return
    if not reply.HasField("diff"):
        output.line(
            f"{peer} is not connected, and has not listed its resources. Wait for it to connect, or send "
            "it a bundle and import its reply"
        )
        return
    output.line(f"compared with its resources as of {age(reply.diff, 'peer_time')} ago")
    show_table(session, DIFFERENCE_COLUMNS, reply.diff.differences, "no differing resources found")
    if reply.diff.incomplete:
        output.warn("more resources may differ")


@click.command("replay-log", cls=Verb, short_help="Rebuild the leader's state from its own log.")
@click.argument("controller")
def replay_log(session: Session, controller: str) -> None:
    """Discard the leader's derived state, and rebuild it from the controller's own event log.

    Use this command after a state mismatch. It changes no event, and copies nothing from a peer. The replica serves no
    requests until the replay has finished. A standby takes over in the meantime, if there is one. If the log is
    damaged, the command fails, and the replica keeps its state.

    CONTROLLER must be the ID of the controller that you are connected to.

    \b
    souverixctl federation replay-log zone-a1-control
    """
    request = controller_pb2.ReplayLogRequest(controller=controller)
    reply = controller_pb2.ReplayLogResponse()
    with session.output.progress() as progress:
        task = progress.add_task("checking the log", total=None)
        for reply in session.connection.stream(request):
            progress.update(task, description=f"checked {format_count(reply.commit_count, 'commit')}")
    message = f"replica {reply.replica} is replaying {format_count(reply.commit_count, 'commit')}"
    present(session, reply, lambda: session.output.line(message, "next: souverixctl get controllers"))
