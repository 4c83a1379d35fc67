"""Tests of the Helm chart's programs, without Kubernetes. ``scripts.kubernetes`` uses a cluster."""
