"""Benchmark: a write beside kube-apiserver, and a ping beside Salt, each measured in the same run."""
