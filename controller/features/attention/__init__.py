"""The attention queue: a ranked list of problems that need an operator."""

from controller.features.attention.api import AttentionService
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.reconciler import MarkCleaner
from controller.rpc.host import Host
from souverix.v1 import attention_pb2
from souverix.v1.replica_pb2 import HostProblem


def install(host: Host) -> None:
    """Maintains and serves the attention queue. Other features supply measurements through `Host.signals`."""
    replica = host.replica
    feed = AttentionFeed(replica, host.links.peers, host.signals)
    host.run_always(feed)
    host.signals.provide(HostProblem, lambda: feed.host_problems)
    host.run_on_leader(MarkCleaner(replica, feed))
    host.serve(attention_pb2, AttentionService(replica, feed))
    host.add_gauges(feed.gauges)
