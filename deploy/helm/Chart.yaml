apiVersion: v2
name: garbagetruck
description: Leases on external resources, replicated with Raft. See docs/operations/deploy/helm.md.
type: application
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.29.0-0"
