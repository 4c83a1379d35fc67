"""Makes simulated processes behave as those of other releases do."""

from kvnode import client
from kvnode.rpc import handshake, transport
from kvnode.services.membership import upgrade
from kvnode.storage import identity, opening
from kvnode.topology.formats import OLDEST_SERVED_FORMAT, SUPPORTED_FORMAT_MAX

#: The format of a made-up next release.
NEXT_FORMAT = SUPPORTED_FORMAT_MAX + 1


def leave_out_features(monkeypatch, name, *features):
    """Have a node, or with "client/" the document service, omit features on new connections."""
    original = transport.Handshake

    def older_handshake(**options):
        if options["name"].startswith(name):
            options["features"] = [each for each in options["features"] if each not in features]
        return original(**options)

    monkeypatch.setattr(transport, "Handshake", older_handshake)


def run_next_release(monkeypatch):
    """Have all processes support NEXT_FORMAT from their next connections on."""
    feature = f"format{NEXT_FORMAT}"
    monkeypatch.setitem(handshake._CLUSTER_FORMAT_BY_FEATURE, feature, NEXT_FORMAT)
    monkeypatch.setattr(transport, "FEATURES", (*transport.FEATURES, feature))
    for module in (identity, upgrade):
        monkeypatch.setattr(module, "NEWEST_FORMAT", NEXT_FORMAT)
        monkeypatch.setattr(module, "SUPPORTED_FORMAT_MAX", NEXT_FORMAT)


def keep_format(monkeypatch, number):
    """Have processes leave a cluster in an older format, as those of release 0.9 do."""
    for module in (client, opening):
        monkeypatch.setattr(module, "OLDEST_SERVED_FORMAT", number)


def install_this_release():
    """End the effect of ``keep_format`` for the processes that start from now on."""
    client.OLDEST_SERVED_FORMAT = opening.OLDEST_SERVED_FORMAT = OLDEST_SERVED_FORMAT
