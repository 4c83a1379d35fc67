"""The files that configure a node: the cluster file, the cluster secret, and credentials.

    clusterfile.py   reads the cluster file        validation.py    checks settings together
    template.py      writes it, with comments      ports.py         the ports that it assigns
    tomlfile.py      parses TOML, explains errors  encodings.py     detects a file's encoding
    secret.py        reads the cluster secret      nodefile.py      reads a secure cluster's files
    writing.py       writes both of those          credentials.py   all that a process starts with
    commands.py      the ``stele`` commands that address a cluster's directory

Invariant: an error is a ``ConfigError`` that names the place in the file and the allowed values.
"""
