"""Makes a simulated node behave as the previous release does."""

from kvnode.rpc import transport
from kvnode.topology.formats import NEWEST_FORMAT


def run_previous_release(monkeypatch, name, supported=NEWEST_FORMAT - 1):
    """Have a node claim no support for later formats on its next connections."""
    later = {f"format{number}" for number in range(supported + 1, NEWEST_FORMAT + 1)}
    handshake = transport.Handshake

    def older_handshake(*, features, **options):
        if options["name"] == name:
            features = [feature for feature in features if feature not in later]
        return handshake(features=features, **options)

    monkeypatch.setattr(transport, "Handshake", older_handshake)
