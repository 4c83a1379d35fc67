"""The support that a process needs to run. Nothing here knows about documents or clusters.

ports.py      the interfaces to the clock, randomness and disk space
system.py     the real implementations, which the simulation replaces
signals.py    the signal mask of a starting node
children.py   child processes that cannot outlive their parent
log.py        structured events
log_file.py   writes those events, and counts the lost ones
appending.py  appends lines to a file or a pipe, and never waits
streams.py    standard output and standard error
coredumps.py  keeps documents out of core dumps
memory_files.py  keeps private keys out of temporary files
paths.py      tests for files that do not hide errors
work.py       runs a coroutine without a task
waits.py      whether a client still waits for its take or delete
recent.py     a cache of recently used entries
"""
