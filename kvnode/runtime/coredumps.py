"""Keeps documents and secrets out of core dumps, which no erasure would reach."""

import resource


def disable_core_dumps() -> None:
    """Set the core size limit of this process and its future children to 0.

    The hard limit stays, so that ``prlimit --pid PID --core=unlimited:`` can allow a dump of one
    process for debugging.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
