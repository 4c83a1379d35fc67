"""The Helm chart's programs, without Kubernetes. `make kubernetes` tests them on a cluster."""
