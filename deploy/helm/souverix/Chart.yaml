apiVersion: v2
name: souverix
description: One controller of a Souverix federation, with its replicas, etcd and console
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
