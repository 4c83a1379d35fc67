apiVersion: v2
name: stele
description: A distributed key-value store for small, immutable documents
type: application
version: 0.10.0
appVersion: "0.10.0"
kubeVersion: ">=1.27.0-0"
keywords: [key-value, database, replication]
