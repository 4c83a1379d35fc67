"""Tests of the Helm chart's programs, without Kubernetes. `make kubernetes` uses a real cluster."""
