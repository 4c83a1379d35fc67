"""The folder that benchmarks add to the PYTHONPATH of their nodes."""
