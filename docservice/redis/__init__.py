"""The Redis adapter of the document service: a write-once subset of the protocol (docs/redis.md).

    serving.py      opens the port
    connection.py   one connection: pipelining, backpressure, deadlines
    parser.py       bytes to commands               replies.py     values and errors to bytes
    dispatch.py     the table of commands; admits, runs and counts each
    keyspace.py     the commands that read, write and delete keys
    arguments.py    their keys and options
    client.py       the state of a connection, and commands such as AUTH and HELLO
    metrics.py      counts of commands and connections

The rule: never reply with success to something that was not done. A command or option that Stele
cannot carry out as Redis does gets an error that says why.
"""
