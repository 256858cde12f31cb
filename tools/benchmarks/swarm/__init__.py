"""The load generator: a Go program that plays many nodes (`main.go`), and what builds and steers it."""
