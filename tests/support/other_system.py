"""Makes a child process look like a system other than Linux, as far as Python code can tell."""

#: Run this before the code under test. The standard library is imported first, because it would
#: look for the other system's own modules.
PRELUDE = """
import asyncio, ctypes, os, signal, socket, subprocess, sys, sysconfig, time, urllib.request, uuid

sysconfig.get_config_vars()
for name in ("plyvel_next", "kvnode.native.core", "uvloop", "fcntl", "resource"):
    sys.modules[name] = None
for module, names in {
    os: "fork register_at_fork statvfs posix_fallocate eventfd geteuid sched_getaffinity",
    signal: "SIGHUP SIGQUIT SIGUSR1 SIGUSR2 SIGKILL pthread_sigmask",
    socket: "TCP_KEEPIDLE TCP_NOTSENT_LOWAT",
    time: "CLOCK_BOOTTIME clock_gettime",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
ctypes.CDLL = None
sys.platform = "other"
"""
