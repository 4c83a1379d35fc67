"""The Redis adapter of the document service: a write-once subset of the protocol (docs/redis.md).

    serving.py      opens the port
    connection.py   one connection: pipelining, backpressure, deadlines
    parser.py       parses commands                 replies.py     encodes values and errors
    dispatch.py     the table of commands; admits, runs and counts each
    logged.py       the dispatcher that also writes the access log
    keyspace.py     the commands that read, write and delete keys
    prepared_get.py a GET that waits for one peer
    arguments.py    parses their keys and options
    client.py       the state of a connection, and commands such as AUTH and HELLO
    metrics.py      counts of commands and connections

The adapter never reports success for something that it did not do. If Stele cannot carry out a
command or option as Redis does, the reply is an error that explains why.
"""
