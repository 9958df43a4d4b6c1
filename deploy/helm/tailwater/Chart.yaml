apiVersion: v2
name: tailwater
description: An etcd-compatible store whose watches and lists scale apart from its writes.
type: application
version: 0.6.0
appVersion: "0.6.0"
# Sleeping before the end of a container without a shell.
kubeVersion: ">=1.30.0-0"
keywords: [etcd, kubernetes, raft, watch]
