apiVersion: v2
name: quorate
description: A strongly consistent key-value store with etcd's v3 and v2 APIs
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
keywords: [etcd, key-value, raft]
