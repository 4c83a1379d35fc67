"""What programs rely on: the clients' public names, their conformance, and the API's contract."""
