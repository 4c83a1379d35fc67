"""Controls whether a node that is not a key's replica forwards its creates."""

from unittest.mock import patch

from kvnode.coordinator.forwarding import CreateForwarder

#: A decorator for tests in which such a node runs the election, so that every step is a message.
not_forwarding = patch.object(CreateForwarder, "choose_replica", lambda *_: None)
