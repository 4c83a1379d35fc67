"""The files that configure a node: the cluster file, the cluster secret, and credentials.

    clusterfile.py   reads the cluster file
    template.py      writes the cluster file, with comments
    validation.py    checks the rules that involve several settings
    overrides.py     applies the values of ``stele config set``, and classifies the settings
    running.py       holds the settings that are in effect in a process
    ports.py         lists the ports that the cluster file assigns
    tomlfile.py      parses TOML, and explains errors
    encodings.py     decodes a text file
    secret.py        reads the cluster secret
    key_list.py      reads a node's own keys
    key_list_format.py  parses the list of those keys, and explains errors
    nodefile.py      reads the credentials in node files and operator files
    writing.py       writes secret files, node files and operator files
    ownership.py     keeps root from following a service's links
    credentials.py   loads the settings, secret and certificates of a process
    commands.py      formats ``stele`` commands for a local cluster

Invariant: an error is a ``ConfigError`` that names the place in the file and the allowed values.
"""
