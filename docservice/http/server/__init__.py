"""An HTTP/1.1 server with deadlines and memory limits. It knows nothing about documents.

    messages.py     requests, responses, and the interface to the application
    listener.py     state shared by all connections; ``kvnode.capacity.listener`` has the sockets
    connection.py   one connection                  flow.py   its flow control
    parser.py       turns bytes into requests        body.py   a body that is still arriving

Nothing here imports from the rest of ``docservice``. A request is parsed once, and no part of it is
reused for another request.
"""
