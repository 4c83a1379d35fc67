"""The programs in docs/examples."""
