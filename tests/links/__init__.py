"""Tests of authentication on the listeners of a secure cluster, over real sockets on loopback."""
