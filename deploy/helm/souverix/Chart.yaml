apiVersion: v2
name: souverix
description: A highly available Souverix controller, with etcd and an optional web console
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
