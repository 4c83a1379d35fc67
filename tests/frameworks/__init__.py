"""The adapters of docs/frameworks.md, against the real frameworks."""
