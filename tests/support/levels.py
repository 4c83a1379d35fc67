"""The options of a cluster whose ``replication.default_level`` is "one"."""

from msgspec.structs import replace

from docservice.consistency import DEFAULT_CONSISTENCY
from docservice.operations.keys import object_quorums


def quorums_at_level_one(settings, requested=DEFAULT_CONSISTENCY):
    """Return the quorums of ``/objects``. A key's first put then needs only its own region."""
    replication = replace(settings.replication, default_level="one")
    return object_quorums(replace(settings, replication=replication), requested)
