"""The rights that a command keeps when root runs it on a service's directory.

A command gets ``OWNER``, the least of them, unless it declares another with ``needs``. A command
that takes no cluster opens no such directory, and keeps the rights of whoever runs it.
"""

from collections.abc import Callable
from enum import Enum, auto


class Privilege(Enum):
    """What root does before the command starts."""

    #: Becomes the directory's owner, permanently (``cluster.local.owner``).
    OWNER = auto()
    #: The same, but first starts a shell that stays root, and only starts and stops the service.
    SERVICE_CONTROL = auto()
    #: Stays root, to move data between the nodes and the operator's own files. The command opens
    #: the cluster's files as their owner (``kvnode.config.ownership``).
    ROOT = auto()


def needs[Command: Callable[..., None]](privilege: Privilege) -> Callable[[Command], Command]:
    """Declare a command's privilege."""

    def declare(command: Command) -> Command:
        vars(command)["privilege"] = privilege
        return command

    return declare


def privilege_of(command: Callable[..., None]) -> Privilege:
    return Privilege(vars(command).get("privilege", Privilege.OWNER))
