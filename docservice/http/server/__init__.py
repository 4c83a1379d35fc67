"""An HTTP/1.1 server with deadlines and memory limits. It knows nothing about documents.

    messages.py     requests, responses, and the interface to the application
    listener.py     what HTTP connections share; ``kvnode.capacity.listener`` has the sockets
    connection.py   one connection                  flow.py   its flow control
    parser.py       bytes to requests               body.py   a body that is still arriving

The rule: nothing here imports from the rest of ``docservice``. A request is parsed once, and no
part of it is reused for another request.
"""
