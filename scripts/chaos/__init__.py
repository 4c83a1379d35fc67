"""Injects planned faults into a local cluster under load, and verifies the clients' results."""
