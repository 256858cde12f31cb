"""The `helm` updater, which installs a chart with Helm 4 and kubectl (docs/reference/updaters.md).

An archive contains `chart/` and `allowed-values`. The `files` updater unpacks and activates the archive, and this
package brings the cluster in line with it. Every verb is a separate process that can be killed and repeated.

The rules are pure functions of Kubernetes objects, in `crds`, `drift`, `health`, `ownership`, `values` and
`workloads`. `cluster`, `chart` and `release` run the tools. `staging`, `installation` and `inspection` combine the two.
"""
