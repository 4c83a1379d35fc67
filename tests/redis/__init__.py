"""Tests of the Redis adapter, over a store in memory. tests/cluster has those on real nodes."""
