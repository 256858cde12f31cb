# `souverix-controller init` creates the root domain, so its file has no `controller` block.
domain:
  name: domains/global
  spec:
    displayName: Global
