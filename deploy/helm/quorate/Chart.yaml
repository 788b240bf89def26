apiVersion: v2
name: quorate
description: A consensus cluster that serves replicated objects and the etcd, ZooKeeper and Consul APIs
type: application
# A release sets both versions when it packages the chart.
version: 0.0.0
appVersion: "0.0.0"
kubeVersion: ">=1.30.0-0"
keywords: [consensus, consul, etcd, raft, zookeeper]
