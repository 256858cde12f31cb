apiVersion: v2
name: souverix
description: A highly available Souverix controller, with etcd and an optional web console
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
